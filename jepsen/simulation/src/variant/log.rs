//! Variants that change a command, or the records, when it is applied.

use std::sync::atomic::{AtomicBool, Ordering};

use heliofs_proto::ids::{Ino, SessionId};
use heliofs_proto::v1::{self, FileKind, FsError, change, command::Op};
use meta_core::keys::{self, Tag};
use meta_core::records::{Holder, InodeRecord, Record};

use super::{VARIANT, Variant};
use crate::records::{State, VOLUME};

/// Holders that one command does not see, by the keys of their inodes.
pub(crate) type Hidden = Vec<(bytes::Bytes, Option<Holder>)>;

/// A batch has found a name taken. A process runs one schedule.
static HAS_CONFLICT: AtomicBool = AtomicBool::new(false);

/// Before a command is applied.
pub(crate) fn logged(command: &mut v1::Command, state: &mut State) -> Hidden {
    let (session, Some(variant)) = (SessionId(command.session), VARIANT.get()) else {
        return Hidden::new();
    };
    let is_own = |ino| holder(state, ino).is_some_and(|it| it.session == session);
    match (variant, &mut command.op) {
        (Variant::NoCheck, Some(op)) => uncheck(op, |_| true),
        (Variant::LooseCheck, Some(op)) => uncheck(op, is_own),
        (Variant::LateUnderHold, Some(Op::Commit(_) | Op::Batch(_))) => {
            return hide(state, session, |_| true);
        }
        (Variant::FileNotNamed, Some(op @ (Op::Unlink(_) | Op::Rename(_) | Op::Batch(_)))) => {
            uncheck(op, |_| true);
            return hide(state, session, |kind| kind == FileKind::File);
        }
        (Variant::NoReservation, _) => {
            state.records.remove(&keys::reservations(VOLUME));
            let (prefix, _) = keys::number_range(VOLUME, Tag::Mount, 0);
            state.records.retain(|key, _| !key.starts_with(&prefix));
        }
        (Variant::SharedFate, Some(Op::Batch(batch))) if HAS_CONFLICT.load(Ordering::Relaxed) => {
            for change in &mut batch.changes {
                if let Some(change::Op::Create(create)) = &mut change.op {
                    create.name.clear();
                }
            }
        }
        (Variant::LostAttributes, Some(Op::Commit(commit))) => {
            for file in &mut commit.files {
                file.attributes = None;
            }
        }
        (Variant::BySession, _) => command.mount = 0,
        (Variant::SentAgain, Some(Op::Batch(batch))) => batch.id = 0,
        (Variant::Forgetful, _) => {
            state
                .records
                .remove(&keys::reply(VOLUME, session, command.sequence));
        }
        (Variant::EarlyHold, Some(Op::Yielded(ended))) => {
            for ended in &mut ended.grants {
                ended.number = holder(state, ended.ino).map_or(ended.number, |it| it.grant);
            }
        }
        _ => {}
    }
    Hidden::new()
}

/// After it.
pub(crate) fn applied(reply: &v1::Reply, hidden: Hidden, state: &mut State) {
    HAS_CONFLICT.fetch_or(reply.refused() == FsError::Exists, Ordering::Relaxed);
    let granted = reply.holds.iter().filter(|_| Variant::NoRecall.is_on());
    let granted = granted.map(|ino| (keys::inode(VOLUME, Ino(*ino)), None));
    for (key, holder) in granted.chain(hidden) {
        if let Some(inode) = inode(state, &key) {
            state
                .records
                .insert(key, InodeRecord { holder, ..inode }.encode());
        }
    }
}

/// Changes of the files, and in the directories, that are `exempt` no longer say what they build on.
fn uncheck(op: &mut Op, exempt: impl Fn(u64) -> bool) {
    match op {
        Op::Commit(commit) => {
            for file in commit.files.iter_mut().filter(|file| exempt(file.ino)) {
                file.base_seq = None;
            }
        }
        Op::Batch(batch) => {
            for change in &mut batch.changes {
                if let Some(change::Op::Commit(file)) = &mut change.op
                    && exempt(file.ino)
                {
                    file.base_seq = None;
                }
                change.known_seq = change.known_seq.filter(|_| match &change.op {
                    Some(change::Op::Unlink(op)) => !exempt(op.parent),
                    Some(change::Op::Rename(op)) => !exempt(op.new_parent),
                    _ => true,
                });
            }
        }
        _ => {}
    }
}

/// Takes other sessions' holds out of the inodes of some kinds.
fn hide(state: &mut State, from: SessionId, which: impl Fn(FileKind) -> bool) -> Hidden {
    let (first, end) = keys::tag_range(VOLUME, Tag::Inode);
    let mut hidden = Hidden::new();
    for (key, value) in state.records.range_mut(first..end) {
        let mut inode = InodeRecord::decode(key, value).expect("the core wrote it");
        if which(inode.kind) && inode.holder.is_some_and(|it| it.session != from) {
            hidden.push((key.clone(), inode.holder.take()));
            *value = inode.encode();
        }
    }
    hidden
}

fn holder(state: &State, ino: u64) -> Option<Holder> {
    inode(state, &keys::inode(VOLUME, Ino(ino)))?.holder
}

fn inode(state: &State, key: &[u8]) -> Option<InodeRecord> {
    let value = state.records.get(key)?;
    Some(InodeRecord::decode(key, value).expect("the core wrote it"))
}
