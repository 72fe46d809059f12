//! Finds the moves of inline data between two states of a volume, without the commands.

use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::limits::INLINE_BYTES_MAX;

use super::{PAGE_MAX, get, key_number};
use crate::change::Corruption;
use crate::keys;
use crate::ops::extents::live_extents;
use crate::records::{ExtentData, ExtentRecord, InodeRecord};
use crate::view::View;

/// Pairs inline extents of `old` with the extents of `new` that have the same bytes in a segment.
///
/// It covers the files that waited for a move. An extent has the `seq` of its newest byte, so one
/// from the history that both states share has the same bytes in both. Positions alone do not show
/// how far that history goes, because a source that was rolled back reuses them. A file whose last
/// write has the same position and time in both states does.
pub fn moved_inline(
    old: &impl View,
    new: &impl View,
    volume: VolumeId,
) -> Result<Vec<(ExtentRecord, ExtentRecord)>, Corruption> {
    let (_, to) = keys::inline_range(volume);
    let mut from = keys::inline_file(volume, Ino(1));
    let (mut pairs, mut of_changed_files) = (Vec::new(), Vec::new());
    let mut shared_seq: u64 = 0;
    loop {
        let entries = old.scan(&from, &to, PAGE_MAX)?;
        let Some((last, _)) = entries.last() else {
            break;
        };
        from = keys::after(last);
        for (key, _) in &entries {
            let ino = Ino(key_number(key, 1)?);
            let before: Option<InodeRecord> = get(old, &keys::inode(volume, ino))?;
            let after: Option<InodeRecord> = get(new, &keys::inode(volume, ino))?;
            let (Some(before), Some(after)) = (before, after) else {
                continue;
            };
            if (before.data_seq, before.ctime) == (after.data_seq, after.ctime) {
                shared_seq = shared_seq.max(before.data_seq);
            }
            // A rename, a link and a chmod change only ctime. Programs can set mtime, so it
            // vouches for no other file.
            let content = |it: &InodeRecord| (it.data_seq, it.size, it.btime, it.mtime);
            let found = if content(&before) == content(&after) {
                &mut pairs
            } else {
                &mut of_changed_files
            };
            // A file's sum has no offset. It stands for the first 4 KiB, which are not listed.
            let (offset, length) =
                keys::number(key, 2).map_or((0, INLINE_BYTES_MAX as u64), |offset| (offset, 1));
            let had = live_extents(old, volume, ino, &before, offset, length, length as usize)?;
            for (start, inline) in had.extents {
                if !matches!(inline.data, ExtentData::Inline(_)) {
                    continue;
                }
                let length = inline.length;
                let has = live_extents(new, volume, ino, &after, start, length, length as usize)?;
                for (at, moved) in has.extents {
                    if matches!(moved.data, ExtentData::Segment { .. })
                        && (inline.seq..=before.data_seq).contains(&moved.seq)
                    {
                        let first = start.max(at);
                        let overlap = (start + length).min(at + moved.length) - first;
                        let place = moved.part(first - at, overlap);
                        found.push((inline.part(first - start, overlap), place));
                    }
                }
            }
        }
    }
    of_changed_files.retain(|(_, place)| place.seq <= shared_seq);
    pairs.append(&mut of_changed_files);
    Ok(pairs)
}
