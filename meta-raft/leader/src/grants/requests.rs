//! Every request that a session has yet to respond to, and who waits for it.
//!
//! A wait ends when its request leaves this table. A [barrier](super::barrier) also passes when
//! the client's caches have expired.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Range, RangeBounds, RangeInclusive};
use std::time::Instant;

use heliofs_proto::v1::{self, FlushScope, Grant};
use tokio::sync::{oneshot, watch};

use self::Request::{Confirm, Flush, FlushFile, Lease, Report, Return};
use super::Cached;
use crate::delegations::recalls::Returned;
use crate::outbox::Outgoing;
use crate::sessions::Sessions;

/// What a session is asked to do. The ranges below depend on the order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Request {
    /// Confirm the invalidations before the request with this number.
    Confirm(u64),
    /// Return the read lease that the request with this number names.
    Lease(u64),
    /// Return the delegation with this inode and grant number.
    Return(u64, u64),
    /// Report the attributes of the file under such a delegation.
    Report(u64, u64),
    /// Flush this inode, for the request with this number.
    FlushFile(u64, u64, FlushScope),
    /// Flush all that it has acknowledged.
    Flush,
}

pub(super) const LEASES: RangeInclusive<Request> = Lease(0)..=Lease(u64::MAX);
const RETURNS: RangeInclusive<Request> = Return(0, 0)..=Return(u64::MAX, u64::MAX);
const DELEGATIONS: RangeInclusive<Request> = Return(0, 0)..=Report(u64::MAX, u64::MAX);
const FILE_FLUSHES: Range<Request> = FlushFile(0, 0, FlushScope::All)..Flush;

#[derive(Default, Debug)]
pub(super) struct Pending {
    /// What the response to a report or a flush has to repeat.
    number: u64,
    /// What a confirmation or a lease is about, and when that expires.
    pub cached: Option<(Cached, Instant)>,
    waiters: Vec<oneshot::Sender<()>>,
}

/// The requests of one session. Barriers watch them without the volume's mutex.
pub(super) type Unanswered = watch::Sender<BTreeMap<Request, Pending>>;

/// The requests of one volume, by session.
#[derive(Default)]
pub(crate) struct Requests(pub(super) HashMap<u64, Unanswered>);

impl Requests {
    /// Records a request, unless it is pending.
    pub(super) fn enter(
        &mut self,
        session: u64,
        request: Request,
        edit: impl FnOnce(&mut Pending),
    ) -> &Unanswered {
        let unanswered = self.0.entry(session).or_default();
        unanswered.send_if_modified(|it| {
            edit(it.entry(request).or_default());
            // Nobody waits for more requests.
            false
        });
        unanswered
    }

    /// Waits for a response. The session is asked once for each `number`, however many wait.
    pub(crate) fn ask(
        &mut self,
        sessions: &Sessions,
        session: u64,
        request: Request,
        number: u64,
    ) -> Returned {
        if self.number(session, request) != Some(number) {
            send(sessions, session, request, number);
        }
        let (waiter, returned) = oneshot::channel();
        self.enter(session, request, |pending| {
            pending.number = number;
            pending.waiters.retain(|waiter| !waiter.is_closed());
            pending.waiters.push(waiter);
        });
        returned
    }

    /// Repeats the requests about delegations on a session's new stream.
    pub(crate) fn repeat(&self, sessions: &Sessions, session: u64) {
        self.send_again(sessions, session, DELEGATIONS);
    }

    /// Like [`Self::repeat`], for the requests to flush a file.
    pub(crate) fn repeat_file_flushes(&self, sessions: &Sessions, session: u64) {
        self.send_again(sessions, session, FILE_FLUSHES);
    }

    fn send_again(&self, sessions: &Sessions, session: u64, range: impl RangeBounds<Request>) {
        if let Some(unanswered) = self.0.get(&session) {
            for (request, pending) in unanswered.borrow().range(range) {
                send(sessions, session, *request, pending.number);
            }
        }
    }

    /// The number of a request, if it is pending.
    pub(crate) fn number(&self, session: u64, request: Request) -> Option<u64> {
        Some(self.0.get(&session)?.borrow().get(&request)?.number)
    }

    pub(crate) fn owes_delegation(&self, session: u64) -> bool {
        let unanswered = self.0.get(&session);
        unanswered.is_some_and(|it| it.borrow().range(RETURNS).next().is_some())
    }

    /// Whether somebody waits for a delegation of this session, or for its flush of a file.
    pub(crate) fn is_waited_for(&self, session: u64) -> bool {
        self.0.get(&session).is_some_and(|unanswered| {
            let all = unanswered.borrow();
            let awaited = all.range(DELEGATIONS).chain(all.range(FILE_FLUSHES));
            let mut waiters = awaited.flat_map(|(_, it)| &it.waiters);
            waiters.any(|waiter| !waiter.is_closed())
        })
    }

    /// Ends a request and the waits for it. Returns whether it was pending.
    pub(crate) fn end(&mut self, session: u64, request: Request) -> bool {
        let unanswered = self.0.get(&session);
        unanswered.is_some_and(|all| all.send_if_modified(|it| it.remove(&request).is_some()))
    }

    /// The session has no delegations any more.
    pub(crate) fn end_delegations(&mut self, session: u64) {
        if let Some(unanswered) = self.0.get(&session) {
            unanswered.send_modify(|all| all.retain(|it, _| !DELEGATIONS.contains(it)));
        }
    }

    /// Nobody waits any more until the session has flushed a file.
    pub(crate) fn end_file_flushes(&mut self, session: u64) {
        if let Some(unanswered) = self.0.get(&session) {
            unanswered.send_modify(|all| all.retain(|it, _| !FILE_FLUSHES.contains(it)));
        }
    }

    /// Forgets the requests about a session's caches. Barriers keep them until they expire.
    pub(super) fn abandon_caches(&mut self, session: u64) {
        if let Some(unanswered) = self.0.get_mut(&session) {
            let abandoned = std::mem::take(unanswered);
            abandoned.send_modify(|it| *unanswered = Unanswered::new(it.split_off(&Return(0, 0))));
        }
    }

    /// Drops the confirmations that have expired.
    pub(super) fn prune(&mut self, now: Instant) {
        self.0.retain(|_, unanswered| {
            unanswered.send_if_modified(|all| {
                let expired = all.extract_if(..Lease(0), |_, it| {
                    it.cached.is_some_and(|(_, at)| at <= now)
                });
                expired.count() > 0
            });
            !unanswered.borrow().is_empty()
        });
    }
}

impl From<Grant> for Request {
    fn from(hold: Grant) -> Self {
        Return(hold.ino, hold.number)
    }
}

/// Sends a request without recording it. Nothing happens when the session is away.
pub(crate) fn send(sessions: &Sessions, session: u64, request: Request, number: u64) {
    let Some(outbox) = sessions.outbox(session) else {
        return;
    };
    match request {
        Return(ino, grant) => outbox.send(Outgoing::Recall(v1::WriteLease { ino, grant })),
        Report(ino, grant) => outbox.query(v1::AttrQuery { ino, grant, number }),
        FlushFile(ino, number, scope) => outbox.request_flush(v1::FlushRequest {
            ino,
            number,
            scope: scope.into(),
        }),
        Flush => outbox.send(Outgoing::Store(number)),
        // These travel as the invalidations of their debts.
        Confirm(_) | Lease(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resumption_and_a_revocation_end_only_their_own_requests() {
        let all = [Confirm(1), Lease(2), Return(0, 0), Report(7, 3), Flush];
        let left = |end: fn(&mut Requests, u64)| {
            let mut requests = Requests::default();
            let _waits = all.map(|it| requests.ask(&Sessions::default(), 1, it, 0));
            let watched = requests.0[&1].clone();
            end(&mut requests, 1);
            assert!(watched.borrow().contains_key(&Confirm(1)));
            all.map(|it| requests.number(1, it).is_some())
        };
        assert_eq!(
            left(Requests::abandon_caches),
            [false, false, true, true, true]
        );
        assert_eq!(
            left(Requests::end_delegations),
            [true, true, false, false, true]
        );
    }
}
