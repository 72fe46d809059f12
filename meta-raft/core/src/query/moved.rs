//! Finds where data may have been moved between two states of a volume, without the commands.

use std::collections::BTreeSet;

use heliofs_proto::ids::{Ino, SegmentId, VolumeId};

use super::{PAGE_MAX, get, key_number};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::ops::erase::offset_of;
use crate::ops::extents::live_extents;
use crate::records::{ExtentData, ExtentRecord, InodeRecord, Record};
use crate::view::View;

/// The segments that `new` has in the ranges where `old` has inline data or a `kept` segment.
///
/// The records cannot tell a move from an overwrite, because a move joins old and new bytes into
/// one extent, so both count. This reads all extents of `old`, because the index leaves some out.
pub fn displacing_segments(
    old: &impl View,
    new: &impl View,
    volume: VolumeId,
    kept: &BTreeSet<SegmentId>,
) -> Result<BTreeSet<SegmentId>, Corruption> {
    replacing_segments(old, new, volume, kept, 0)
}

/// [`displacing_segments`], and those into which compaction has moved data that was written up to
/// the sequence number `written`.
#[doc(hidden)]
pub fn replacing_segments(
    old: &impl View,
    new: &impl View,
    volume: VolumeId,
    kept: &BTreeSet<SegmentId>,
    written: u64,
) -> Result<BTreeSet<SegmentId>, Corruption> {
    let (mut from, to) = keys::tag_range(volume, Tag::Extent);
    let mut found = BTreeSet::new();
    loop {
        let page = old.scan(&from, &to, PAGE_MAX)?;
        let Some((last, _)) = page.last() else {
            return Ok(found);
        };
        from = keys::after(last);
        for (key, value) in &page {
            let extent = ExtentRecord::decode(key, value)?;
            let before = segment_of(&extent);
            let is_local = before.is_none_or(|it| kept.contains(&it));
            if new.get(key)?.as_ref() == Some(value) {
                continue;
            }
            let ino = Ino(key_number(key, 0)?);
            let inode: Option<InodeRecord> = get(new, &keys::inode(volume, ino))?;
            let Some(inode) = inode else {
                continue;
            };
            let mut offset = offset_of(key)?;
            let end = offset.saturating_add(extent.length);
            while offset < end {
                let live = live_extents(new, volume, ino, &inode, offset, end - offset, PAGE_MAX)?;
                let moved = live
                    .extents
                    .iter()
                    .filter(|(_, it)| is_local || it.seq <= written);
                let segments = moved.filter_map(|(_, it)| segment_of(it));
                found.extend(segments.filter(|it| Some(*it) != before));
                offset = live.complete_to;
            }
        }
    }
}

fn segment_of(extent: &ExtentRecord) -> Option<SegmentId> {
    match extent.data {
        ExtentData::Inline(_) => None,
        ExtentData::Segment { segment, .. } => Some(segment),
    }
}
