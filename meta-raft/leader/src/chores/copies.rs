//! Which sessions copy which segments into the region's bucket, and who checks both buckets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::SegmentLeases;

/// A session that ended without a word is waited for this long: until then what it was to copy keeps later positions from being
/// complete. Sessions renew four times as often.
const COPY_LEASE: Duration = Duration::from_secs(20);

/// Who checks both buckets has this long to report.
const CHECK_LEASE: Duration = Duration::from_secs(60);

/// The rate's bucket holds what may be copied in this time: tasks come in batches.
const BURST: Duration = Duration::from_secs(1);

/// A longer error of a copier is cut.
const ERROR_CHARS_MAX: usize = 1000;

/// Which segments are being copied by whom, and how fast tasks may be handed out.
pub struct CopyLeases {
    /// The leases.
    pub segments: SegmentLeases,
    /// When what was handed out is paid for.
    paid_at: Option<Instant>,
    /// Who checks both buckets, and until when nobody else does.
    check: Option<(u64, Instant)>,
    /// Sessions that take copy tasks, whether or not they have one now.
    clients: BTreeSet<u64>,
    /// Why sessions cannot copy.
    errors: BTreeMap<u64, String>,
}

impl Default for CopyLeases {
    fn default() -> Self {
        Self {
            segments: SegmentLeases::new(COPY_LEASE),
            paid_at: None,
            check: None,
            clients: BTreeSet::new(),
            errors: BTreeMap::new(),
        }
    }
}

impl CopyLeases {
    /// Notes that the session takes copy tasks, until it ends.
    pub fn enlist(&mut self, session: u64) {
        self.clients.insert(session);
    }

    /// Notes why the session cannot copy, or with an empty text that it can.
    #[doc(hidden)]
    pub fn set_error(&mut self, session: u64, error: &str) {
        match error {
            "" => self.errors.remove(&session),
            _ => self
                .errors
                .insert(session, error.chars().take(ERROR_CHARS_MAX).collect()),
        };
    }

    /// The error of the newest session that has one.
    #[doc(hidden)]
    pub fn error(&self) -> Option<String> {
        self.errors.values().next_back().cloned()
    }

    /// The number of sessions that take copy tasks.
    pub fn clients(&self) -> usize {
        self.clients.len()
    }

    /// Takes or renews the lease on the check; `false`: another session has it.
    pub fn take_check(&mut self, session: u64, now: Instant) -> bool {
        if self
            .check
            .is_some_and(|(holder, until)| holder != session && until > now)
        {
            return false;
        }
        self.check = Some((session, now + CHECK_LEASE));
        true
    }

    /// Whether the session has the lease on the check: also when it is over, as long as nobody else has taken it.
    pub fn holds_check(&self, session: u64) -> bool {
        self.check.is_some_and(|(holder, _)| holder == session)
    }

    /// The lease on the check is free again if it was this session's.
    pub fn end_check(&mut self, session: u64) {
        self.check = self.check.filter(|(holder, _)| *holder != session);
    }

    /// All that the session has leased is free again.
    pub fn end_session(&mut self, session: u64) {
        self.clients.remove(&session);
        self.errors.remove(&session);
        self.segments.end_session(session);
        self.end_check(session);
    }

    /// Leases up to `max` of the candidates (id and bytes) that are free, no faster than `rate` bytes per second unless
    /// that is 0.
    pub fn take(
        &mut self,
        session: u64,
        candidates: impl IntoIterator<Item = (u64, u64)>,
        max: usize,
        rate: u64,
        now: Instant,
    ) -> Vec<u64> {
        if rate == 0 {
            let ids = candidates.into_iter().map(|(id, _)| id);
            return self.segments.take(session, ids, max, now);
        }
        let mut paid_at = self.paid_at.unwrap_or(now).max(now);
        let mut taken = Vec::new();
        for (id, bytes) in candidates {
            if taken.len() >= max || paid_at >= now + BURST {
                break;
            }
            let got = self.segments.take(session, [id], 1, now);
            if !got.is_empty() {
                paid_at += Duration::from_secs_f64(bytes as f64 / rate as f64);
            }
            taken.extend(got);
        }
        self.paid_at = Some(paid_at);
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_session_checks_until_it_ends_or_is_late() {
        let now = Instant::now();
        let mut leases = CopyLeases::default();
        assert!(leases.take_check(1, now));
        assert!(!leases.take_check(2, now));
        assert!(leases.take_check(1, now + CHECK_LEASE / 2));
        assert!(!leases.take_check(2, now + CHECK_LEASE), "renewed");
        assert!(leases.take_check(2, now + CHECK_LEASE * 2));
        assert!(!leases.holds_check(1) && leases.holds_check(2));
        leases.end_session(2);
        assert!(leases.take_check(1, now));
    }

    #[test]
    fn tasks_are_handed_out_no_faster_than_the_rate() {
        let now = Instant::now();
        let mut leases = CopyLeases::default();
        let all = (1..=10).map(|id| (id, 100));
        assert_eq!(leases.take(1, all.clone(), 5, 0, now), [1, 2, 3, 4, 5]);
        // One second's worth of 200 bytes.
        assert_eq!(leases.take(1, all.clone(), 5, 200, now), [6, 7]);
        assert_eq!(leases.take(2, all.clone(), 5, 200, now), [0u64; 0]);
        let later = now + Duration::from_millis(500);
        assert_eq!(leases.take(2, all, 5, 200, later), [8]);
    }
}
