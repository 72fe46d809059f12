//! The time after a node became leader in which it must not act on what it does not know yet. Pure: time is an argument.
//!
//! Opens and locks are the leader's memory; a new leader learns them as sessions come back. Until every session of the
//! replicated records came back, or one session time-out has passed, it has only the replicated claims and the
//! survey to tell which locks it may grant and which orphans it may reap. Orphans also rest while a session is silent whose
//! holds were passed over: it need not have told of opens under them.

use std::collections::HashSet;
use std::time::{Duration, Instant};

/// Orphans wait at least this long after the term began, and after the last session came back: the resend of a create whose reply was
/// lost counts as an open, too, and comes right after its session did.
const ORPHANS_REST: Duration = Duration::from_secs(2);

/// One volume's grace period.
pub struct Grace {
    awaited: HashSet<u64>,
    passed_over: HashSet<u64>,
    began: Instant,
    /// When the last session came back.
    settled: Instant,
    timeout: Duration,
}

impl Grace {
    /// The term began at `began`, with `known` sessions in the records.
    pub fn new(known: impl IntoIterator<Item = u64>, began: Instant, timeout: Duration) -> Self {
        Self {
            awaited: known.into_iter().collect(),
            passed_over: HashSet::new(),
            began,
            settled: began,
            timeout,
        }
    }

    /// A session came back. `true`: it was waited for, and orphans rest once more.
    pub fn settle(&mut self, session: u64, now: Instant) -> bool {
        let was_awaited = self.awaited.remove(&session);
        if was_awaited {
            self.settled = now;
        }
        self.hear(session, now) || was_awaited
    }

    /// A session has ended. It resends nothing, so orphans do not rest again. Otherwise a fleet in
    /// which sessions keep expiring would never be surveyed. Returns whether it was absent.
    pub(crate) fn end(&mut self, session: u64) -> bool {
        let was_awaited = self.awaited.remove(&session);
        self.passed_over.remove(&session) || was_awaited
    }

    /// Others are let in past a session's holds.
    pub fn pass_over(&mut self, session: u64) {
        self.passed_over.insert(session);
    }

    /// A session has said something. `true`: for the first time since it was passed over; what it has open comes next.
    pub fn hear(&mut self, session: u64, now: Instant) -> bool {
        let was_silent = self.passed_over.remove(&session);
        if was_silent {
            self.settled = now;
        }
        was_silent
    }

    /// Whether the session is in the records and did not come back yet.
    pub fn is_awaited(&self, session: u64) -> bool {
        self.awaited.contains(&session)
    }

    /// Any lock may be granted.
    pub fn is_over(&self, now: Instant) -> bool {
        self.awaited.is_empty() || now >= self.began + self.timeout
    }

    /// Orphans that nobody holds may be reaped.
    pub fn may_reap(&self, now: Instant) -> bool {
        self.misses_nobody(now) && self.has_rested(now)
    }

    /// Orphans wait for no session, and at most for the end of their rest.
    pub(crate) fn misses_nobody(&self, now: Instant) -> bool {
        self.is_over(now) && self.passed_over.is_empty()
    }

    /// The sessions that have come back have reported all that they have open.
    pub(crate) fn has_rested(&self, now: Instant) -> bool {
        now >= self.rests_until()
    }

    pub(crate) fn rests_until(&self) -> Instant {
        self.settled + ORPHANS_REST.min(self.timeout)
    }

    /// The sessions that may have files open without having said so.
    pub(crate) fn absent(&self) -> Vec<u64> {
        let mut absent = Vec::from_iter(self.awaited.union(&self.passed_over).copied());
        absent.sort_unstable();
        absent
    }

    /// Until when a session that did not come back may trust what an earlier leader told it; `None`: no longer, or none such is
    /// left. The earlier leader renewed no lease after a majority had voted for this one.
    pub fn caches_until(&self, lease: Duration, now: Instant) -> Option<Instant> {
        let until = self.began + lease;
        (!self.awaited.is_empty() && now < until).then_some(until)
    }

    /// The term's begin.
    pub fn began(&self) -> Instant {
        self.began
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_ends_with_the_last_session_or_with_the_time_out() {
        let began = Instant::now();
        let timeout = Duration::from_secs(30);
        let mut grace = Grace::new([1, 2], began, timeout);
        assert!(!grace.is_over(began + Duration::from_secs(29)));
        assert!(grace.is_over(began + timeout));
        assert!(grace.settle(1, began));
        assert!(!grace.is_over(began));
        let last = began + Duration::from_secs(20);
        assert!(grace.settle(2, last) && !grace.settle(2, began));
        assert!(grace.is_over(last));
        assert!(!grace.may_reap(last), "what it opened last is on its way");
        assert!(grace.may_reap(last + ORPHANS_REST));
    }

    #[test]
    fn caches_of_sessions_that_are_away_are_respected_for_one_lease() {
        let began = Instant::now();
        let lease = Duration::from_secs(1);
        let mut grace = Grace::new([1], began, Duration::from_secs(30));
        assert_eq!(grace.caches_until(lease, began), Some(began + lease));
        assert_eq!(grace.caches_until(lease, began + lease), None);
        grace.settle(1, began);
        assert_eq!(grace.caches_until(lease, began), None);
    }

    #[test]
    fn a_volume_without_sessions_has_no_grace_for_locks() {
        let began = Instant::now();
        assert!(Grace::new([], began, Duration::from_secs(30)).is_over(began));
    }
}
