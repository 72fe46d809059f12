//! Grants and recalls [read leases](crate::grants) as reads are answered and commands applied.

use std::time::Instant;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FileKind, FsError, command::Op, response::Body};

use super::{Soft, Wake};
use crate::grants::{Barrier, NOBODY};
use crate::interest::{Effects, Told, What};
use crate::observer::AppliedItem;
use crate::stream::mutation::named;

impl Soft {
    /// Whether the next leader would wait for the session's lease. That of a mirror does not.
    pub(crate) fn honors_lease(&self, session: u64) -> bool {
        let known = self.sessions.get(session);
        !self.mirror && known.is_some_and(|it| it.name_lifetime.is_some())
    }

    pub(crate) fn session_count(&self) -> usize {
        self.sessions.iter().len()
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
            file.kind() == FileKind::File && file.nlink > 0 && self.relocated <= position
        };
        let expires = self.sessions.get(session);
        let is_granted = expires.is_some_and(|it| it.name_lifetime.is_some())
            && file.is_none_or(is_eligible)
            && self.grants.may_lease(session, ino, now)
            && !self.may_have_changed(position, is_concerned);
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

    fn may_have_changed(&self, since: Position, is_concerned: impl Fn(u64) -> bool) -> bool {
        let later = self.recent.iter().rev();
        let mut later = later.take_while(|it| it.seq > since.seq);
        self.has_forgotten(since) || later.any(|it| it.effects.inos().any(&is_concerned))
    }

    /// Recalls the leases of an inode that has not changed, so nobody waits.
    pub(super) fn recall_read_leases(&mut self, ino: u64, now: Instant) {
        self.grants.recall(ino, self.sessions.post(self.seen, now));
    }

    /// If the command continues a run of removals that wait for distant readers, recalls the leases
    /// of the next files too. Returns those readers. They must also drop all names of the
    /// directory, or each further removal would still wait for them to confirm its name.
    pub(super) fn recall_ahead(&mut self, applied: &AppliedItem<'_>, now: Instant) -> Vec<u64> {
        let (Some(Op::Unlink(_)), Some(file)) = (&applied.command.op, &applied.reply.attr) else {
            return Vec::new();
        };
        let by = applied.command.session;
        let readers = self.grants.readers(file.ino, by);
        if readers.is_empty() {
            return readers;
        }
        let siblings = self.grants.removals.removed(by, file.ino, now);
        if siblings.is_empty() {
            return Vec::new();
        }
        for ino in siblings {
            self.recall_read_leases(ino, now);
        }
        readers
    }

    /// Recalls the leases that a command has outdated, and delays its reply until they are over.
    pub(super) fn outdate_read_leases(
        &mut self,
        applied: &AppliedItem<'_>,
        effects: &Effects,
        now: Instant,
    ) {
        let command: &v1::Command = &applied.command;
        let mut by = command.session;
        match &command.op {
            Some(Op::Hold(hold)) => by = hold.session,
            Some(Op::Relocate(relocate)) if !relocate.moves.is_empty() => {
                // The old extents stay readable for a while, but a lease can last for ever.
                self.relocated = applied.position;
                for moved in &relocate.moves {
                    self.recall_read_leases(moved.ino, now);
                }
            }
            _ => {}
        }
        // Even a rejection shows what the command has found.
        let earlier = match (&command.op, applied.reply.error()) {
            _ if !self.grants.is_blocking() => Barrier::default(),
            // These have looked at inodes that they neither name nor touch.
            (Some(Op::Put(_)), _) if applied.touched.is_empty() => self.grants.before_all(now),
            (_, FsError::NotEmpty) => self.grants.before_all(now),
            _ => {
                let found = applied.reply.attr.map(|attr| attr.ino);
                let inos = named(command).into_iter().chain(found);
                self.grants.before_showing(NOBODY, inos, now)
            }
        };
        let post = self.sessions.post(self.seen, now);
        let barrier = self.grants.change(effects.inos(), by, earlier, post);
        if !self.mirror {
            self.grants.delay_reply(applied.position.seq, barrier);
        }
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
