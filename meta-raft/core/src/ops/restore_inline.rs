//! RestoreInline: a promoted mirror puts back inline data and former locations, where it has never
//! received the segment that they were moved to.

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SegmentId, SessionId};
use heliofs_proto::limits::{
    EXTENTS_PER_RESTORE, FILE_BYTES_MAX, FRAME_BYTES_MAX, INLINE_BYTES_MAX,
};
use heliofs_proto::v1::{self, FileKind};

use super::extents;
use super::segments::Balance;
use crate::keys;
use crate::records::{ExtentData, ExtentRecord, InodeRecord, Record, SegmentRecord};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Replaces ranges of segments with the same bytes elsewhere; `value` is their length.
/// No time or version changes. The limits on inline data do not apply, because this may be the
/// only copy.
///
/// Rejected: `NOT_SUPPORTED` below feature version 15; `NOT_PERMITTED` for a session; `INVALID`
/// for too many extents, or for one that is neither inline nor in one of the command's segments.
pub(crate) fn restore<V: View>(txn: &mut Txn<V>, op: &v1::RestoreInline) -> OpResult {
    if !txn.has(Feature::KeptInline) {
        return Err(FsError::NotSupported.into());
    }
    if txn.session != SessionId::SYSTEM {
        return Err(FsError::NotPermitted.into());
    }
    if !op.segments.is_empty() && !txn.has(Feature::FormerLocations) {
        return Err(FsError::NotSupported.into());
    }
    if op.extents.len().max(op.segments.len()) > EXTENTS_PER_RESTORE {
        return Err(FsError::Invalid.into());
    }
    let (mut balance, mut restored) = (Balance::default(), 0);
    for each in &op.extents {
        let (record, segment) = decode(each, &op.segments).ok_or(FsError::Invalid)?;
        let length = replace(txn, each, record, &mut balance)?;
        if let Some(segment) = segment.filter(|_| length > 0) {
            revive(txn, segment, &mut balance)?;
        }
        restored += length;
    }
    balance.settle(txn)?;
    Ok(v1::Reply {
        value: restored,
        ..v1::Reply::default()
    })
}

/// The extent record, and the segment that it names unless it is inline.
fn decode<'a>(
    each: &v1::RestoredExtent,
    segments: &'a [v1::Segment],
) -> Option<(ExtentRecord, Option<&'a v1::Segment>)> {
    let record = ExtentRecord::decode(&[], &each.record).ok()?;
    let (length_max, segment) = match record.data {
        ExtentData::Inline(_) => (INLINE_BYTES_MAX as u64, None),
        ExtentData::Segment {
            segment,
            frame_offset,
            ..
        } => (
            FRAME_BYTES_MAX.checked_sub(frame_offset.into())?,
            Some(segments.iter().find(|it| it.id == segment.0)?),
        ),
    };
    let is_valid =
        (1..=length_max).contains(&record.length) && each.offset <= FILE_BYTES_MAX - record.length;
    is_valid.then_some((record, segment))
}

/// Gives a segment that was freed its record again.
fn revive<V: View>(txn: &Txn<V>, segment: &v1::Segment, balance: &mut Balance) -> OpResult<()> {
    let id = SegmentId(segment.id);
    let present: Option<SegmentRecord> = txn.get(&keys::segment(txn.volume, id))?;
    if present.is_none() {
        let record = SegmentRecord {
            length: segment.length,
            checksum: segment.checksum,
            data_bytes: segment.data_bytes,
            live_bytes: 0,
        };
        balance.bring(id, record);
    }
    Ok(())
}

/// Restores one extent if all of its range still refers to the segment, and returns its length.
fn replace<V: View>(
    txn: &mut Txn<V>,
    each: &v1::RestoredExtent,
    mut restored: ExtentRecord,
    balance: &mut Balance,
) -> OpResult<u64> {
    let (volume, ino) = (txn.volume, Ino(each.ino));
    let inode: Option<InodeRecord> = txn.get(&keys::inode(volume, ino))?;
    let Some(mut inode) = inode.filter(|inode| inode.kind == FileKind::File) else {
        return Ok(0);
    };
    let (from, to) = (each.offset, each.offset + restored.length);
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
    if end < to || extent.part(from - start, restored.length).data != expected {
        return Ok(0);
    }
    let allocated = inode.allocated;
    if start < from {
        let left = extent.part(0, from - start);
        extents::put(txn, ino, &mut inode, start, &left, balance)?;
    }
    restored.seq = extent.seq;
    extents::put(txn, ino, &mut inode, from, &restored, balance)?;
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
    Ok(restored.length)
}
