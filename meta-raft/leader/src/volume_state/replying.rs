//! Sends the reply to a command, with the grants that save its client further requests.

use std::time::Instant;

use heliofs_proto::v1::{self, FileKind, FsError, command::Op};

use super::{Makes, VolumeState};
use crate::grants::leases::new_directory;
use crate::outbox::{Outbox, Outgoing};
use crate::reads;

/// What a client has asked for beside a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Wants {
    #[default]
    Nothing,
    /// An open of the file that loses its last name. It is pinned under `sequence` until then.
    Orphan { sequence: u64, is_replaced: bool },
    /// The read lease of the committed file. The client knows its extents if it has this size.
    WrittenFile { size: u64 },
}

impl Wants {
    /// The flags are those of the command's `ClientFrame`.
    pub(crate) fn of(command: &v1::Command, wants_read_lease: bool, keeps_removed: bool) -> Self {
        match &command.op {
            Some(op @ (Op::Unlink(_) | Op::Rename(_))) if keeps_removed => Self::Orphan {
                sequence: command.sequence,
                is_replaced: matches!(op, Op::Rename(_)),
            },
            Some(op) if wants_read_lease && let Some(file) = op.written_from_start() => {
                Self::WrittenFile {
                    size: file.size_min,
                }
            }
            _ => Self::Nothing,
        }
    }
}

impl VolumeState {
    /// Sends a command's reply on its stream: the files that it `makes` count as open from here on.
    pub fn answer(&mut self, request: (u64, u64), outbox: &Outbox, makes: Makes, reply: v1::Reply) {
        self.reply(request, outbox, (makes, Wants::Nothing), reply);
    }

    /// Like [`Self::answer`], and grants what the client `wants` if it can.
    pub(crate) fn reply(
        &mut self,
        (session, id): (u64, u64),
        outbox: &Outbox,
        (makes, wants): (Makes, Wants),
        reply: v1::Reply,
    ) {
        let made = makes.made(&reply);
        for &ino in &made {
            self.begin_writing(session, ino, Instant::now());
        }
        let mut registration = self.opens.made(session, made);
        let mut read_lease = new_directory(&reply)
            .is_some_and(|it| self.grants.is_leased_since(session, it, self.seen));
        match wants {
            Wants::Nothing => {}
            Wants::Orphan {
                sequence,
                is_replaced,
            } => {
                let removed = if is_replaced {
                    reply.replaced
                } else {
                    reply.attr
                };
                let orphan = removed.filter(|it| reply.orphaned && it.kind() == FileKind::File);
                registration =
                    orphan.map_or(0, |it| self.opens.open_pinned(session, sequence, it.ino));
            }
            Wants::WrittenFile { size } => read_lease = self.lease_written(session, size, &reply),
        }
        outbox.send(Outgoing::Response(v1::Response {
            id,
            registration,
            read_lease,
            ..reads::carrying(v1::response::Body::Reply(reply))
        }));
    }

    fn lease_written(&mut self, session: u64, size: u64, reply: &v1::Reply) -> bool {
        let written = reply.files.first().filter(|it| it.error() == FsError::None);
        let file = written
            .and_then(|it| it.attr)
            .filter(|it| it.size == size && !it.held);
        let Some((file, at)) = file.zip(reply.position).filter(|_| !self.mirror) else {
            return false;
        };
        self.lease_unless_written(session, (file.ino, at.into()), Some(file))
    }
}
