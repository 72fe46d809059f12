//! Decides who may take part in the [time slices](crate::slices) of a directory.

use std::time::Instant;

use heliofs_proto::v1::{self, FileKind, change::Op as Change, command::Op};
use meta_core::Touched;

use super::Soft;
use super::holding::ALONE_FOR;
use crate::interest::StreamId;
use crate::observer::AppliedItem;
use crate::slices::Next;

impl Soft {
    /// Queues a session for a time slice, unless it cannot have one.
    pub(crate) fn join_slices(&mut self, session: u64, ino: u64, now: Instant) -> bool {
        self.may_hold_slice(session, now) && self.slices.join(ino, session, self.seen.seq, now)
    }

    /// Whether the session is granted the directory once its turn has come.
    pub(crate) fn may_hold_slice(&self, session: u64, now: Instant) -> bool {
        self.grace.is_over(now) && self.grants(session, FileKind::Directory)
    }

    /// What a queued session does next. A client that merely uses the directory would pay for a
    /// recall with each request, so there are no slices while there is one.
    pub(crate) fn next_slice(&mut self, session: u64, ino: u64, now: Instant) -> Next {
        let is_outsider = |stream| !self.is_slice_member(ino, stream);
        // Gateways cache nothing, and a reader of a file is told nothing of its directory.
        let disturbed = self.slices.disturbed(ino);
        if disturbed.is_some_and(|at| now < at + ALONE_FOR)
            || self.interest.askers(ino, ALONE_FOR).any(is_outsider)
        {
            return Next::Deny;
        }
        let wanting = self.recalls.wanting(ino);
        self.slices.next(ino, session, wanting, now)
    }

    /// Notes the directories in which a command may have renamed an entry.
    pub(super) fn note_renames(&mut self, applied: &AppliedItem<'_>) {
        let command: &v1::Command = &applied.command;
        let is_rename = |it: &v1::Change| matches!(it.op, Some(Change::Rename(_)));
        let may_rename = match &command.op {
            Some(Op::Create(_) | Op::Link(_) | Op::Unlink(_)) => false,
            Some(Op::Batch(batch)) => batch.changes.iter().any(is_rename),
            _ => true,
        };
        for touched in applied.touched.iter().filter(|_| may_rename) {
            if let Touched::Entry { parent, .. } = touched {
                self.slices.renamed(parent.0, applied.position.seq);
            }
        }
    }

    fn is_slice_member(&self, ino: u64, stream: StreamId) -> bool {
        let session = self.streams.get(&stream);
        session.is_some_and(|(session, _)| self.slices.is_member(ino, *session))
    }
}
