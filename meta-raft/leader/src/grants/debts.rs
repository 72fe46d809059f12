//! Grants that the leader has taken back, and that their clients may still be using.
//!
//! Every invalidation and every recall of a lease leaves through here. What a change has to wait
//! for is therefore found by inode, without a look at any other session.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use heliofs_proto::v1;

use super::barrier::{Barrier, Cause, Span, Unanswered};
use crate::outbox::Outgoing;
use crate::soft::sessions::Sessions;

/// Recalls of leases are numbered from here, so that a range of them includes no confirmation.
const FIRST_LEASE: u64 = 1 << 63;

/// What a client or its kernel uses without asking.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Cached {
    /// The entries of this directory.
    Names(u64),
    /// The mode, owner and ACL of this inode.
    Permissions(u64),
    /// The read lease of this inode.
    Lease(u64),
}

struct Debt {
    /// When the client's copy has expired by itself. An expired lease stays a debt, because its
    /// reader may have the file open.
    until: Option<Instant>,
    /// The request that settles it. A confirmation is requested only when somebody needs it.
    recall: Option<Span>,
}

/// A session with unanswered requests.
#[derive(Default)]
struct Debtor {
    unanswered: Unanswered,
    /// What each request is about, by its number.
    requests: BTreeMap<u64, (Cached, Instant)>,
}

/// See the module.
#[derive(Default)]
pub(super) struct Debts {
    /// By subject and session.
    owed: HashMap<Cached, BTreeMap<u64, Debt>>,
    debtors: HashMap<u64, Debtor>,
    requests: u64,
}

impl Debts {
    /// Sends an invalidation. A client without a stream may not have noticed that it has none, so
    /// it gets the debt all the same.
    pub(super) fn invalidate(
        &mut self,
        sessions: &Sessions,
        session: u64,
        message: v1::Invalidation,
        now: Instant,
    ) {
        if let Some(lifetime) = sessions.get(session).and_then(|it| it.name_lifetime) {
            let names = message.all_names || !message.names.is_empty();
            let outdated = [
                names.then_some(Cached::Names(message.ino)),
                (message.attr || message.xattr).then_some(Cached::Permissions(message.ino)),
            ];
            for cached in outdated.into_iter().flatten() {
                let (until, recall) = (Some(now + lifetime), None);
                let debts = self.owed.entry(cached).or_default();
                debts.insert(session, Debt { until, recall });
            }
        }
        sessions.send(session, Outgoing::Invalidation(message));
    }

    /// Asks a session to say when it no longer uses `cached`. A later pong does not extend the
    /// wait, because it follows the request on the stream.
    pub(super) fn recall(
        &mut self,
        sessions: &Sessions,
        session: u64,
        cached: Cached,
        by: u64,
        now: Instant,
    ) -> Span {
        self.requests += 1;
        let (Cached::Names(ino) | Cached::Permissions(ino) | Cached::Lease(ino)) = cached;
        let is_lease = cached == Cached::Lease(ino);
        let (number, cause) = match cached {
            Cached::Lease(_) if session == by => (FIRST_LEASE + self.requests, Cause::OwnChange),
            Cached::Lease(_) => (FIRST_LEASE + self.requests, Cause::Change),
            _ => (self.requests, Cause::Confirmation(self.requests)),
        };
        let request = v1::Invalidation {
            ino,
            recalls_read_lease: is_lease,
            confirm: if is_lease { 0 } else { number },
            attr: cached == Cached::Permissions(ino),
            ..Default::default()
        };
        sessions.send(session, Outgoing::Invalidation(request));
        let expires = sessions.get(session).and_then(|it| it.caches_expire());
        let expires = expires.unwrap_or(now);
        let debtor = self.debtors.entry(session).or_default();
        debtor.requests.insert(number, (cached, expires));
        debtor.unanswered.send_if_modified(|it| {
            it.insert(number);
            // Nobody waits for more recalls.
            false
        });
        let span = Span {
            session,
            cause,
            first: number,
            last: number,
            expires,
            unanswered: debtor.unanswered.clone(),
        };
        let (until, recall) = (None, None);
        let debts = self.owed.entry(cached).or_default();
        debts
            .entry(session)
            .or_insert(Debt { until, recall })
            .recall = Some(span.clone());
        span
    }

    /// The confirmations of `cached` by all sessions except `by` that may have a stale copy.
    /// Commands share a request that covers the last invalidation.
    pub(super) fn ask_to_confirm(
        &mut self,
        sessions: &Sessions,
        cached: Cached,
        by: u64,
        now: Instant,
    ) -> Vec<Span> {
        let (mut spans, mut unasked) = (Vec::new(), Vec::new());
        for (&session, debt) in self.owed.get(&cached).into_iter().flatten() {
            let may_use = sessions
                .get(session)
                .is_some_and(|it| it.may_use_caches(now));
            if session == by || !may_use || debt.until.is_some_and(|until| until <= now) {
                continue;
            }
            match &debt.recall {
                Some(span) if now < span.expires => spans.push(span.clone()),
                _ => unasked.push(session),
            }
        }
        for session in unasked {
            spans.push(self.recall(sessions, session, cached, by, now));
        }
        spans
    }

    pub(super) fn subjects(&self) -> impl Iterator<Item = Cached> {
        self.owed.keys().copied()
    }

    /// The recalls of the leases of `ino` that have not been returned.
    pub(super) fn leases(&self, ino: u64) -> impl Iterator<Item = &Span> {
        let debts = self.owed.get(&Cached::Lease(ino)).into_iter().flatten();
        debts.filter_map(|(_, debt)| debt.recall.as_ref())
    }

    /// The number of the request that `session` has to answer for `cached`.
    pub(super) fn request(&self, session: u64, cached: Cached) -> Option<u64> {
        Some(self.owed.get(&cached)?.get(&session)?.recall.as_ref()?.last)
    }

    /// The recalls of all leases.
    pub(super) fn all_leases(&self, now: Instant) -> Barrier {
        let mut barrier = Barrier::default();
        for (&session, debtor) in &self.debtors {
            let latest = debtor.requests.range(FIRST_LEASE..).next_back();
            let all = latest.map(|(&last, &(_, expires))| Span {
                session,
                cause: Cause::Change,
                first: FIRST_LEASE,
                last,
                expires,
                unanswered: debtor.unanswered.clone(),
            });
            barrier.add(&all, now);
        }
        barrier
    }

    /// Takes the answer to a request. It settles no invalidation that came after the request.
    pub(super) fn answered(&mut self, session: u64, number: u64) {
        let Some(debtor) = self.debtors.get_mut(&session) else {
            return;
        };
        let Some((cached, _)) = debtor.requests.remove(&number) else {
            return;
        };
        debtor.unanswered.send_if_modified(|it| it.remove(&number));
        if self.request(session, cached) == Some(number)
            && let Some(debts) = self.owed.get_mut(&cached)
        {
            debts.remove(&session);
            if debts.is_empty() {
                self.owed.remove(&cached);
            }
        }
    }

    /// The session has ended, or has resumed without leases. Returns the inodes that it had yet to
    /// return. Confirmations that were requested will not come, so their waiters wait for expiry.
    pub(super) fn forget(&mut self, session: u64) -> Vec<u64> {
        let mut freed = Vec::new();
        let requests = self.debtors.get(&session).map(|it| it.requests.clone());
        for (number, (cached, _)) in requests.unwrap_or_default() {
            if let Cached::Lease(ino) = cached {
                self.answered(session, number);
                freed.push(ino);
            } else if let Some(debts) = self.owed.get_mut(&cached) {
                debts.entry(session).and_modify(|debt| debt.recall = None);
            }
        }
        self.debtors.remove(&session);
        freed
    }

    /// Drops what has expired.
    pub(super) fn prune(&mut self, now: Instant) {
        self.owed.retain(|_, debts| {
            debts.retain(|_, debt| debt.until.is_none_or(|until| now < until));
            !debts.is_empty()
        });
        self.debtors.retain(|_, debtor| {
            while let Some((&number, &(_, expires))) = debtor.requests.first_key_value()
                && number < FIRST_LEASE
                && expires <= now
            {
                debtor.requests.remove(&number);
                debtor.unanswered.send_if_modified(|it| it.remove(&number));
            }
            !debtor.requests.is_empty()
        });
    }
}
