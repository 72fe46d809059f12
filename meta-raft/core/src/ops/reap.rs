//! Reap: removes a file without names that nobody has open.

use std::collections::BTreeSet;

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, AttrFlag, FileKind};

use super::erase::offset_of;
use super::keep;
use super::segments::Balance;
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::limits::{EXTENTS_PER_STEP, IN_PLACE_RECORDS_MAX, INODES_PER_COMMAND, QUOTA_DEPTH_MAX};
use crate::records::{ExtentRecord, InodeRecord, Record};
use crate::txn::{OpError, OpResult, Txn};
use crate::view::View;

/// An inode, its orphan and erase records, and its symlink target or its sum in the inline index.
const RECORDS_PER_INODE: usize = 4;

/// The quotas that one inode is charged to.
const QUOTAS_PER_INODE: usize = QUOTA_DEPTH_MAX + 2;

/// Removes up to [`EXTENTS_PER_STEP`] extents and attributes of an orphan, and the orphan itself once it has none left: then, and
/// if it was gone already, `done`.
///
/// Refused: `INVALID` for an inode that is no orphan.
pub(crate) fn reap<V: View>(txn: &mut Txn<V>, op: &v1::Reap) -> OpResult {
    let (ino, mut done) = (Ino(op.ino), true);
    if let Some(inode) = orphan(txn, ino)? {
        let (mut balance, mut room) = (Balance::default(), EXTENTS_PER_STEP);
        done = free(txn, ino, inode, &mut room, &mut balance)?;
        balance.settle(txn)?;
    }
    Ok(v1::Reply {
        done,
        ..v1::Reply::default()
    })
}

/// Reaps orphans in order, as far as one command may. `applied` counts those that are finished.
pub(crate) fn reap_many<V: View>(txn: &mut Txn<V>, op: &v1::ReapMany) -> OpResult {
    if !txn.has(Feature::BulkOperations) {
        return Err(FsError::NotSupported.into());
    }
    let (mut reply, mut balance) = (v1::Reply::default(), Balance::default());
    let (mut records_left, mut payers) = (IN_PLACE_RECORDS_MAX, BTreeSet::new());
    let inos = &op.inos[..op.inos.len().min(INODES_PER_COMMAND)];
    txn.read_ahead(&[Tag::Inode, Tag::Extent, Tag::Orphan], inos.to_vec())?;
    for ino in inos.iter().copied().map(Ino) {
        match orphan(txn, ino) {
            Ok(Some(inode)) => {
                let is_new = payers.insert((inode.quota, inode.uid, inode.gid));
                let fixed = RECORDS_PER_INODE + QUOTAS_PER_INODE * usize::from(is_new);
                // A delegation has an entry in an index.
                let fixed = fixed + usize::from(inode.holder.is_some());
                // An extent also changes its segment or the inline index.
                records_left = records_left.saturating_sub(fixed);
                let mut room = records_left / 2;
                if room == 0 || !free(txn, ino, inode, &mut room, &mut balance)? {
                    break;
                }
                records_left = 2 * room + records_left % 2;
            }
            // It is gone, or is an unnamed file that was linked in the meantime.
            Ok(None) | Err(OpError::Refused(_)) => {}
            Err(corrupt) => return Err(corrupt),
        }
        reply.applied += 1;
    }
    balance.settle(txn)?;
    Ok(reply)
}

/// The inode of an orphan, unless it is gone. Rejected: `INVALID` for any other inode.
fn orphan<V: View>(txn: &Txn<V>, ino: Ino) -> OpResult<Option<InodeRecord>> {
    let volume = txn.volume;
    let is_orphan = txn.exists(&keys::orphan(volume, ino))?;
    match txn.get::<InodeRecord>(&keys::inode(volume, ino))? {
        None if is_orphan => {
            let what = format!("volume {volume}: orphan {ino} has no inode");
            Err(Corruption::Contradiction(what).into())
        }
        Some(_) if !is_orphan => Err(FsError::Invalid.into()),
        inode => Ok(inode),
    }
}

/// Removes up to `room` extents and attributes, and deducts them. If none is left, it removes the
/// orphan too and returns `true`.
fn free<V: View>(
    txn: &mut Txn<V>,
    ino: Ino,
    mut inode: InodeRecord,
    room: &mut usize,
    balance: &mut Balance,
) -> OpResult<bool> {
    let volume = txn.volume;
    // Earlier feature versions also look for records that the inode does not account for.
    let looks_for_all = !txn.has(Feature::BulkOperations);
    if inode.has(AttrFlag::KeepsSegments) {
        keep::end(txn, ino)?;
    }
    let mut done = true;
    for (tag, has_any) in [
        (Tag::Extent, inode.allocated > 0),
        (Tag::Xattr, inode.has(AttrFlag::Xattr)),
    ] {
        if !has_any && !looks_for_all {
            continue;
        }
        let (from, to) = keys::number_range(volume, tag, ino.0);
        // One more than may go, to know whether it is the last step.
        let page = txn.scan(&from, &to, *room + 1)?;
        done &= page.len() <= *room;
        for (key, value) in page.into_iter().take(*room) {
            *room -= 1;
            if tag == Tag::Extent {
                let extent = ExtentRecord::decode(&key, &value)?;
                balance.remove(ino, &mut inode, offset_of(&key)?, &extent)?;
            }
            txn.remove_scanned(key, value);
        }
    }

    if done {
        if inode.allocated != 0 {
            let what = format!(
                "volume {volume}: inode {ino} has no extents and {} bytes allocated",
                inode.allocated
            );
            return Err(Corruption::Contradiction(what).into());
        }
        if looks_for_all || inode.kind == FileKind::Symlink {
            txn.remove(keys::symlink(volume, ino))?;
        }
        if looks_for_all || inode.erases > 0 {
            txn.remove(keys::erase(volume, ino))?;
        }
        txn.remove(keys::inode(volume, ino))?;
        txn.remove(keys::orphan(volume, ino))?;
        txn.charges.inode(ino, &inode, -1);
        let counters = txn.counters()?;
        counters.used_inodes = counters.used_inodes.checked_sub(1).ok_or_else(|| {
            Corruption::Contradiction(format!(
                "volume {volume} counts no inodes but has inode {ino}"
            ))
        })?;
        txn.touch(ino, true, true, true);
    } else {
        // A file that has lost part of its data must never get a name.
        inode.flags &= !(AttrFlag::Linkable as u32);
        txn.put_inode(ino, &inode)?;
    }
    Ok(done)
}
