//! Relocate of inline appends: extents follow the bytes that a client has copied to a segment.

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SegmentId};
use heliofs_proto::limits::{
    COMMIT_EXTENTS_MAX, FILE_BYTES_MAX, FRAME_BYTES_MAX, INLINE_EXTENTS_PER_RELOCATE,
};
use heliofs_proto::v1::{self, FileKind};

use super::commit::Named;
use super::extents;
use super::segments::Balance;
use crate::keys;
use crate::limits::MOVES_PER_RELOCATE;
use crate::records::{ExtentData, ExtentRecord, InodeRecord};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Replaces inline extents that have not been rewritten since they were read; `value` is how many
/// bytes were moved. Neighbours become one extent. The content stays the same, so no time, version
/// or cache changes, and another session's delegation is not in the way.
///
/// Rejected: `NOT_SUPPORTED` below feature version 14; `CHANGED` if another epoch has begun, in
/// which a `seq` may stand for other bytes; otherwise like any other `Relocate`.
pub(super) fn relocate<V: View>(txn: &mut Txn<V>, op: &v1::Relocate) -> OpResult {
    if !txn.has(Feature::InlineWrites) {
        return Err(FsError::NotSupported.into());
    }
    // A mirror builds the segments of other moves from its own copies, which lack these bytes.
    if !op.moves.is_empty()
        || op.inline.len() > MOVES_PER_RELOCATE
        || op.segments.len() > COMMIT_EXTENTS_MAX
        || !op.inline.iter().all(is_valid)
    {
        return Err(FsError::Invalid.into());
    }
    if op.inline.iter().any(|each| each.epoch != txn.epoch().0) {
        return Err(FsError::Changed.into());
    }
    let mut balance = Balance::default();
    let targets = op.inline.iter().map(|each| SegmentId(each.to_segment));
    let named = Named::read(txn, &op.segments, targets.clone(), &mut balance)?;
    if !targets.into_iter().all(|id| named.admits(id)) {
        return Err(FsError::SegmentFenced.into());
    }
    let (mut moved, mut room) = (0, INLINE_EXTENTS_PER_RELOCATE);
    for each in &op.inline {
        moved += follow(txn, each, &mut room, &mut balance)?;
    }
    balance.settle(txn)?;
    Ok(v1::Reply {
        value: moved,
        ..v1::Reply::default()
    })
}

fn is_valid(each: &v1::InlineMove) -> bool {
    let ends_by = |start: u64, max| start.checked_add(each.length).is_some_and(|end| end <= max);
    each.length > 0
        && each.to_segment != 0
        && ends_by(each.offset, FILE_BYTES_MAX)
        && ends_by(each.to_frame_offset.into(), FRAME_BYTES_MAX)
}

/// Applies one move to at most `room` extents, and returns the bytes that it has moved.
fn follow<V: View>(
    txn: &mut Txn<V>,
    each: &v1::InlineMove,
    room: &mut usize,
    balance: &mut Balance,
) -> OpResult<u64> {
    let (volume, ino) = (txn.volume, Ino(each.ino));
    let inode: Option<InodeRecord> = txn.get(&keys::inode(volume, ino))?;
    let Some(mut inode) = inode.filter(|inode| inode.kind == FileKind::File) else {
        return Ok(0);
    };
    // Starting a byte early includes the left neighbour, which the previous command may have moved.
    let (from, end) = (each.offset.saturating_sub(1), each.offset + each.length);
    let page = extents::live_extents(txn.view(), volume, ino, &inode, from, end - from, *room + 1)?;
    let (mut moved, mut left) = (0, None::<(u64, ExtentRecord)>);
    for (start, extent) in page.extents {
        let was_copied = matches!(extent.data, ExtentData::Inline(_))
            && extent.seq <= each.seq
            && start >= each.offset
            && start + extent.length <= end;
        if !was_copied || *room == 0 {
            left = Some((start, extent));
            continue;
        }
        *room -= 1;
        moved += extent.length;
        let copy = ExtentRecord {
            length: extent.length,
            seq: extent.seq,
            data: ExtentData::Segment {
                segment: SegmentId(each.to_segment),
                frame: each.to_frame,
                // `is_valid` has checked that the range is within a frame.
                frame_offset: each.to_frame_offset + (start - each.offset) as u32,
            },
        };
        let joined = left
            .filter(|(at, left)| at + left.length == start)
            .and_then(|(at, left)| {
                // An extent that is older than an erased range which it overlaps counts as dead.
                let seq = left.seq.max(copy.seq);
                let joined = extents::joined(&left, &copy)?;
                Some((at, ExtentRecord { seq, ..joined }))
            });
        let (at, new) = joined.unwrap_or((start, copy));
        extents::put(txn, ino, &mut inode, at, &new, balance)?;
        if at != start {
            balance.remove(ino, &mut inode, start, &extent)?;
            txn.remove(keys::extent(volume, ino, start))?;
        }
        left = Some((at, new));
    }
    Ok(moved)
}
