//! The last hour of each volume, in steps of ten seconds.

use std::collections::{HashMap, VecDeque};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use crate::model::{Contents, Volume, VolumeKey};

pub(crate) const STEP_SECONDS: u64 = 10;
pub(crate) const STEPS: u64 = 360;

/// Polls that are further apart leave a gap, because nobody knows when the changes happened.
const GAP: Duration = Duration::from_secs(30);

/// The copy rate is taken over this many steps.
const RATE_STEPS: usize = 7;

/// The number of the step that `at` falls into. All histories count alike.
pub(crate) fn step_of(at: Instant) -> u64 {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    at.saturating_duration_since(*ORIGIN).as_secs() / STEP_SECONDS
}

/// What happened to one volume during one step.
#[derive(Clone, Copy, Default)]
pub(crate) struct Step {
    pub(crate) number: u64,
    /// How much time the sums cover.
    pub(crate) seconds: f64,
    pub(crate) changes: f64,
    /// Whether any client reported its operations.
    pub(crate) reported: bool,
    pub(crate) operations: f64,
    pub(crate) operation_us: f64,
    /// The highest lag, in seconds.
    pub(crate) lag: Option<f64>,
    /// When the copy backlog was last seen, with the bytes that were pending and copied then.
    backlog: Option<(Instant, u64, u64)>,
}

/// When a replica bucket will have caught up.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Finish {
    /// There are too few samples.
    Unknown,
    /// Nothing was copied during this time.
    Stalled(Duration),
    /// New objects arrive at least as fast as these bytes per second are copied.
    NotShrinking(u64),
    /// In this time, while these bytes per second are copied.
    In(Duration, u64),
}

#[derive(Default)]
pub(crate) struct History {
    volumes: HashMap<VolumeKey, VecDeque<Step>>,
}

impl History {
    pub(crate) fn steps(&self, volume: &Volume) -> Option<&VecDeque<Step>> {
        self.volumes.get(&volume.key())
    }

    pub(crate) fn record(&mut self, before: Option<&Contents>, now: &Contents) {
        // The position counts the changes of the whole volume.
        if now.scope.directory {
            return;
        }
        let number = step_of(now.at);
        let before = before.filter(|it| now.at - it.at <= GAP);
        let mut rates: HashMap<u32, (f64, f64)> = HashMap::new();
        for client in &now.clients {
            if let Some(own) = client.rates {
                let sum = rates.entry(client.status.volume).or_default();
                *sum = (sum.0 + own.operations, sum.1 + own.operation_us);
            }
        }
        let mut kept = HashMap::new();
        for volume in &now.volumes {
            let mut steps = self.volumes.remove(&volume.key()).unwrap_or_default();
            let mut step = match steps.back() {
                Some(last) if last.number == number => steps.pop_back().unwrap_or_default(),
                _ => Step {
                    number,
                    ..Step::default()
                },
            };
            // The position of a mirror jumps when it is loaded.
            let load = |it: &Volume| it.mirror_of.as_ref().map(|of| of.load);
            let is_earlier = |it: &&Volume| it.is_same(volume) && load(it) == load(volume);
            if let Some(before) = before
                && let Some(earlier) = before.volumes.iter().find(is_earlier)
            {
                let seconds = (now.at - before.at).as_secs_f64();
                step.seconds += seconds;
                step.changes += volume.position.seq.saturating_sub(earlier.position.seq) as f64;
                if let Some((operations, micros)) = rates.get(&volume.id) {
                    step.reported = true;
                    step.operations += operations * seconds;
                    step.operation_us += micros * seconds;
                }
            }
            if let Some(lag) = volume.lag() {
                step.lag = Some(lag.as_secs_f64().max(step.lag.unwrap_or(0.0)));
            }
            let copies = volume.replication.iter().flat_map(|it| &it.copies).next();
            step.backlog = copies.map(|it| (now.at, it.pending_bytes, it.copied_bytes));
            steps.push_back(step);
            while steps.front().is_some_and(|it| it.number + STEPS <= number) {
                steps.pop_front();
            }
            kept.insert(volume.key(), steps);
        }
        self.volumes = kept;
    }

    /// Extrapolates the copy backlog from the last minute.
    pub(crate) fn finish(&self, volume: &Volume) -> Finish {
        let steps = self.steps(volume).into_iter().flatten().rev();
        let mut samples = steps.take(RATE_STEPS).map_while(|it| it.backlog);
        let Some((at, pending, copied)) = samples.next() else {
            return Finish::Unknown;
        };
        // Time without a backlog says nothing about the speed of copying.
        let busy = samples.take_while(|it| it.1 > 0 || it.2 < copied).last();
        let Some((then, pending_then, copied_then)) = busy else {
            return Finish::Unknown;
        };
        let time = at - then;
        if time < Duration::from_secs(5) {
            return Finish::Unknown;
        }
        let rate = copied.saturating_sub(copied_then) as f64 / time.as_secs_f64();
        let net_rate = pending_then.saturating_sub(pending) as f64 / time.as_secs_f64();
        let after = |rate: f64| Duration::try_from_secs_f64(pending as f64 / rate).ok();
        // A mirror of a busy source always has a few seconds of backlog, which never shrinks.
        let soon = after(rate).filter(|it| *it <= GAP);
        match soon.or_else(|| after(net_rate)) {
            _ if rate == 0.0 => Finish::Stalled(time),
            Some(left) => Finish::In(left, rate as u64),
            None => Finish::NotShrinking(rate as u64),
        }
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1;

    use super::*;
    use crate::fixtures::{contents, volume};

    /// Records the pending and copied bytes at intervals of ten seconds.
    fn history(samples: &[(u64, u64)]) -> History {
        let (mut history, start, mut before) = (History::default(), Instant::now(), None);
        for (index, (pending_bytes, copied_bytes)) in (0..).zip(samples.iter().copied()) {
            let mut volume = volume("photos");
            volume.position.seq = 50 * index;
            volume.replication = Some(v1::MirrorStatus {
                copies: Some(v1::CopyState {
                    pending_bytes,
                    copied_bytes,
                    ..v1::CopyState::default()
                }),
                ..v1::MirrorStatus::default()
            });
            let mut now = contents(1, vec![volume]);
            now.at = start + Duration::from_secs(10 * index);
            history.record(before.as_ref(), &now);
            before = Some(now);
        }
        history
    }

    #[test]
    fn the_estimate_uses_the_net_rate_and_promises_no_end_without_progress() {
        let finish = |samples: &[(u64, u64)]| history(samples).finish(&volume("photos"));
        let seconds = Duration::from_secs;
        assert_eq!(finish(&[(9000, 0)]), Finish::Unknown);
        assert_eq!(finish(&[(0, 0), (9000, 0)]), Finish::Unknown);
        assert_eq!(
            finish(&[(9000, 0), (9000, 0)]),
            Finish::Stalled(seconds(10))
        );
        assert_eq!(
            finish(&[(9100, 0), (9000, 200)]),
            Finish::In(seconds(900), 20)
        );
        assert_eq!(finish(&[(9000, 0), (9500, 200)]), Finish::NotShrinking(20));
        assert_eq!(finish(&[(90, 0), (100, 1000)]), Finish::In(seconds(1), 100));
    }

    #[test]
    fn only_the_last_hour_is_kept() {
        let history = history(&[(0, 0); 400]);
        let steps = history.steps(&volume("photos")).unwrap();
        assert_eq!(steps.len() as u64, STEPS);
        assert!(steps.iter().all(|it| it.changes / it.seconds == 5.0));
    }
}
