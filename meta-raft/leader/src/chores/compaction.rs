//! Who compacts: one session for each volume at a time.

use std::time::{Duration, Instant};

use heliofs_proto::ids::SegmentId;

/// Who compacts has this long to ask again.
const LEASE: Duration = Duration::from_secs(60);

/// Which session compacts a volume, and how far the search for sparse segments has come.
#[derive(Debug, Default)]
pub struct CompactionLease {
    holder: Option<(u64, Instant)>,
    after: u64,
}

impl CompactionLease {
    /// Takes or renews the lease; where the search goes on. `None`: another session has it.
    pub fn take(&mut self, session: u64, now: Instant) -> Option<SegmentId> {
        match self.holder {
            Some((holder, until)) if holder != session && until > now => None,
            _ => {
                self.holder = Some((session, now + LEASE));
                Some(SegmentId(self.after))
            }
        }
    }

    /// The search of the holder has come so far.
    pub fn go_on(&mut self, session: u64, after: SegmentId) {
        if self.holder.is_some_and(|(holder, _)| holder == session) {
            self.after = after.0;
        }
    }

    /// The lease is free again if it was this session's.
    pub fn end_session(&mut self, session: u64) {
        if self.holder.is_some_and(|(holder, _)| holder == session) {
            self.holder = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_session_compacts_until_it_ends_or_is_late() {
        let now = Instant::now();
        let mut lease = CompactionLease::default();
        assert_eq!(lease.take(1, now), Some(SegmentId(0)));
        lease.go_on(1, SegmentId(7));
        lease.go_on(2, SegmentId(9));
        assert_eq!(lease.take(2, now), None);
        assert_eq!(lease.take(1, now + LEASE / 2), Some(SegmentId(7)));
        assert_eq!(lease.take(2, now + LEASE), None, "renewed");
        assert_eq!(lease.take(2, now + LEASE * 2), Some(SegmentId(7)));
        lease.end_session(2);
        assert_eq!(lease.take(1, now), Some(SegmentId(7)));
    }
}
