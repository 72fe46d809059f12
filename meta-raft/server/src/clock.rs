//! The cluster's retention clock, by which backups, the trash and freed objects expire.
//!
//! It follows the system time, except across a jump. The leader records it in the log, and each node
//! continues from the last record with its monotonic clock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::UnixNanos;
use heliofs_proto::v1::{RetentionClock, local_command::Op};
use meta_leader::clock::{advance_in, now};
use parking_lot::Mutex;

use crate::proposer::{ProposeError, Proposer};

/// How often the leader records the clock.
pub(crate) const RECORD_EVERY: Duration = Duration::from_secs(30);

/// A step of the system time up to this many nanoseconds is believed at once.
pub(crate) const STEP_MAX: i64 = 60_000_000_000;

fn nanos(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}

/// The clock when `elapsed` has passed since it was `recorded`, and the system time is `system`.
fn advanced(recorded: RetentionClock, elapsed: Duration, system: i64) -> RetentionClock {
    let counted = recorded.time.saturating_add(nanos(elapsed));
    // A node that has restarted has not counted the time since the record.
    let latest = counted.saturating_add(STEP_MAX + nanos(RECORD_EVERY));
    if (counted.saturating_sub(STEP_MAX)..=latest).contains(&system) {
        return believing(system);
    }
    let continued = system.saturating_sub(recorded.ahead);
    let is_continued = (counted..=latest).contains(&continued);
    let time = if is_continued { continued } else { counted };
    let ahead = system.saturating_sub(time);
    // A further jump waits for its turn.
    let (doubted, doubted_ms) = if ahead > 0 && recorded.doubted > 0 {
        let lasted = recorded.doubted_ms + elapsed.as_millis() as u64;
        (recorded.doubted.min(ahead), lasted)
    } else {
        (ahead.max(0), 0)
    };
    RetentionClock {
        time,
        ahead,
        doubted,
        doubted_ms,
    }
}

fn believing(time: i64) -> RetentionClock {
    RetentionClock {
        time,
        ..RetentionClock::default()
    }
}

/// Continues from the last commit, unless a jump lies between the record and that commit. A cluster
/// of an earlier release has only that commit to tell whether its clock has jumped.
fn resumed(recorded: Option<RetentionClock>, newest: i64, system: i64) -> RetentionClock {
    let Some(mut clock) = recorded else {
        return believing(newest.min(system));
    };
    let since = newest.saturating_sub(clock.time + clock.ahead.max(0));
    if (0..=STEP_MAX + nanos(RECORD_EVERY)).contains(&since) {
        clock.time += since;
    }
    clock
}

/// Believes a jump forward once it has lasted for `period`. Until then, whatever is kept for that
/// period expires as it would have without the jump.
fn settled(clock: RetentionClock, period: Duration) -> RetentionClock {
    if Duration::from_millis(clock.doubted_ms) < period {
        return clock;
    }
    let ahead = clock.ahead - clock.doubted;
    RetentionClock {
        time: clock.time + clock.doubted,
        ahead,
        doubted: if ahead > STEP_MAX { ahead } else { 0 },
        doubted_ms: 0,
    }
}

/// A node's view of the retention clock; cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct ClusterClock {
    /// The last record, and when this node applied it.
    recorded: Arc<Mutex<Option<(RetentionClock, Instant)>>>,
    /// Held from reading the clock until its new record is applied.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl ClusterClock {
    /// Continues from a record that the state has just loaded or applied.
    pub(crate) fn set(&self, recorded: Option<RetentionClock>) {
        *self.recorded.lock() = recorded.map(|it| (it, Instant::now()));
    }

    /// For a node that starts. `newest` is the latest time of any volume.
    pub(crate) fn resume(&self, newest: UnixNanos) {
        let recorded = self.recorded.lock().map(|it| it.0);
        self.set(Some(resumed(recorded, newest.0, now())));
    }

    fn read(&self) -> RetentionClock {
        let recorded = *self.recorded.lock();
        match recorded {
            Some((recorded, at)) => advanced(recorded, advance_in(at.elapsed()), now()),
            None => believing(now()),
        }
    }

    /// The time for a new command: the system time, unless that has jumped back. A jump forward
    /// cannot be told from an outage of the whole cluster, so file times follow it.
    pub(crate) fn stamp(&self) -> UnixNanos {
        let clock = self.read();
        UnixNanos(clock.time + clock.ahead.max(0))
    }

    /// How far the system time is behind, if the cluster does not believe it.
    pub(crate) fn behind(&self) -> Duration {
        Duration::from_nanos(self.read().ahead.min(0).unsigned_abs())
    }

    /// Whether `time` is certainly from a clock that was ahead. Otherwise the system time may be
    /// the wrong one, and have gone back by too little to be doubted.
    pub(crate) fn disproves(&self, time: UnixNanos) -> bool {
        let clock = self.read();
        clock.ahead == 0 && time.0.saturating_sub(clock.time) > 2 * STEP_MAX + nanos(RECORD_EVERY)
    }

    /// Whatever is kept for `period` has expired if it is from before this time.
    pub(crate) fn expiry(&self, period: Duration) -> UnixNanos {
        let time = settled(self.read(), period).time;
        UnixNanos(time.saturating_sub(nanos(period)).max(0))
    }

    /// Records the clock. `longest` is the longest period for which anything is kept.
    pub(crate) async fn record(
        &self,
        proposer: &Proposer,
        longest: Duration,
    ) -> Result<(), ProposeError> {
        self.change(proposer, |it| Some(settled(it, longest))).await
    }

    /// Believes a system time that has jumped back.
    pub(crate) async fn accept(&self, proposer: &Proposer) -> Result<(), ProposeError> {
        let accepted = |it: RetentionClock| (it.ahead < 0).then(|| believing(it.time + it.ahead));
        self.change(proposer, accepted).await
    }

    /// Takes the time since `known` for a jump forward.
    pub(crate) async fn doubt_since(
        &self,
        proposer: &Proposer,
        known: i64,
    ) -> Result<(), ProposeError> {
        let doubted = |it: RetentionClock| {
            let from_known = advanced(believing(known), Duration::ZERO, it.time + it.ahead.max(0));
            (from_known.time < it.time && from_known.ahead > 0).then_some(from_known)
        };
        self.change(proposer, doubted).await
    }

    async fn change(
        &self,
        proposer: &Proposer,
        change: impl FnOnce(RetentionClock) -> Option<RetentionClock>,
    ) -> Result<(), ProposeError> {
        let _turn = self.turn.lock().await;
        if let Some(clock) = change(self.read()) {
            proposer.propose_local(Op::RecordClock(clock)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;
    const DAY: i64 = 86_400;

    fn seconds(count: i64) -> Duration {
        Duration::from_secs(count.unsigned_abs())
    }

    /// Records the clock at each pair of true time and system time, and returns its times.
    fn times(longest: i64, readings: &[(i64, i64)]) -> Vec<i64> {
        let (mut clock, mut last) = (believing(0), 0);
        let mut record = |&(at, system): &(i64, i64)| {
            clock = advanced(clock, seconds(at - last), system * SECOND);
            (clock, last) = (settled(clock, seconds(longest)), at);
            clock.time / SECOND
        };
        readings.iter().map(&mut record).collect()
    }

    #[test]
    fn a_jump_forward_is_believed_only_after_the_retention_period() {
        let readings = [
            (10, 12),
            (20, 90_020),
            // The clock was corrected, so the next jump starts a new period.
            (900, 902),
            (1100, 91_102),
            (2099, 92_101),
            (2100, 92_102),
        ];
        assert_eq!(times(1000, &readings), [12, 22, 902, 1102, 2101, 92_102]);
    }

    #[test]
    fn a_jump_back_is_never_believed() {
        let readings = [
            (1000, 950),
            (1010, 10),
            (900_000, 899_000),
            (900_010, 900_010),
        ];
        assert_eq!(times(100, &readings), [950, 960, 899_950, 900_010]);
    }

    #[test]
    fn a_node_resumes_from_its_last_commit_unless_that_is_from_a_wrong_clock() {
        let time = |recorded: Option<i64>, newest: i64, system: i64| {
            let recorded = recorded.map(|it| believing(it * SECOND));
            let clock = resumed(recorded, newest * SECOND, system * SECOND);
            advanced(clock, Duration::ZERO, system * SECOND).time / SECOND
        };
        assert_eq!(time(Some(DAY), DAY + 20, 0), DAY + 20);
        assert_eq!(time(Some(DAY), 30 * DAY, DAY + 40), DAY + 40);
        assert_eq!(time(None, DAY, 30 * DAY), DAY);
        assert_eq!(time(None, 30 * DAY, DAY), DAY);
    }

    #[test]
    fn what_is_kept_for_a_short_period_does_not_wait_for_the_longest() {
        let jumped = advanced(believing(0), Duration::ZERO, DAY * SECOND);
        let later = advanced(jumped, seconds(100), (DAY + 100) * SECOND);
        assert_eq!(settled(later, seconds(100)).time, (DAY + 100) * SECOND);
        assert_eq!(settled(later, seconds(101)).time, 100 * SECOND);
    }

    /// Runs a node for each of 20 days, with 7 days of retention. The system time jumps ahead by
    /// so many seconds before the given days. Returns how far the clock lags behind it each evening.
    fn lags_with_daily_restarts(downtime: i64, jumps: &[(i64, i64)]) -> Vec<i64> {
        let (mut clock, mut lags) = (believing(0), Vec::new());
        for day in 0..20 {
            let jumped: i64 = jumps.iter().filter(|it| it.0 <= day).map(|it| it.1).sum();
            for second in (0..DAY - downtime).step_by(30) {
                let system = (day * DAY + second + jumped) * SECOND;
                clock = advanced(clock, seconds(second.min(30)), system);
                clock = settled(clock, seconds(7 * DAY));
            }
            lags.push(clock.ahead / SECOND);
        }
        lags
    }

    #[test]
    fn restarts_cost_no_time() {
        assert_eq!(lags_with_daily_restarts(30, &[]), [0; 20]);
    }

    #[test]
    fn restarts_neither_make_a_jump_believed_nor_keep_it_in_doubt() {
        for jump in [900, 365 * DAY] {
            let lags = lags_with_daily_restarts(30, &[(1, jump)]);
            assert!(lags[1..8].iter().all(|lag| *lag == jump + 60), "{lags:?}");
            assert_eq!(lags[8..], [0; 12]);
        }
    }

    #[test]
    fn a_jump_during_a_doubt_is_doubted_for_a_period_of_its_own() {
        let lags = lags_with_daily_restarts(30, &[(1, 3600), (7, 365 * DAY)]);
        assert!(lags[7..15].iter().all(|lag| *lag >= 365 * DAY), "{lags:?}");
        assert_eq!(lags[15..], [0; 5]);
    }

    #[test]
    fn regular_outages_do_not_add_up_for_ever() {
        let lags = lags_with_daily_restarts(3600, &[]);
        // Each outage counts within two retention periods.
        assert!(lags.iter().all(|lag| *lag <= 15 * lags[1]), "{lags:?}");
    }
}
