//! Finds the moves of inline data between two states of a volume, without the commands.

use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::limits::INLINE_BYTES_MAX;

use super::{PAGE_MAX, get, head, key_number};
use crate::change::Corruption;
use crate::keys;
use crate::ops::extents::live_extents;
use crate::records::{ExtentData, ExtentRecord, InodeRecord};
use crate::view::View;

/// Pairs inline extents of `old` with the extents of `new` that have the same bytes in a segment.
///
/// It covers the files that waited for a move and have not changed since. A move joins adjacent
/// extents, so in a changed file nothing tells the old bytes from those that have replaced them.
pub fn moved_inline(
    old: &impl View,
    new: &impl View,
    volume: VolumeId,
) -> Result<Vec<(ExtentRecord, ExtentRecord)>, Corruption> {
    let seq = head(old, volume)?.map_or(0, |head| head.position.seq);
    let (_, to) = keys::inline_range(volume);
    let mut from = keys::inline_file(volume, Ino(1));
    let mut pairs = Vec::new();
    loop {
        let entries = old.scan(&from, &to, PAGE_MAX)?;
        let Some((last, _)) = entries.last() else {
            return Ok(pairs);
        };
        from = keys::after(last);
        for (key, _) in &entries {
            let ino = Ino(key_number(key, 1)?);
            let before: Option<InodeRecord> = get(old, &keys::inode(volume, ino))?;
            let after: Option<InodeRecord> = get(new, &keys::inode(volume, ino))?;
            let (Some(before), Some(after)) = (before, after) else {
                continue;
            };
            // The time also reveals a source that was rolled back and has reused its positions.
            if (before.data_seq, before.ctime) != (after.data_seq, after.ctime) {
                continue;
            }
            // A file's sum has no offset. It stands for the first 4 KiB, which are not listed.
            let (offset, length) =
                keys::number(key, 2).map_or((0, INLINE_BYTES_MAX as u64), |offset| (offset, 1));
            let had = live_extents(old, volume, ino, &before, offset, length, length as usize)?;
            for (start, inline) in had.extents {
                let mut has = live_extents(new, volume, ino, &after, start, 1, 1)?;
                if let Some((at, moved)) = has.extents.pop()
                    && matches!(inline.data, ExtentData::Inline(_))
                    && matches!(moved.data, ExtentData::Segment { .. })
                    && moved.seq <= seq
                    && start + inline.length <= at + moved.length
                {
                    let place = moved.part(start - at, inline.length);
                    pairs.push((inline, place));
                }
            }
        }
    }
}
