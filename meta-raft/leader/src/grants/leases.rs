//! Grants read leases with responses, and takes them back.

use std::time::Instant;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FileKind, response::Body};

use super::{Cached, Grants, Post};
use crate::interest::{Told, What};
use crate::opens::Opens;

/// The directory that a command has created, and the position at which it was empty.
pub(crate) fn new_directory(reply: &v1::Reply) -> Option<(u64, Position)> {
    let attr = (reply.attr).filter(|it| reply.created && it.kind() == FileKind::Directory)?;
    Some((attr.ino, reply.position?.into()))
}

/// The file that a response would lease. Other responses lease the names of a directory.
pub(crate) fn leased_file(response: &v1::Response) -> Option<v1::Attr> {
    match &response.body {
        Some(Body::Opened(opened)) => opened.attr,
        Some(Body::Extents(page)) => page.attr,
        _ => None,
    }
}

impl Grants {
    /// Leases `ino` as it was at `position`, unless that may be outdated.
    pub(crate) fn lease(
        &mut self,
        session: u64,
        (ino, position): (u64, Position),
        file: Option<v1::Attr>,
        opens: &Opens,
        post: Post<'_>,
    ) -> bool {
        // The delegation of a directory covers its files.
        let is_concerned = |other| other == ino || file.is_some_and(|it| it.parent == other);
        let is_eligible = |file: v1::Attr| {
            file.kind() == FileKind::File && file.nlink > 0 && self.history.relocated <= position
        };
        let is_granted = (post.sessions.get(session)).is_some_and(|it| it.name_lifetime.is_some())
            && file.is_none_or(is_eligible)
            && self.may_lease(session, ino, post.now)
            && !self
                .history
                .may_have_changed(position, post.at, is_concerned);
        if is_granted {
            let what = What::LEASE;
            self.grant(session, Told { ino, what }, opens, post);
        }
        is_granted
    }

    /// Whether the session has the lease of an inode that has not changed from `position` to `seen`.
    pub(crate) fn is_leased_since(
        &self,
        session: u64,
        (ino, position): (u64, Position),
        seen: Position,
    ) -> bool {
        self.interest.table.get(session, ino).has(What::LEASE)
            && !self
                .history
                .may_have_changed(position, seen, |it| it == ino)
    }

    pub(crate) fn give_back(&mut self, session: u64, ino: u64) {
        if let Some(request) = self.debts.request(session, Cached::Lease(ino)) {
            self.debts.answered(session, request);
        }
        if !self.is_recalled(ino) {
            self.removals.returned(ino, Instant::now());
        }
    }
}
