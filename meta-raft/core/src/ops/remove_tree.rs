//! rmr: a tree is detached at once and taken apart in steps.

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1;

use super::{dir, trash, upload};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::limits::{DIRECTORIES_PER_STEP, ENTRIES_PER_STEP};
use crate::records::{CookieRecord, InodeRecord, NameRecord, Record, RemoveTreeRecord};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Detaches an entry. What needs no steps (a file, an empty directory) is removed as unlink and rmdir do; otherwise the reply
/// names the intent, and `done` is false.
pub(crate) fn begin<V: View>(txn: &mut Txn<V>, op: &v1::RemoveTree) -> OpResult {
    let parent = Ino(op.parent);
    trash::protect(txn, parent, &op.name)?;
    let mut dir = dir::live_directory(txn, parent)?;
    let entry = dir::existing_entry(txn, parent, &op.name)?;
    let mut inode = txn.named_inode(entry.ino)?;
    txn.changeable(&inode)?;
    dir::remove_entry(txn, parent, &mut dir, &op.name, &entry)?;
    txn.put_inode(parent, &dir)?;
    let mut reply = v1::Reply::default();
    let full = inode.is_directory() && inode.size > 0;
    let is_upload = upload::is_upload(txn, entry.ino, &inode)?;
    if full && !is_upload && !inode.is_snapshot() && trash::keeps(txn, parent)? {
        // As it is: nothing needs to be taken apart before it expires.
        trash::take(txn, (parent, &op.name), entry.ino, &mut inode, &mut reply)?;
        reply.done = true;
    } else if full {
        let counters = txn.counters()?;
        reply.value = counters.next_intent;
        counters.next_intent += 1;
        detach(txn, reply.value, entry.ino, &mut inode)?;
    } else if is_upload {
        reply.orphaned = dir::lose_name(txn, entry.ino, &mut inode)?;
        reply.done = true;
    } else {
        let name = (parent, &op.name);
        dir::lose_name_or_keep(txn, name, entry.ino, &mut inode, &mut reply)?;
        reply.done = true;
    }
    // Read anew: the trash's own directory may have been made in it.
    reply.parent = Some(txn.inode(parent)?.attr(parent));
    reply.attr = Some(inode.attr(entry.ino));
    Ok(reply)
}

/// Makes a directory part of the intent. Without names it is empty for everybody from here on, and no orphan before it is empty.
fn detach<V: View>(
    txn: &mut Txn<V>,
    intent: u64,
    ino: Ino,
    inode: &mut InodeRecord,
) -> Result<(), Corruption> {
    inode.nlink = 0;
    inode.ctime = txn.time;
    txn.put_inode(ino, inode)?;
    txn.put(
        keys::remove_tree(txn.volume, intent, ino),
        &RemoveTreeRecord,
    )
}

/// Removes up to [`ENTRIES_PER_STEP`] entries of the intent's first directories, and lists the new
/// `orphans`; `done` if the intent has no directory left (or is unknown).
pub(crate) fn step<V: View>(txn: &mut Txn<V>, op: &v1::RemoveTreeStep) -> OpResult {
    let (from, to) = keys::number_range(txn.volume, Tag::RemoveTree, op.intent);
    let directories = if txn.has(Feature::BulkOperations) {
        DIRECTORIES_PER_STEP
    } else {
        1
    };
    // One more than is emptied, to know whether it is the last step.
    let pending = txn.scan(&from, &to, directories + 1)?;
    let mut reply = v1::Reply {
        done: true,
        ..v1::Reply::default()
    };
    let mut room = ENTRIES_PER_STEP;
    for (index, (key, _)) in pending.iter().enumerate() {
        if index == directories || room == 0 {
            reply.done = false;
            break;
        }
        room -= empty(txn, op.intent, number(key)?, room, &mut reply)?;
    }
    reply.orphans.sort_unstable();
    Ok(reply)
}

/// Removes up to `room` entries of a directory, and returns their number. It clears the reply's
/// `done` if it leaves work behind.
fn empty<V: View>(
    txn: &mut Txn<V>,
    intent: u64,
    ino: Ino,
    room: usize,
    reply: &mut v1::Reply,
) -> OpResult<usize> {
    let volume = txn.volume;
    let mut dir = txn.named_inode(ino)?;
    let (first, last) = keys::number_range(volume, Tag::Cookie, ino.0);
    let page = txn.scan(&first, &last, room)?;
    let removed = page.len();
    let entries = page
        .iter()
        .map(|(key, value)| CookieRecord::decode(key, value));
    let entries = entries.collect::<Result<Vec<_>, Corruption>>()?;
    let children = entries.iter().map(|entry| entry.ino.0).collect();
    txn.read_ahead(&[Tag::Inode, Tag::Orphan], children)?;
    txn.read_names_ahead(ino, &dir, removed)?;
    for ((key, value), by_cookie) in page.into_iter().zip(entries) {
        // Links to a directory are not counted here: the directory has none itself.
        dir.size = dir.size.saturating_sub(by_cookie.name.len() as u64);
        // In the trash two entries may have come to have one name.
        let name = keys::name(volume, ino, &by_cookie.name);
        if let Some(named) = txn.get_bytes(&name)?
            && Some(NameRecord::decode(&name, &named)?.cookie) == keys::number(&key, 1)
        {
            txn.remove_scanned(name, named);
        }
        txn.remove_scanned(key, value);
        txn.touch_entry(ino, by_cookie.name);
        let mut child = txn.named_inode(by_cookie.ino)?;
        if child.is_directory() && child.size > 0 {
            detach(txn, intent, by_cookie.ino, &mut child)?;
            reply.done = false;
        } else if dir::lose_name(txn, by_cookie.ino, &mut child)? {
            reply.orphans.push(by_cookie.ino.0);
        }
    }
    if dir.size == 0 {
        txn.remove(keys::remove_tree(volume, intent, ino))?;
        dir::orphan(txn, ino, &mut dir)?;
        reply.orphans.push(ino.0);
    } else {
        reply.done = false;
    }
    dir::changed(txn, &mut dir);
    txn.put_inode(ino, &dir)?;
    Ok(removed)
}

fn number(pending: &[u8]) -> Result<Ino, Corruption> {
    let ino = keys::number(pending, 1).ok_or_else(|| Corruption::Record {
        key: pending.to_vec(),
        why: "key is too short",
    })?;
    Ok(Ino(ino))
}
