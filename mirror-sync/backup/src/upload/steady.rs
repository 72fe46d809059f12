//! A clock for retention that a wrong system time cannot move forward. This is pure.

use std::time::{Duration, Instant};

use heliofs_proto::v1::RetentionClock;

/// A step of the system time up to this many nanoseconds is believed at once.
const STEP_MAX: i64 = 60_000_000_000;

/// Follows the system time, but believes a jump forward only after a whole retention period. Until
/// then, what was retained before the jump expires as it would have without it.
#[derive(Clone, Copy, Debug)]
pub(super) struct SteadyClock {
    /// The time of the last reading, and when that was.
    last: (i64, Instant),
    doubt: Option<Doubt>,
}

#[derive(Clone, Copy, Debug)]
struct Doubt {
    /// The system time has been at least this far ahead throughout. A further jump waits its turn.
    ahead: i64,
    lasted: Duration,
}

fn nanos(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}

impl SteadyClock {
    /// `known` is a time that has certainly passed at `at`, in nanoseconds since 1970.
    pub(super) fn new(known: i64, at: Instant) -> Self {
        Self {
            last: (known, at),
            doubt: None,
        }
    }

    /// Continues from an earlier leader, which recorded its clock once in each `interval`. The time
    /// since its last record counts if a restart explains it. Otherwise it is taken for a jump.
    pub(super) fn resume(
        recorded: RetentionClock,
        interval: Duration,
        system: i64,
        at: Instant,
    ) -> Self {
        let since = (system - recorded.ahead).saturating_sub(recorded.time);
        let is_explained = (0..=nanos(interval) + STEP_MAX).contains(&since);
        Self {
            last: (recorded.time + if is_explained { since } else { 0 }, at),
            doubt: (recorded.doubted > 0).then_some(Doubt {
                ahead: recorded.doubted,
                lasted: Duration::from_millis(recorded.doubted_ms),
            }),
        }
    }

    /// The time to expire by, if the system time at `at` is `system`.
    pub(super) fn read(&mut self, system: i64, at: Instant, retention: Duration) -> i64 {
        let elapsed = at - self.last.1;
        let mut time = self.last.0.saturating_add(nanos(elapsed));
        if let Some(doubt) = &mut self.doubt {
            doubt.lasted += elapsed;
        }
        if let Some(believed) = self.doubt.take_if(|it| it.lasted >= retention) {
            time = time.saturating_add(believed.ahead);
        }
        let ahead = system.saturating_sub(time);
        if ahead <= STEP_MAX {
            (time, self.doubt) = (system, None);
        } else {
            let lasted = Duration::ZERO;
            let doubt = self.doubt.get_or_insert(Doubt { ahead, lasted });
            doubt.ahead = doubt.ahead.min(ahead);
        }
        self.last = (time, at);
        time
    }

    /// Like [`Self::read`], with what [`Self::resume`] needs.
    pub(super) fn record(
        &mut self,
        system: i64,
        at: Instant,
        retention: Duration,
    ) -> RetentionClock {
        let time = self.read(system, at, retention);
        RetentionClock {
            time,
            ahead: system - time,
            doubted: self.doubt.map_or(0, |it| it.ahead),
            doubted_ms: self.doubt.map_or(0, |it| it.lasted.as_millis() as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn a_jump_forward_is_believed_only_after_the_retention_period() {
        let (start, retention) = (Instant::now(), Duration::from_secs(1000));
        let mut clock = SteadyClock::new(0, start);
        let mut read = |elapsed: u64, system: i64| {
            let at = start + Duration::from_secs(elapsed);
            clock.read(system * SECOND, at, retention) / SECOND
        };
        assert_eq!(read(10, 12), 12);
        assert_eq!(read(20, 90_020), 22);
        // The clock was corrected, so the next jump starts a new period.
        assert_eq!(read(900, 902), 902);
        assert_eq!(read(1100, 91_100), 1102);
        assert_eq!(read(2099, 92_099), 2101);
        assert_eq!(read(2100, 92_100), 92_100);
        assert_eq!(read(2110, 50), 50);
    }

    const DAY: i64 = 86_400;

    /// Runs a leader for each of 20 days, with 7 days of retention. The system time jumps ahead by
    /// so many seconds before the given days. Returns how far the clock lags behind it each evening.
    fn lags_with_daily_restarts(downtime: i64, jumps: &[(i64, i64)]) -> Vec<i64> {
        let (start, retention) = (Instant::now(), Duration::from_secs(7 * DAY as u64));
        let (mut recorded, interval) = (RetentionClock::default(), Duration::from_secs(600));
        let mut lags = Vec::new();
        for day in 0..20 {
            let jumped: i64 = jumps.iter().filter(|it| it.0 <= day).map(|it| it.1).sum();
            let system = |second| (day * DAY + second + jumped) * SECOND;
            let mut clock = SteadyClock::resume(recorded, interval, system(0), start);
            for second in (0..DAY - downtime).step_by(600) {
                let at = start + Duration::from_secs(second as u64);
                recorded = clock.record(system(second), at, retention);
            }
            lags.push(recorded.ahead / SECOND);
        }
        lags
    }

    #[test]
    fn restarts_of_a_quiet_volume_cost_no_time() {
        assert_eq!(lags_with_daily_restarts(30, &[]), [0; 20]);
    }

    #[test]
    fn restarts_neither_make_a_jump_believed_nor_keep_it_in_doubt() {
        for jump in [900, 365 * DAY] {
            let lags = lags_with_daily_restarts(30, &[(1, jump)]);
            assert!(lags[1..8].iter().all(|lag| *lag == jump + 600), "{lags:?}");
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
        assert!(lags.iter().all(|lag| *lag <= 14 * lags[1]), "{lags:?}");
    }
}
