//! Measures a run of changes in quick succession, in whichever directories. Pure.

use std::time::{Duration, Instant};

/// Changes that are no further apart belong to one burst.
pub(super) const BURST_GAP: Duration = Duration::from_millis(250);

/// Between two changes, a program may need this many round trips to find and list a directory.
const WAITS_PER_GAP: u32 = 3;

/// A change counts once more for each such time that it has waited for the cluster.
const WAIT_PER_CHANGE: Duration = Duration::from_millis(8);

/// With the default threshold it takes three slow changes, so one stall is not enough.
const WEIGHT_MAX: u32 = 11;

/// A shorter burst does not justify taking a directory from those who have just used it.
const LONG_BURST: u32 = 32;

#[derive(Debug)]
pub(super) struct Burst {
    pub(super) began: Instant,
    /// When a change last began, or stopped waiting.
    pub(super) last: Instant,
    /// Weighted by their waits.
    pub(super) changes: u32,
    longest_wait: Duration,
    waiting_since: Option<Instant>,
}

fn weight(wait: Duration) -> u32 {
    let extra = wait.as_millis() / WAIT_PER_CHANGE.as_millis();
    (1 + extra).min(WEIGHT_MAX.into()) as u32
}

impl Burst {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            began: now,
            last: now,
            changes: 0,
            longest_wait: Duration::ZERO,
            waiting_since: None,
        }
    }

    pub(super) fn lasts(&self, now: Instant) -> bool {
        now <= self.last + BURST_GAP + WAITS_PER_GAP * self.longest_wait.min(BURST_GAP)
    }

    /// What a change is expected to count if it is not deferred.
    pub(super) fn weight(&self) -> u32 {
        weight(self.longest_wait)
    }

    /// See `ReadDir.busy_ms`.
    pub(super) fn busy_for(&self, now: Instant) -> Option<Duration> {
        (self.changes >= LONG_BURST).then(|| now.saturating_duration_since(self.began))
    }

    pub(super) fn wait_begins(&mut self, now: Instant) {
        if self.lasts(now) {
            self.waiting_since.get_or_insert(now);
        }
    }

    pub(super) fn wait_ends(&mut self, now: Instant) {
        if let Some(since) = self.waiting_since.take() {
            let wait = now.saturating_duration_since(since);
            self.changes = self.changes.saturating_add(weight(wait) - 1);
            self.longest_wait = self.longest_wait.max(wait);
            self.last = self.last.max(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_long_after_three_distant_changes_or_dozens_of_near_ones() {
        let needed = |wait_ms| {
            let mut now = Instant::now();
            let mut burst = Burst::new(now);
            (1..100).find(|_| {
                assert!(burst.lasts(now), "waiting is no pause");
                burst.changes += 1;
                burst.wait_begins(now);
                now += Duration::from_millis(wait_ms);
                burst.wait_ends(now);
                burst.busy_for(now).is_some()
            })
        };
        assert_eq!([1, 20, 100, 5000].map(needed), [32, 11, 3, 3].map(Some));
    }
}
