//! Decides which queued operations are lost together with a rejected one. Pure.
//!
//! Each deferred operation states what its names stood for, so the cluster itself rejects one that
//! would hit the wrong inode. The mount cancels only those that cannot succeed or must not:
//!
//! - operations on an inode that was never created, or in such a directory;
//! - a rename or link that would publish something incomplete: an inode that has lost an operation
//!   or its commit, or a directory below which a name is missing;
//! - the removal of a file that may be the source of a lost copy or link.

use std::collections::HashSet;

use heliofs_proto::v1::{self, AttrFlag, FileKind, change::Op};

use super::Queue;
use super::Queued;
use crate::errno::Errno;
use crate::recovery::cause::Cause;
use crate::recovery::ledger::{Flag, Ledger, Loss};

/// What the cluster has rejected.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rejected {
    /// Every deferred operation.
    All,
    /// The operation with this number.
    One(u64),
    /// A `mkdir` whose name another mount has given to the directory `winner`.
    Mkdir { number: u64, winner: v1::Attr },
}

/// Removes the lost operations from the queue, records them and returns them. `parent_of` gives the
/// parent of a directory as far as it is known. An operation whose caller gets the error is
/// removed too, but it is not a loss.
pub(crate) fn reject(
    queue: &mut Queue,
    ledger: &Ledger,
    (rejected, errno): (Rejected, Errno),
    parent_of: impl Fn(u64) -> Option<u64>,
) -> Vec<Queued> {
    let (first, merged) = match rejected {
        Rejected::All => (None, None),
        Rejected::One(number) => (Some(number), None),
        Rejected::Mkdir { number, winner } => {
            let loser = mergeable(queue, number, &winner);
            (Some(number), loser.map(|loser| (loser, winner.ino)))
        }
    };
    let unacknowledged = queue.unacknowledged();
    if let Some(number) = first {
        queue.resolve(number, Err(errno));
    }
    let loss = Loss::of_operation(Cause::RejectedOperation, errno);
    let mut incomplete = HashSet::new();
    let unknown_trees = queue.forgotten_trees();
    let mut lost = queue.revise(|queued| {
        if let Some((loser, winner)) = merged {
            reparent(queued, loser, winner);
        }
        let ino = queued.inos[0];
        let depends = match &queued.change.op {
            _ if queued
                .all_inos()
                .any(|ino| ledger.has(ino, Flag::Uncreated)) =>
            {
                true
            }
            Some(Op::Rename(_) | Op::Link(_)) => incomplete.contains(&ino),
            Some(Op::Unlink(_)) => ledger.report_source(ino),
            _ => false,
        };
        if !depends && first.is_some_and(|first| first != queued.number) {
            return true;
        }
        if unacknowledged.contains(&queued.number) {
            return false;
        }
        incomplete.insert(ino);
        for ino in queued.all_inos() {
            ledger.record(ino, loss);
        }
        let Some((parent, name)) = queued.new_name() else {
            return false;
        };
        if let Some(Op::Create(create)) = &queued.change.op {
            ledger.not_created(ino, (parent, name));
            if create.kind() == FileKind::File {
                ledger.copy_lost(parent);
            }
        } else if ledger.has(ino, Flag::Uncreated) {
            ledger.not_created(ino, (parent, name));
        } else {
            if let Some(Op::Link(_)) = &queued.change.op {
                // Its first name is the only one after all, and programs remove that next.
                ledger.opened(ino);
            }
            ledger.copy_lost(parent);
        }
        if merged.is_none_or(|(loser, _)| loser != ino) {
            ledger.record(parent, loss.with(&[Flag::RenameTree]));
            incomplete.extend(std::iter::successors(Some(parent), |it| parent_of(*it)));
            incomplete.extend(unknown_trees.iter().copied());
        }
        false
    });
    lost.retain(|queued| !unacknowledged.contains(&queued.number));
    lost
}

/// Returns the directory of a rejected `mkdir` if its entries may go into `winner`, as they would
/// have after `mkdir -p`.
///
/// The kernel has checked permissions against the directory that lost, so the winner must grant the
/// same access. A directory that was renamed or removed afterwards was not meant to be shared.
fn mergeable(queue: &Queue, number: u64, winner: &v1::Attr) -> Option<u64> {
    let mkdir = &queue.deferred().find(|it| it.number == number)?.change;
    let (Some(Op::Create(create)), Some(caller)) = (&mkdir.op, mkdir.caller) else {
        return None;
    };
    let mut access = (create.mode & !create.umask, caller.uid, caller.gid);
    if winner.mode & libc::S_ISGID != 0 {
        // Both have inherited the group of their parent.
        access.2 = winner.gid;
    }
    for later in queue
        .deferred()
        .filter(|it| it.number > number && it.inos.contains(&create.ino))
    {
        let Some(Op::SetAttr(set)) = &later.change.op else {
            return None;
        };
        access = (
            set.mode.unwrap_or(access.0),
            set.uid.unwrap_or(access.1),
            set.gid.unwrap_or(access.2),
        );
    }
    let (mode, uid, gid) = access;
    let is_equal = winner.kind() == FileKind::Directory
        && winner.flags & AttrFlag::Acl as u32 == 0
        && (winner.mode & 0o1777, winner.uid, winner.gid) == (mode & 0o1777, uid, gid);
    is_equal.then_some(create.ino)
}

fn reparent(queued: &mut Queued, from: u64, to: u64) {
    let parents = match &mut queued.change.op {
        Some(Op::Create(op)) => vec![&mut op.parent],
        Some(Op::Link(op)) => vec![&mut op.parent],
        Some(Op::Unlink(op)) => vec![&mut op.parent],
        Some(Op::Rename(op)) => vec![&mut op.parent, &mut op.new_parent],
        Some(Op::SetAttr(_) | Op::Commit(_)) | None => Vec::new(),
    };
    for parent in parents.into_iter().filter(|parent| **parent == from) {
        *parent = to;
    }
}
