//! Extents, erased ranges and segments: nothing overlaps, and every sum is what it sums.

use std::collections::BTreeMap;

use heliofs_proto::ids::{Ino, SegmentId, VolumeId};
use heliofs_proto::limits::{FILE_BYTES_MAX, SEGMENTS_PER_BLOCK};
use heliofs_proto::v1::FileKind;

use super::usage::COUNTER_MASK;
use super::{Found, Records, References, decode, each_in, each_of, get, number};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::records::{ExtentData, ExtentRecord, SegmentBlockRecord, SegmentRecord};
use crate::view::View;

/// Checks the files of the window, and returns the total length of their extents.
pub(super) fn check(
    view: &impl View,
    volume: VolumeId,
    records: &Records,
    references: &mut References,
    found: &mut Found,
) -> Result<u128, Corruption> {
    let mut bytes = 0;
    let mut allocated: BTreeMap<Ino, u64> = BTreeMap::new();
    // Where the last live extent of the file at hand ends.
    let mut end = (Ino(0), 0);
    each_in(
        view,
        records.window.keys(volume, Tag::Extent),
        |key, value| {
            let (ino, offset) = (Ino(number(key, 0)?), number(key, 1)?);
            let extent: ExtentRecord = decode(key, value)?;
            bytes += u128::from(extent.length);
            if let ExtentData::Segment { segment, .. } = extent.data {
                references.extent(segment, extent.length);
            }
            let sum = allocated.entry(ino).or_default();
            *sum = sum.saturating_add(extent.length);
            let inode = records.inodes.get(&ino);
            found.expect(
                inode.is_some_and(|inode| inode.kind == FileKind::File),
                || format!("extent {ino}/{offset} belongs to no file"),
            );
            found.expect(
                extent.length > 0
                    && offset
                        .checked_add(extent.length)
                        .is_some_and(|end| end <= FILE_BYTES_MAX),
                || format!("extent {ino}/{offset} has length {}", extent.length),
            );
            if is_dead(records, ino, offset, &extent) {
                return Ok(());
            }
            found.expect(end.0 != ino || end.1 <= offset, || {
                format!(
                    "extent {ino}/{offset} overlaps the previous one, which ends at {}",
                    end.1
                )
            });
            end = (ino, offset.saturating_add(extent.length));
            found.expect(inode.is_none_or(|inode| end.1 <= inode.size), || {
                format!(
                    "extent {ino}/{offset} ends at {}, past the end of its file",
                    end.1
                )
            });
            Ok(())
        },
    )?;
    for (ino, inode) in &records.inodes {
        let sum = allocated.get(ino).copied().unwrap_or(0);
        found.expect(inode.allocated == sum, || {
            format!(
                "inode {ino} has {} bytes allocated, but its extents total {sum}",
                inode.allocated
            )
        });
        let ranges = records
            .erases
            .get(ino)
            .map_or(0, |erase| erase.ranges.len());
        found.expect(inode.erases as usize == ranges, || {
            format!(
                "inode {ino} counts {} erased ranges but has {ranges}",
                inode.erases
            )
        });
    }
    for (ino, erase) in &records.erases {
        found.expect(records.inodes.contains_key(ino), || {
            format!("{ino} has erased ranges but does not exist")
        });
        let ascending = erase
            .ranges
            .windows(2)
            .all(|pair| pair[0].end <= pair[1].start);
        let none_empty = erase.ranges.iter().all(|range| range.start < range.end);
        found.expect(ascending && none_empty && !erase.ranges.is_empty(), || {
            format!("the erased ranges of {ino} are empty or out of order")
        });
    }
    Ok(bytes)
}

/// Checks the records of all segments, and returns their number.
pub(super) fn check_segments(
    view: &impl View,
    volume: VolumeId,
    records: &Records,
    references: &mut References,
    found: &mut Found,
) -> Result<u64, Corruption> {
    let mut count = 0;
    let mut block_number = None;
    let mut block: Option<SegmentBlockRecord> = None;
    each_of(view, volume, Tag::Segment, |key, value| {
        let id = SegmentId(number(key, 0)?);
        let segment: SegmentRecord = decode(key, value)?;
        count += 1;
        references.segment(id, segment.live_bytes);
        if block_number != Some(id.0 / SEGMENTS_PER_BLOCK) {
            block_number = Some(id.0 / SEGMENTS_PER_BLOCK);
            block = get(view, &keys::segment_block(volume, id))?;
        }
        found.expect(was_brought(block.as_ref(), id), || {
            format!("segment {id} is live, but its block does not mark it as committed")
        });
        found.expect(id.0 & COUNTER_MASK < records.counters.next_segment, || {
            format!("segment {id} was never allocated")
        });
        Ok(())
    })?;
    Ok(count)
}

fn is_dead(records: &Records, ino: Ino, offset: u64, extent: &ExtentRecord) -> bool {
    let erase = records.erases.get(&ino);
    erase.is_some_and(|erase| {
        let mut ranges = erase.ranges.iter();
        ranges.any(|range| (range.start..range.end).contains(&offset) && extent.seq < range.seq)
    })
}

fn was_brought(block: Option<&SegmentBlockRecord>, id: SegmentId) -> bool {
    let bit = (id.0 % SEGMENTS_PER_BLOCK) as usize;
    block.is_some_and(|block| block.brought[bit / 8] & 1 << (bit % 8) != 0)
}
