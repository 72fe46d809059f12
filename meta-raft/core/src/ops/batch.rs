//! Changes that a mount has answered already: one after the other, up to the first that is refused.

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SessionId, UnixNanos};
use heliofs_proto::limits::COMMIT_EXTENTS_MAX;
use heliofs_proto::v1::{self, FileKind, change::Op};

use super::set_attr::{sets_attributes, sets_content};
use super::{charge, commit, create, hold, link, rename, set_attr, unlink};
use crate::keys;
use crate::limits::{CHANGE_AGE_MAX, CHANGES_PER_BATCH_MAX};
use crate::records::{InodeRecord, Version};
use crate::txn::{OpError, OpResult, Txn};
use crate::view::View;

/// About how many records a change sets at most, apart from its extents.
const RECORDS_PER_CHANGE: usize = 10;

/// An inline extent sets its own record and one in the index.
const RECORDS_PER_EXTENT: usize = 2;

/// How far a batch came.
pub(crate) enum Ran {
    /// To its end.
    Whole(Box<v1::Reply>),
    /// The change of this index was refused. The transaction is spoilt.
    Stopped(usize, FsError),
}

/// The latest time that a change of the batch asks for.
pub(crate) fn latest(op: &v1::Batch) -> i64 {
    op.changes
        .iter()
        .map(|change| change.time)
        .max()
        .unwrap_or(0)
}

/// Makes the first `count` changes. Refused as a whole: `NOT_SUPPORTED` below core level 5, `INVALID` for the system session,
/// without changes and with too many.
pub(crate) fn run<V: View>(txn: &mut Txn<V>, op: &v1::Batch, count: usize) -> OpResult<Ran> {
    if !txn.settings()?.has(Feature::Batches) {
        return Err(FsError::NotSupported.into());
    }
    let changes = op.changes.len();
    if changes == 0 || changes > CHANGES_PER_BATCH_MAX || txn.session == SessionId::SYSTEM {
        return Err(FsError::Invalid.into());
    }
    let now = txn.time;
    let mut earliest = UnixNanos(now.0.saturating_sub(CHANGE_AGE_MAX));
    let on_terms =
        txn.has(Feature::DelegationTerms) && op.changes.iter().all(|it| it.accepts_terms);
    let mut reply = v1::Reply {
        deferrable: on_terms || create::volume_may_defer(txn)?,
        ..v1::Reply::default()
    };
    let mut checked = Vec::new();
    for (index, change) in op.changes.iter().take(count).enumerate() {
        txn.caller = change.caller.unwrap_or_default();
        if commit_of(change).is_some() {
            // It brings the time of its write, which is unrelated to its place in the batch.
            txn.time = now;
        } else {
            txn.time = match change.time {
                0 => now,
                time => UnixNanos(time).clamp(earliest, now),
            };
            earliest = txn.time;
        }
        let done = judge(txn, change).and_then(|last| {
            // Also where the mount's clock is behind the one by which the inode was changed last.
            txn.time = txn.time.max(last.min(now));
            match on_terms {
                true => make_on_terms(txn, op, index, &mut checked),
                false => make(txn, op, index),
            }
        });
        let done = match done {
            Ok(done) => done,
            Err(OpError::Refused(error)) => return Ok(Ran::Stopped(index, error)),
            Err(corrupt) => return Err(corrupt),
        };
        if let Some(Op::Create(op)) = &change.op
            && op.kind() == FileKind::Directory
        {
            reply.deferrable &= done.deferrable;
        }
        if done.orphaned {
            let gone = match &change.op {
                Some(Op::Rename(_)) => done.replaced,
                _ => done.attr,
            };
            reply.orphans.extend(gone.map(|attr| attr.ino));
        }
        reply.forget.extend(done.forget);
        reply.holds.extend(done.holds);
    }
    reply.applied = count.min(changes) as u32;
    txn.time = now;
    // Clients cache attributes by position, so these include the later changes of the batch.
    for file in op.changes.iter().take(count).filter_map(commit_of) {
        let ino = Ino(file.ino);
        reply.files.push(v1::CommittedFile {
            attr: Some(txn.inode(ino)?.attr(ino)),
            ..v1::CommittedFile::default()
        });
    }
    // Without a delegation, the client cannot work out the directory's attributes by itself.
    if txn.has(Feature::InlineBatches)
        && let Some(last) = op.changes.iter().take(count).next_back()
        && last.undeferred
        && let Some(Op::Rename(rename)) = &last.op
    {
        let parent = Ino(rename.parent);
        reply.parent = Some(txn.inode(parent)?.attr(parent));
    }
    if on_terms {
        reply.terms = hold::volume_terms(txn)?;
        reply.forget.sort_unstable();
        reply.forget.dedup();
    }
    Ok(Ran::Whole(Box::new(reply)))
}

/// Makes a change and charges it at once, so that a limit cannot reject the changes before it.
/// `checked` lists the directories that are known not to be discarded.
fn make_on_terms<V: View>(
    txn: &mut Txn<V>,
    batch: &v1::Batch,
    index: usize,
    checked: &mut Vec<u64>,
) -> OpResult {
    let change = &batch.changes[index];
    let parents = match &change.op {
        Some(Op::Create(op)) => [op.parent, 0],
        Some(Op::Link(op)) => [op.parent, 0],
        Some(Op::Unlink(op)) => [op.parent, 0],
        Some(Op::Rename(op)) => [op.parent, op.new_parent],
        Some(Op::SetAttr(_) | Op::Commit(_)) | None => [0, 0],
    };
    for parent in parents {
        if parent == 0 || checked.contains(&parent) {
            continue;
        }
        // Another client has removed the directory since the delegation was revoked. In the trash,
        // a new file would expire unnoticed, and a removed one would be gone for good.
        if hold::is_discarded(txn, Ino(parent))? {
            return Err(FsError::NotFound.into());
        }
        checked.push(parent);
    }
    let done = make(txn, batch, index)?;
    // Under the terms, a rename or chown moves no usage between quotas. If it does now, the quota
    // was set after the change was acknowledged.
    let is_limited = matches!(change.op, Some(Op::Create(_) | Op::Link(_) | Op::Commit(_)));
    charge::book(txn, is_limited)?;
    Ok(done)
}

fn make<V: View>(txn: &mut Txn<V>, batch: &v1::Batch, index: usize) -> OpResult {
    match &batch.changes[index].op {
        // The reply to a batch could not tell the leader about the new orphan.
        Some(Op::Create(op)) if op.unnamed && txn.has(Feature::UnnamedFiles) => {
            Err(FsError::Invalid.into())
        }
        Some(Op::Create(op)) => match create::create(txn, op)? {
            done if done.created => Ok(done),
            // The mount has answered that it made a file.
            _ => Err(FsError::Exists.into()),
        },
        Some(Op::Link(op)) => link::link(txn, op),
        Some(Op::Unlink(op)) => unlink::unlink(txn, op),
        Some(Op::Rename(op)) => rename::rename(txn, op),
        // Sizes are not changed ahead of the data.
        Some(Op::SetAttr(op)) if op.size.is_none() => set_attr::set_attr(txn, op),
        Some(Op::Commit(file)) if txn.has(Feature::InlineBatches) => {
            let (before, rest) = batch.changes.split_at(index);
            // An erasure kills only older extents, and all those of a batch have the same age.
            let is_second = before
                .iter()
                .filter_map(commit_of)
                .any(|it| it.ino == file.ino);
            if is_second || extents_in(before) + file.extents.len() > COMMIT_EXTENTS_MAX {
                return Err(FsError::Invalid.into());
            }
            // This includes changes that will be rejected, so that both runs of a batch agree.
            let upcoming = RECORDS_PER_CHANGE * rest.len() + RECORDS_PER_EXTENT * extents_in(rest);
            commit::in_batch(txn, file, upcoming)
        }
        Some(Op::SetAttr(_) | Op::Commit(_)) | None => Err(FsError::NotSupported.into()),
    }
}

fn commit_of(change: &v1::Change) -> Option<&v1::FileCommit> {
    match &change.op {
        Some(Op::Commit(file)) => Some(file),
        _ => None,
    }
}

fn extents_in(changes: &[v1::Change]) -> usize {
    let files = changes.iter().filter_map(commit_of);
    files.map(|file| file.extents.len()).sum()
}

/// A change that comes late must not hit what others have put there. Returns when an inode that it concerns was changed last.
///
/// Refused (`STALE`) if a name stands for another inode than it did when the change was answered, or if others have changed what it
/// takes away.
fn judge<V: View>(txn: &Txn<V>, change: &v1::Change) -> OpResult<UnixNanos> {
    let named = |parent: u64, name: &[u8]| -> OpResult<Option<u64>> {
        Ok(txn.entry(Ino(parent), name)?.map(|entry| entry.ino.0))
    };
    let mut inos = [0; 4];
    // The inode of which something is taken away, and whether that is its content, and its attributes.
    let mut covers = (0, true, false);
    match &change.op {
        Some(Op::Create(op)) => inos[0] = op.parent,
        Some(Op::Link(op)) => (inos[0], inos[1]) = (op.parent, op.ino),
        Some(Op::Unlink(op)) => {
            let found = named(op.parent, &op.name)?;
            as_expected(found, (change.ino != 0).then_some(change.ino))?;
            (inos[0], inos[1]) = (op.parent, found.unwrap_or(0));
            covers.0 = inos[1];
        }
        Some(Op::Rename(op)) => {
            let found = named(op.parent, &op.name)?;
            as_expected(found, (change.ino != 0).then_some(change.ino))?;
            let replaced = named(op.new_parent, &op.new_name)?;
            as_expected(replaced.or(Some(0)), change.replaces)?;
            inos = [
                op.parent,
                op.new_parent,
                found.unwrap_or(0),
                replaced.unwrap_or(0),
            ];
            covers.0 = inos[3];
        }
        Some(Op::SetAttr(op)) => {
            inos[0] = op.ino;
            covers = (op.ino, sets_content(op), sets_attributes(op));
        }
        // A commit has its own condition.
        Some(Op::Commit(_)) | None => {}
    }
    let mut last = UnixNanos(i64::MIN);
    for ino in inos.into_iter().filter(|ino| *ino != 0) {
        let inode: Option<InodeRecord> = txn.get(&keys::inode(txn.volume, Ino(ino)))?;
        let Some(inode) = inode else { continue };
        last = last.max(inode.ctime);
        let (covered, content, attributes) = covers;
        let is_unseen = |version: Version| {
            let known = change.known_seq.unwrap_or(u64::MAX);
            ino == covered && version.is_unseen(txn.author(), known)
        };
        if content && is_unseen(txn.content_version(&inode))
            || attributes && is_unseen(inode.attr_version)
        {
            return Err(FsError::Stale.into());
        }
    }
    Ok(last)
}

/// A name that stands for nothing is refused by the change itself.
fn as_expected(found: Option<u64>, expected: Option<u64>) -> Result<(), FsError> {
    match (found, expected) {
        (Some(found), Some(expected)) if found != expected => Err(FsError::Stale),
        _ => Ok(()),
    }
}
