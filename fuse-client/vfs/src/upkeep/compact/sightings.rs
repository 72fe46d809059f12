//! Decides when a sparse segment that the leader has offered is due. Pure.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A segment that was just brought looks sparse until all its extents are committed: it is left alone for so long.
const SETTLE: Duration = Duration::from_secs(1);

/// Segments that the leader is asked to leave out.
const TRIED_MAX: usize = 4096;

/// A sparse segment that is not met again is forgotten after this time.
const FORGET_AFTER: Duration = Duration::from_secs(20 * 60);

/// Which sparse segments this mount has met, since when, and which it has compacted already: some of those stay, since they
/// can't be read or are written to at the same time, and must not keep it busy.
#[derive(Debug)]
pub struct Sightings {
    /// Between two looks while there is something to do.
    pub settle: Duration,
    /// Whether the last look met some that are not old enough yet.
    pub unsettled: bool,
    retry: Duration,
    met: HashMap<u64, Sighting>,
    /// Those that were not old enough at the last look.
    settling: Vec<u64>,
}

#[derive(Debug)]
struct Sighting {
    since: Instant,
    tried: bool,
}

impl Sightings {
    /// For a mount that looks once every `pause`.
    pub fn new(pause: Duration) -> Self {
        Self {
            settle: SETTLE.min(pause),
            unsettled: false,
            retry: pause * 10,
            met: HashMap::new(),
            settling: Vec::new(),
        }
    }

    /// Those that were tried and are not to be tried yet; at most as many as the leader leaves out.
    pub fn tried(&self, now: Instant) -> Vec<u64> {
        let waits = |sighting: &Sighting| {
            sighting.tried && now.saturating_duration_since(sighting.since) < self.retry
        };
        let tried = self.met.iter().filter(|(_, sighting)| waits(sighting));
        tried.map(|(id, _)| *id).take(TRIED_MAX).collect()
    }

    /// The segments that await a second look and are not among those `offered`. In a large volume
    /// the leader's search has moved on, and they may be forgotten before it returns to them.
    pub(crate) fn left_behind(&self, offered: &[u64]) -> Vec<u64> {
        let settling = self.settling.iter().copied();
        settling.filter(|id| !offered.contains(id)).collect()
    }

    /// Which of the sparse segments, met now, are to be compacted.
    pub fn choose(&mut self, now: Instant, sparse: impl Iterator<Item = u64>) -> Vec<u64> {
        let age = |sighting: &Sighting| now.saturating_duration_since(sighting.since);
        self.met.retain(|_, sighting| age(sighting) < FORGET_AFTER);
        self.settling.clear();
        let mut chosen = Vec::new();
        for id in sparse {
            let first = Sighting {
                since: now,
                tried: false,
            };
            let sighting = self.met.entry(id).or_insert(first);
            let wait = match sighting.tried {
                true => self.retry,
                false => self.settle,
            };
            if age(sighting) >= wait {
                chosen.push(id);
                (sighting.since, sighting.tried) = (now, true);
            } else if !sighting.tried {
                self.settling.push(id);
            }
        }
        self.unsettled = !self.settling.is_empty();
        chosen
    }

    /// What was chosen last was not compacted.
    pub fn clear(&mut self) {
        self.met.clear();
        self.settling.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sparse_segment_is_compacted_when_it_has_settled_and_rarely_again() {
        let now = Instant::now();
        let at = |seconds| now + Duration::from_secs(seconds);
        let mut sightings = Sightings::new(Duration::from_secs(60));
        assert_eq!(sightings.choose(at(0), [1, 2].into_iter()), [0; 0]);
        assert!(sightings.unsettled);
        assert_eq!(sightings.choose(at(1), [1, 2, 3].into_iter()), [1, 2]);
        assert_eq!(sightings.choose(at(2), [1, 3].into_iter()), [3]);
        assert!(!sightings.unsettled);
        let mut tried = sightings.tried(at(2));
        tried.sort_unstable();
        assert_eq!(tried, [1, 2, 3]);
        assert_eq!(sightings.tried(at(700)), [0; 0]);
        // It could not be moved.
        assert_eq!(sightings.choose(at(600), [1].into_iter()), [0; 0]);
        assert_eq!(sightings.choose(at(601), [1].into_iter()), [1]);
        // The turn failed.
        sightings.clear();
        assert_eq!(sightings.choose(at(602), [1].into_iter()), [0; 0]);
        assert_eq!(sightings.choose(at(603), [1].into_iter()), [1]);
    }

    #[test]
    fn a_segment_gets_its_second_look_although_the_search_has_moved_on() {
        let now = Instant::now();
        let mut sightings = Sightings::new(Duration::from_secs(60));
        assert_eq!(sightings.choose(now, [1, 2, 3].into_iter()), [0; 0]);
        assert_eq!(sightings.left_behind(&[3, 9]), [1, 2]);
        // Segment 2 is no longer sparse.
        assert_eq!(
            sightings.choose(now + SETTLE, [3, 9, 1].into_iter()),
            [3, 1]
        );
        assert_eq!(sightings.left_behind(&[]), [9]);
    }
}
