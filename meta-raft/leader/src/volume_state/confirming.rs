//! A removal or a change of permissions is acknowledged only when other mounts go by it.
//!
//! A mount and its kernel cache both for no longer than the session's lease. The leader therefore
//! waits for a confirmation or for the end of that lease, whichever comes first. A lease that is
//! renewed meanwhile does not extend the wait, because the pong follows the invalidation.

use std::time::Instant;

use heliofs_proto::v1::{self, FsError, change::Op as Change, command::Op};

use super::VolumeState;
use crate::grants::{Barrier, Cached};

/// The names that a command may remove, or the permissions that it may change.
#[derive(Debug)]
pub(crate) enum Outdates {
    Nothing,
    Known(Vec<Cached>),
    /// The command names a path, so its directories are not known here.
    ByPath,
    /// Like `ByPath`, if the command replaces a file.
    IfReplacing,
}

impl Outdates {
    pub(crate) fn of(command: &v1::Command) -> Self {
        match &command.op {
            Some(Op::Unlink(op)) => Self::names_in(&[op.parent]),
            Some(Op::RemoveTree(op)) => Self::names_in(&[op.parent]),
            Some(Op::Rename(op)) if op.parent == op.new_parent => Self::names_in(&[op.parent]),
            Some(Op::Rename(op)) => Self::names_in(&[op.parent, op.new_parent]),
            Some(Op::Put(op)) if op.remove || op.from_parent != 0 => Self::ByPath,
            Some(Op::Put(_)) => Self::IfReplacing,
            Some(Op::SetAttr(op)) if op.mode.or(op.uid).or(op.gid).is_some() => {
                Self::Known(vec![Cached::Permissions(op.ino)])
            }
            Some(
                Op::SetXattr(v1::SetXattr { ino, name, .. })
                | Op::RemoveXattr(v1::RemoveXattr { ino, name, .. }),
            ) if name.starts_with(b"system.posix_acl_") => {
                Self::Known(vec![Cached::Permissions(*ino)])
            }
            Some(Op::Commit(commit)) => Self::of_commit(commit),
            Some(Op::Batch(batch)) => Self::of_batch(batch),
            _ => Self::Nothing,
        }
    }

    fn of_commit(commit: &v1::Commit) -> Self {
        let sets_permissions = |it: v1::BufferedAttributes| it.mode.or(it.uid).or(it.gid).is_some();
        let files = commit.files.iter();
        let changed = files.filter(|file| file.attributes.is_some_and(sets_permissions));
        let outdated: Vec<Cached> = changed.map(|file| Cached::Permissions(file.ino)).collect();
        if outdated.is_empty() {
            Self::Nothing
        } else {
            Self::Known(outdated)
        }
    }

    /// What deferred operations change has left the caches before the grant: see `VolumeState::cover`.
    fn of_batch(batch: &v1::Batch) -> Self {
        let mut directories = Vec::new();
        for change in batch.changes.iter().filter(|it| it.undeferred) {
            if let Some(Change::Rename(op)) = &change.op {
                directories.extend([op.parent, op.new_parent]);
            }
        }
        directories.dedup();
        if directories.is_empty() {
            Self::Nothing
        } else {
            Self::names_in(&directories)
        }
    }

    fn names_in(directories: &[u64]) -> Self {
        Self::Known(directories.iter().copied().map(Cached::Names).collect())
    }

    /// Narrows it to what the command has done.
    pub(crate) fn given(self, reply: &v1::Reply) -> Self {
        match self {
            _ if reply.error() != FsError::None || !reply.held.is_empty() => Self::Nothing,
            Self::IfReplacing if reply.replaced.is_none() => Self::Nothing,
            outdates => outdates,
        }
    }
}

impl VolumeState {
    /// See [`crate::grants::Grants::ask_to_confirm`].
    pub(crate) fn ask_to_confirm(
        &mut self,
        by: u64,
        outdated: Option<&[Cached]>,
        now: Instant,
    ) -> Barrier {
        let post = self.sessions.post(self.seen, now);
        self.grants.ask_to_confirm(by, outdated, post)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rename_in_a_batch_needs_confirmations_unless_it_was_deferred() {
        let outdates = |undeferred| {
            let rename = Change::Rename(v1::Rename {
                parent: 7,
                new_parent: 7,
                ..Default::default()
            });
            let changes =
                [Change::Commit(v1::FileCommit::default()), rename].map(|op| v1::Change {
                    op: Some(op),
                    undeferred,
                    ..Default::default()
                });
            let changes = changes.to_vec();
            Outdates::of(&v1::Command {
                op: Some(Op::Batch(v1::Batch { changes, id: 0 })),
                ..Default::default()
            })
        };
        assert!(matches!(outdates(true), Outdates::Known(it) if it == [Cached::Names(7)]));
        assert!(matches!(outdates(false), Outdates::Nothing));
    }
}
