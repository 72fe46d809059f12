//! Grants that the leader has taken back, and that their clients may still be using.
//!
//! Every invalidation and every recall of a lease leaves through here. What a change has to wait
//! for is therefore found by inode, without a look at any other session.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use heliofs_proto::v1;

use super::barrier::{Barrier, Cause, Span};
use super::requests::{LEASES, Request, Requests};
use crate::outbox::Outgoing;
use crate::sessions::Sessions;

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

/// See the module.
#[derive(Default)]
pub(crate) struct Debts {
    /// By subject and session.
    owed: HashMap<Cached, BTreeMap<u64, Debt>>,
    pub(crate) requests: Requests,
    last_number: u64,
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
        self.last_number += 1;
        let number = self.last_number;
        let (Cached::Names(ino) | Cached::Permissions(ino) | Cached::Lease(ino)) = cached;
        let is_lease = cached == Cached::Lease(ino);
        let (request, cause) = match cached {
            Cached::Lease(_) if session == by => (Request::Lease(number), Cause::OwnChange),
            Cached::Lease(_) => (Request::Lease(number), Cause::Change),
            _ => (Request::Confirm(number), Cause::Confirmation(number)),
        };
        let message = v1::Invalidation {
            ino,
            recalls_read_lease: is_lease,
            confirm: if is_lease { 0 } else { number },
            attr: cached == Cached::Permissions(ino),
            ..Default::default()
        };
        sessions.send(session, Outgoing::Invalidation(message));
        let expires = sessions.get(session).and_then(|it| it.caches_expire());
        let expires = expires.unwrap_or(now);
        let about = Some((cached, expires));
        let unanswered = self
            .requests
            .enter(session, request, |it| it.cached = about);
        let span = Span {
            session,
            cause,
            first: request,
            last: request,
            expires,
            unanswered: unanswered.clone(),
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

    /// The request that `session` has to answer for `cached`.
    pub(super) fn request(&self, session: u64, cached: Cached) -> Option<Request> {
        Some(self.owed.get(&cached)?.get(&session)?.recall.as_ref()?.last)
    }

    /// The recalls of all leases.
    pub(super) fn all_leases(&self, now: Instant) -> Barrier {
        let mut barrier = Barrier::default();
        for (&session, unanswered) in &self.requests.0 {
            let latest = unanswered
                .borrow()
                .range(LEASES)
                .next_back()
                .and_then(|(last, it)| Some((*last, it.cached?.1)));
            let all = latest.map(|(last, expires)| Span {
                session,
                cause: Cause::Change,
                first: Request::Lease(0),
                last,
                expires,
                unanswered: unanswered.clone(),
            });
            barrier.add(&all, now);
        }
        barrier
    }

    /// Takes the answer to a request. It settles no invalidation that came after the request.
    pub(super) fn answered(&mut self, session: u64, request: Request) {
        let unanswered = self.requests.0.get(&session);
        let about = unanswered.and_then(|it| it.borrow().get(&request)?.cached);
        self.requests.end(session, request);
        if let Some((cached, _)) = about
            && self.request(session, cached) == Some(request)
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
        let requests = self.requests.0.get(&session).map(|all| {
            let all = all.borrow();
            Vec::from_iter(all.iter().filter_map(|(key, it)| Some((*key, it.cached?))))
        });
        for (request, (cached, _)) in requests.unwrap_or_default() {
            if let Cached::Lease(ino) = cached {
                self.answered(session, request);
                freed.push(ino);
            } else if let Some(debts) = self.owed.get_mut(&cached) {
                debts.entry(session).and_modify(|debt| debt.recall = None);
            }
        }
        self.requests.abandon_caches(session);
        freed
    }

    /// Drops what has expired.
    pub(super) fn prune(&mut self, now: Instant) {
        self.owed.retain(|_, debts| {
            debts.retain(|_, debt| debt.until.is_none_or(|until| now < until));
            !debts.is_empty()
        });
        self.requests.prune(now);
    }
}
