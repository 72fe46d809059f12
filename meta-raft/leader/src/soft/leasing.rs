//! Grants [read leases](crate::grants) as reads are answered, and takes them back.

use std::time::Instant;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FileKind, response::Body};

use super::{Soft, Wake};
use crate::interest::{Told, What};

/// The directory that a command has created, and the position at which it was empty.
pub(super) fn new_directory(reply: &v1::Reply) -> Option<(u64, Position)> {
    let attr = (reply.attr).filter(|it| reply.created && it.kind() == FileKind::Directory)?;
    Some((attr.ino, reply.position?.into()))
}

impl Soft {
    /// Whether the session has the lease of an inode that has not changed since `position`.
    pub(super) fn is_leased_since(&self, session: u64, (ino, position): (u64, Position)) -> bool {
        let granted = self.grants.interest.table.get(session, ino);
        granted.has(What::LEASE)
            && !(self.history).may_have_changed(position, self.seen, |it| it == ino)
    }

    /// Whether the next leader would wait for the session's lease. That of a mirror does not.
    pub(crate) fn honors_lease(&self, session: u64) -> bool {
        let known = self.sessions.get(session);
        !self.mirror && known.is_some_and(|it| it.name_lifetime.is_some())
    }

    /// Leases `ino` with a response that was read at `position`, unless that may be outdated.
    pub(super) fn grant_read_lease(
        &mut self,
        session: u64,
        (ino, position): (u64, Position),
        response: &v1::Response,
    ) -> bool {
        let file = match &response.body {
            Some(Body::Opened(opened)) => opened.attr,
            Some(Body::Extents(page)) => page.attr,
            _ => None,
        };
        // The delegation of a directory covers its files.
        let is_concerned = |other| other == ino || file.is_some_and(|it| it.parent == other);
        let now = Instant::now();
        let is_eligible = |file: v1::Attr| {
            file.kind() == FileKind::File && file.nlink > 0 && self.history.relocated <= position
        };
        let expires = self.sessions.get(session);
        let is_granted = expires.is_some_and(|it| it.name_lifetime.is_some())
            && file.is_none_or(is_eligible)
            && self.grants.may_lease(session, ino, now)
            && self.writers.others(session, ino).next().is_none()
            && !self
                .history
                .may_have_changed(position, self.seen, is_concerned);
        if is_granted {
            let (what, post) = (What::LEASE, self.sessions.post(self.seen, now));
            self.grants
                .grant(session, Told { ino, what }, &self.opens, post);
            if let Some(file) = file.filter(|_| !self.mirror) {
                self.grants.removals.leased(file.parent, ino, now);
            }
        }
        is_granted
    }

    /// The session has returned a recalled lease. If it has the file open, it has said so before.
    pub(crate) fn return_read_lease(&mut self, session: u64, ino: u64) -> Wake {
        self.grants.give_back(session, ino);
        if !self.grants.is_recalled(ino) {
            self.grants.removals.returned(ino, Instant::now());
        }
        self.freed(&[ino])
    }
}
