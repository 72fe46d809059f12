//! Requests for locks: decided, deferred until that is safe, answered.

use std::time::Instant;

use heliofs_proto::v1::{self, FsError, LockKind};

use super::{Sessions, VolumeState};
use crate::claims::Claims;
use crate::grace::Grace;
use crate::locks::{LockTable, Owner, Ticket, Verdict};
use crate::outbox::Outgoing;
use crate::reads;

/// Lock requests of one session that wait; above it, they are refused.
const LOCK_WAITS_MAX: usize = 4096;

/// A lock request that waits for its claim, or for sessions that may have the lock.
struct Deferred {
    ticket: Ticket,
    lock: v1::Lock,
    test: bool,
}

/// The locks of one volume, and the requests that cannot be decided yet.
#[derive(Default)]
pub(super) struct Locks {
    pub table: LockTable,
    deferred: Vec<Deferred>,
}

/// What a decision depends on, and where its response goes.
pub(super) struct Context<'a> {
    sessions: &'a mut Sessions,
    claims: &'a mut Claims,
    has_claims: bool,
    grace: &'a Grace,
    position: Option<v1::Position>,
}

impl VolumeState {
    pub(super) fn locking(&mut self) -> (&mut Locks, Context<'_>) {
        let cx = Context {
            has_claims: self.has_claims(),
            position: (!self.mirror).then(|| self.seen.into()),
            sessions: &mut self.sessions,
            claims: &mut self.claims,
            grace: &self.grace,
        };
        (&mut self.locks, cx)
    }

    /// Places, queues, defers or refuses a lock. `None`: the answer comes later.
    pub fn lock(&mut self, ticket: Ticket, lock: &v1::Lock, now: Instant) -> Option<v1::Response> {
        let (locks, mut cx) = self.locking();
        if locks.may_decide(&mut cx, ticket.session, lock, false, now) {
            return locks.decide_lock(&mut cx, ticket, lock);
        }
        locks.defer(&mut cx, ticket, lock, false)
    }

    /// Which lock is in the way. `None`: the answer comes later.
    pub fn test(&mut self, ticket: Ticket, lock: &v1::Lock, now: Instant) -> Option<v1::Response> {
        let (locks, mut cx) = self.locking();
        if locks.may_decide(&mut cx, ticket.session, lock, true, now) {
            return Some(cx.lock_answer(ticket, locks.table.test(ticket.session, lock)));
        }
        locks.defer(&mut cx, ticket, lock, true)
    }

    /// Drops an owner's locks on an inode.
    pub fn release_locks(&mut self, session: u64, release: &v1::ReleaseLocks) {
        let holder = Owner {
            session,
            owner: release.owner,
        };
        let (locks, mut cx) = self.locking();
        cx.granted(
            locks
                .table
                .release_owner(release.ino, holder, release.flock),
        );
    }

    /// Gives up a waiting lock request; it is answered with `INTERRUPTED`. Nothing happens when it does not wait.
    pub fn cancel(&mut self, ticket: Ticket) {
        let (locks, mut cx) = self.locking();
        let before = locks.deferred.len();
        locks.deferred.retain(|deferred| deferred.ticket != ticket);
        if locks.deferred.len() < before || locks.table.cancel(ticket) {
            cx.end_wait(ticket, lock_refusal(ticket, FsError::Interrupted));
        }
    }

    /// Goes on with the requests that waited for these claims.
    pub(crate) fn notes_committed(&mut self, notes: &[v1::SessionNote], now: Instant) {
        self.claims.committed(notes, now);
        let (locks, mut cx) = self.locking();
        locks.decide_deferred(&mut cx, now);
    }
}

impl Locks {
    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(super) fn forget_deferred(&mut self, session: u64) {
        self.deferred.retain(|it| it.ticket.session != session);
    }

    /// A request waits while an absent session may have a lock on its inode. One that may be granted
    /// also waits for its claim, which tells the next leader the same of this session.
    fn may_decide(
        &self,
        cx: &mut Context<'_>,
        session: u64,
        lock: &v1::Lock,
        test: bool,
        now: Instant,
    ) -> bool {
        if !test && lock.kind == LockKind::Unlock as i32 {
            return true;
        }
        if !cx.grace.is_over(now) && cx.claims.is_in_doubt(lock.ino) {
            return false;
        }
        test || !cx.has_claims
            || !lock.wait && self.table.test(session, lock).is_some()
            || cx.claims.claim(session, lock.ino, now)
    }

    fn defer(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        lock: &v1::Lock,
        test: bool,
    ) -> Option<v1::Response> {
        if cx.too_many_waits(ticket.session) {
            return Some(lock_refusal(ticket, FsError::NoSpace));
        }
        cx.waits(ticket.session, 1);
        self.deferred.push(Deferred {
            ticket,
            lock: *lock,
            test,
        });
        None
    }

    pub(super) fn decide_deferred(&mut self, cx: &mut Context<'_>, now: Instant) {
        for Deferred { ticket, lock, test } in std::mem::take(&mut self.deferred) {
            if !self.may_decide(cx, ticket.session, &lock, test, now) {
                self.deferred.push(Deferred { ticket, lock, test });
                continue;
            }
            // If it waits on, for a lock, it is counted anew.
            cx.waits(ticket.session, -1);
            let response = match test {
                true => Some(cx.lock_answer(ticket, self.table.test(ticket.session, &lock))),
                false => self.decide_lock(cx, ticket, &lock),
            };
            if let Some(response) = response {
                cx.sessions
                    .send(ticket.session, Outgoing::Response(response));
            }
        }
    }

    fn decide_lock(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        lock: &v1::Lock,
    ) -> Option<v1::Response> {
        if lock.wait && cx.too_many_waits(ticket.session) {
            return Some(lock_refusal(ticket, FsError::NoSpace));
        }
        let (verdict, granted) = self.table.request(ticket, lock);
        cx.granted(granted);
        match verdict {
            Verdict::Granted => Some(cx.lock_answer(ticket, None)),
            Verdict::Waits => {
                cx.waits(ticket.session, 1);
                None
            }
            Verdict::Conflict(_) => Some(lock_refusal(ticket, FsError::WouldBlock)),
            Verdict::Deadlock => Some(lock_refusal(ticket, FsError::Deadlock)),
            Verdict::Invalid => Some(lock_refusal(ticket, FsError::Invalid)),
            // Linux would say ENOLCK, which the wire does not have.
            Verdict::TooMany => Some(lock_refusal(ticket, FsError::NoSpace)),
        }
    }
}

impl Context<'_> {
    fn too_many_waits(&self, session: u64) -> bool {
        self.sessions
            .get(session)
            .is_some_and(|known| known.lock_waits >= LOCK_WAITS_MAX)
    }

    fn waits(&mut self, session: u64, change: isize) {
        if let Some(known) = self.sessions.get_mut(session) {
            known.lock_waits = known.lock_waits.saturating_add_signed(change);
        }
    }

    /// Answers a request that has waited.
    fn end_wait(&mut self, ticket: Ticket, response: v1::Response) {
        self.waits(ticket.session, -1);
        self.sessions
            .send(ticket.session, Outgoing::Response(response));
    }

    pub(super) fn granted(&mut self, tickets: Vec<Ticket>) {
        for ticket in tickets {
            self.end_wait(ticket, self.lock_answer(ticket, None));
        }
    }

    /// With a position: what is written under the lock builds on all that was written under those before.
    fn lock_answer(&self, ticket: Ticket, conflict: Option<v1::Lock>) -> v1::Response {
        v1::Response {
            id: ticket.request,
            position: self.position,
            ..reads::carrying(v1::response::Body::Lock(v1::LockReply { conflict }))
        }
    }
}

fn lock_refusal(ticket: Ticket, error: FsError) -> v1::Response {
    v1::Response {
        id: ticket.request,
        ..reads::refusal(error)
    }
}
