//! Which segments are leased to which session, to be deleted or copied.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::{Duration, Instant};

/// A session that took segments has this long to delete them before others are given the same.
pub(crate) const LEASE: Duration = Duration::from_secs(60);

/// What a session could not deal with comes after all others for this long.
const RETURNED: Duration = Duration::from_secs(600);

/// The leases of one volume.
pub struct SegmentLeases {
    leases: HashMap<u64, (u64, Instant)>,
    lease: Duration,
    /// Until when those come last that a session had and could not deal with: they must not be in the way of others for ever.
    returned: HashMap<u64, Instant>,
}

impl SegmentLeases {
    /// `lease`: how long a session has what it takes, unless it is done or renews.
    pub fn new(lease: Duration) -> Self {
        Self {
            leases: HashMap::new(),
            lease,
            returned: HashMap::new(),
        }
    }

    /// Leases up to `max` of the candidates that are free.
    pub fn take(
        &mut self,
        session: u64,
        candidates: impl IntoIterator<Item = u64>,
        max: usize,
        now: Instant,
    ) -> Vec<u64> {
        self.leases.retain(|_, (_, until)| *until > now);
        self.returned.retain(|_, until| *until > now);
        let mut taken = Vec::new();
        for segment in candidates {
            if taken.len() >= max {
                break;
            }
            if let Entry::Vacant(free) = self.leases.entry(segment) {
                free.insert((session, now + self.lease));
                taken.push(segment);
            }
        }
        taken
    }

    /// Number of segments that are leased.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Number of segments that may be in the way of other candidates: they are leased, or come last.
    pub fn in_the_way(&self) -> usize {
        self.leases.len() + self.returned.len()
    }

    /// Whether a session has the segment.
    #[doc(hidden)]
    pub fn is_leased(&self, segment: u64, now: Instant) -> bool {
        self.leases
            .get(&segment)
            .is_some_and(|(_, until)| *until > now)
    }

    /// Whether others are to be tried before this one.
    pub fn is_last(&self, segment: u64) -> bool {
        self.returned.contains_key(&segment)
    }

    /// Nothing is leased.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// The session is at work on these, and on no others: they are its for as long again, and what else it had is free. What is
    /// not its own stays as it is.
    pub fn keep_only(&mut self, session: u64, segments: &[u64], now: Instant) {
        let until = now + self.lease;
        self.leases.retain(|segment, (holder, ends)| {
            if *holder != session {
                return true;
            }
            *ends = until;
            let is_kept = segments.contains(segment);
            if !is_kept {
                self.returned.insert(*segment, now + RETURNED);
            }
            is_kept
        });
    }

    /// These are deleted.
    pub fn done<'a>(&mut self, segments: impl IntoIterator<Item = &'a u64>) {
        for segment in segments {
            self.leases.remove(segment);
            self.returned.remove(segment);
        }
    }

    /// Sessions that have leases.
    pub fn holders(&self) -> usize {
        let holders = self.leases.values().map(|(holder, _)| holder);
        holders.collect::<std::collections::BTreeSet<_>>().len()
    }

    /// The session's leases are free again.
    pub fn end_session(&mut self, session: u64) {
        self.leases.retain(|_, (holder, _)| *holder != session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_leased_to_one_session_until_done_ended_or_late() {
        let now = Instant::now();
        let mut leases = SegmentLeases::new(LEASE);
        assert_eq!(leases.take(1, [10, 11, 12], 2, now), [10, 11]);
        assert_eq!(leases.take(2, [10, 11, 12], 2, now), [12]);
        leases.done(&[10]);
        assert_eq!(leases.len(), 2);
        leases.end_session(2);
        leases.keep_only(1, &[11], now + LEASE / 2);
        leases.keep_only(2, &[11], now + LEASE);
        assert_eq!(leases.take(3, [11], 1, now + LEASE), [0u64; 0], "renewed");
        leases.keep_only(1, &[11], now);
        assert_eq!(leases.take(3, [11, 12], 2, now), [12]);
        assert_eq!(leases.take(3, [11, 12], 2, now + LEASE), [11, 12]);
    }

    #[test]
    fn what_a_session_does_not_know_of_any_more_is_free_at_once() {
        let now = Instant::now();
        let mut leases = SegmentLeases::new(LEASE);
        // The answer that said so was lost, or one of them could not be dealt with.
        assert_eq!(leases.take(1, [10, 11], 2, now), [10, 11]);
        assert_eq!(leases.take(2, [12], 1, now), [12]);
        leases.keep_only(1, &[11], now);
        assert!(leases.is_last(10) && !leases.is_last(11));
        assert_eq!(leases.take(2, [10, 11, 12], 3, now), [10]);
        leases.done(&[10]);
        assert!(!leases.is_last(10));
    }
}
