//! Requests for locks: decided, deferred until that is safe, answered.

use std::time::Instant;

use heliofs_proto::v1::{self, FsError, LockKind};

use super::{Deferred, LOCK_WAITS_MAX, Soft};
use crate::locks::{Owner, Ticket, Verdict};
use crate::outbox::Outgoing;
use crate::reads;

impl Soft {
    /// Places, queues, defers or refuses a lock. `None`: the answer comes later.
    pub fn lock(&mut self, ticket: Ticket, lock: &v1::Lock, now: Instant) -> Option<v1::Response> {
        if self.may_decide(ticket.session, lock, false, now) {
            return self.decide_lock(ticket, lock);
        }
        self.defer(ticket, lock, false)
    }

    /// Which lock is in the way. `None`: the answer comes later.
    pub fn test(&mut self, ticket: Ticket, lock: &v1::Lock, now: Instant) -> Option<v1::Response> {
        if self.may_decide(ticket.session, lock, true, now) {
            return Some(self.test_lock(ticket, lock));
        }
        self.defer(ticket, lock, true)
    }

    /// Drops an owner's locks on an inode.
    pub fn release_locks(&mut self, session: u64, release: &v1::ReleaseLocks) {
        let holder = Owner {
            session,
            owner: release.owner,
        };
        let granted = self.locks.release_owner(release.ino, holder, release.flock);
        self.granted(granted);
    }

    /// Gives up a waiting lock request; it is answered with `INTERRUPTED`. Nothing happens when it does not wait.
    pub fn cancel(&mut self, ticket: Ticket) {
        let before = self.deferred.len();
        self.deferred.retain(|deferred| deferred.ticket != ticket);
        if self.deferred.len() < before || self.locks.cancel(ticket) {
            self.end_wait(ticket, lock_refusal(ticket, FsError::Interrupted));
        }
    }

    /// A request waits while an absent session may have a lock on its inode. One that may be granted
    /// also waits for its claim, which tells the next leader the same of this session.
    fn may_decide(&mut self, session: u64, lock: &v1::Lock, test: bool, now: Instant) -> bool {
        if !test && lock.kind == LockKind::Unlock as i32 {
            return true;
        }
        if !self.grace.is_over(now) && self.claims.is_in_doubt(lock.ino) {
            return false;
        }
        test || !self.has_claims()
            || !lock.wait && self.locks.test(session, lock).is_some()
            || self.claims.claim(session, lock.ino, now)
    }

    /// Goes on with the requests that waited for these claims.
    pub(crate) fn notes_committed(&mut self, notes: &[v1::SessionNote], now: Instant) {
        self.claims.committed(notes, now);
        self.decide_deferred(now);
    }

    fn defer(&mut self, ticket: Ticket, lock: &v1::Lock, test: bool) -> Option<v1::Response> {
        if self.too_many_waits(ticket.session) {
            return Some(lock_refusal(ticket, FsError::NoSpace));
        }
        self.waits(ticket.session, 1);
        self.deferred.push(Deferred {
            ticket,
            lock: *lock,
            test,
        });
        None
    }

    pub(super) fn decide_deferred(&mut self, now: Instant) {
        for Deferred { ticket, lock, test } in std::mem::take(&mut self.deferred) {
            if !self.may_decide(ticket.session, &lock, test, now) {
                self.deferred.push(Deferred { ticket, lock, test });
                continue;
            }
            // If it waits on, for a lock, it is counted anew.
            self.waits(ticket.session, -1);
            let response = match test {
                true => Some(self.test_lock(ticket, &lock)),
                false => self.decide_lock(ticket, &lock),
            };
            if let Some(response) = response {
                self.sessions
                    .send(ticket.session, Outgoing::Response(response));
            }
        }
    }

    fn decide_lock(&mut self, ticket: Ticket, lock: &v1::Lock) -> Option<v1::Response> {
        if lock.wait && self.too_many_waits(ticket.session) {
            return Some(lock_refusal(ticket, FsError::NoSpace));
        }
        let (verdict, granted) = self.locks.request(ticket, lock);
        self.granted(granted);
        match verdict {
            Verdict::Granted => Some(self.lock_answer(ticket, None)),
            Verdict::Waits => {
                self.waits(ticket.session, 1);
                None
            }
            Verdict::Conflict(_) => Some(lock_refusal(ticket, FsError::WouldBlock)),
            Verdict::Deadlock => Some(lock_refusal(ticket, FsError::Deadlock)),
            Verdict::Invalid => Some(lock_refusal(ticket, FsError::Invalid)),
            // Linux would say ENOLCK, which the wire does not have.
            Verdict::TooMany => Some(lock_refusal(ticket, FsError::NoSpace)),
        }
    }

    fn test_lock(&self, ticket: Ticket, lock: &v1::Lock) -> v1::Response {
        self.lock_answer(ticket, self.locks.test(ticket.session, lock))
    }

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
            position: (!self.mirror).then(|| self.seen.into()),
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
