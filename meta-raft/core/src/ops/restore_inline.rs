//! RestoreInline: a promoted mirror puts back inline data whose segment it has never received.

use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, SegmentId, SessionId};
use heliofs_proto::limits::{
    CORE_LEVEL_SMALL_DATA, EXTENTS_PER_RESTORE, FILE_BYTES_MAX, INLINE_BYTES_MAX,
};
use heliofs_proto::v1::{self, FileKind};

use super::extents;
use super::segments::Balance;
use crate::keys;
use crate::records::{ExtentData, ExtentRecord, InodeRecord, Record};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Replaces ranges of segments with the same bytes inline; `value` is how many bytes that were.
/// No time or version changes. The limits on inline data do not apply, because this may be the
/// only copy.
///
/// Rejected: `NOT_SUPPORTED` below feature version 15; `NOT_PERMITTED` for a session; `INVALID`
/// for too many extents, or for one that is not inline.
pub(crate) fn restore<V: View>(txn: &mut Txn<V>, op: &v1::RestoreInline) -> OpResult {
    if txn.core_level < CORE_LEVEL_SMALL_DATA {
        return Err(FsError::NotSupported.into());
    }
    if txn.session != SessionId::SYSTEM {
        return Err(FsError::NotPermitted.into());
    }
    if op.extents.len() > EXTENTS_PER_RESTORE {
        return Err(FsError::Invalid.into());
    }
    let (mut balance, mut restored) = (Balance::default(), 0);
    for each in &op.extents {
        restored += replace(txn, each, &mut balance)?;
    }
    balance.settle(txn)?;
    Ok(v1::Reply {
        value: restored,
        ..v1::Reply::default()
    })
}

fn decode(each: &v1::RestoredExtent) -> Option<ExtentRecord> {
    let record = ExtentRecord::decode(&[], &each.record).ok()?;
    let is_valid = matches!(record.data, ExtentData::Inline(_))
        && (1..=INLINE_BYTES_MAX as u64).contains(&record.length)
        && each.offset <= FILE_BYTES_MAX - record.length;
    is_valid.then_some(record)
}

/// Restores one extent if all of its range still refers to the segment, and returns its length.
fn replace<V: View>(
    txn: &mut Txn<V>,
    each: &v1::RestoredExtent,
    balance: &mut Balance,
) -> OpResult<u64> {
    let mut inline = decode(each).ok_or(FsError::Invalid)?;
    let (volume, ino) = (txn.volume, Ino(each.ino));
    let inode: Option<InodeRecord> = txn.get(&keys::inode(volume, ino))?;
    let Some(mut inode) = inode.filter(|inode| inode.kind == FileKind::File) else {
        return Ok(0);
    };
    let (from, to) = (each.offset, each.offset + inline.length);
    let mut page = extents::live_extents(txn.view(), volume, ino, &inode, from, 1, 1)?;
    let Some((start, extent)) = page.extents.pop() else {
        return Ok(0);
    };
    let end = start + extent.length;
    let expected = ExtentData::Segment {
        segment: SegmentId(each.segment),
        frame: each.frame,
        frame_offset: each.frame_offset,
    };
    if end < to || extent.part(from - start, inline.length).data != expected {
        return Ok(0);
    }
    let allocated = inode.allocated;
    if start < from {
        let left = extent.part(0, from - start);
        extents::put(txn, ino, &mut inode, start, &left, balance)?;
    }
    inline.seq = extent.seq;
    extents::put(txn, ino, &mut inode, from, &inline, balance)?;
    if to < end {
        let right = extent.part(to - start, end - to);
        extents::put(txn, ino, &mut inode, to, &right, balance)?;
    }
    // A part may have replaced a dead extent that was not removed yet.
    if inode.allocated != allocated {
        txn.put_inode(ino, &inode)?;
    }
    // Unlike after compaction, the extents that clients have cached may be unreadable already.
    txn.touch(ino, false, true, false);
    Ok(inline.length)
}
