//! What is known of one file's committed extents; pure.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use blockstore::{FrameNumber, FrameRange};
use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1;

use super::runs::reaching;

/// The memory of an extent and of a known range, in trees whose nodes are half full.
const EXTENT_BYTES: usize = 160;
const RANGE_BYTES: usize = 32;

/// Where a part of a file's bytes comes from.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// Zeros.
    Hole,
    /// The bytes themselves.
    Inline(Bytes),
    /// A part of a frame.
    Frame(FrameRange),
}

/// A part of a file.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    /// File offset of its first byte.
    pub offset: u64,
    /// Bytes.
    pub length: u64,
    /// Where they are.
    pub source: Source,
}

/// The extents of a file, as far as they were fetched.
#[derive(Debug, Default)]
pub struct ExtentMap {
    extents: BTreeMap<u64, Cached>,
    /// Start → end of the ranges for which `extents` is complete; disjoint, not touching.
    known: BTreeMap<u64, u64>,
    /// The memory of `extents`.
    extent_bytes: usize,
    /// The offset at which the next eviction goes on.
    hand: u64,
}

#[derive(Debug)]
struct Cached {
    extent: v1::Extent,
    /// A read has used it since the hand last passed it.
    is_used: AtomicBool,
}

/// Data or a hole, up to `end`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Run {
    pub(crate) is_data: bool,
    pub(crate) end: u64,
}

fn bytes_of(extent: &v1::Extent) -> usize {
    EXTENT_BYTES + extent.inline_bytes.len()
}

/// The part of an extent inside `range`; `None` when there is none.
fn clip(extent: &v1::Extent, range: &Range<u64>) -> Option<v1::Extent> {
    let end = extent.offset.checked_add(extent.length)?;
    let (from, to) = (range.start.max(extent.offset), range.end.min(end));
    if from >= to {
        return None;
    }
    let skip = from - extent.offset;
    let mut part = extent.clone();
    part.offset = from;
    part.length = to - from;
    if extent.segment == 0 {
        let (skip, to) = (skip as usize, (to - extent.offset) as usize);
        // An inline extent that is shorter than it says is corrupt; the missing rest must not panic here.
        part.inline_bytes = extent
            .inline_bytes
            .slice(skip.min(extent.inline_bytes.len())..to.min(extent.inline_bytes.len()));
    } else {
        part.frame_offset = u32::try_from(u64::from(extent.frame_offset) + skip).ok()?;
    }
    Some(part)
}

impl ExtentMap {
    /// Forgets everything.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Takes a page that is complete for `range`.
    pub fn insert_page(&mut self, range: Range<u64>, extents: &[v1::Extent]) {
        self.remove(&range);
        for extent in extents {
            if let Some(part) = clip(extent, &range) {
                self.put(part);
            }
        }
        self.learn(range);
    }

    /// Takes an extent that replaced whatever was in its range.
    pub fn overlay(&mut self, extent: &v1::Extent) {
        let range = extent.offset..extent.offset.saturating_add(extent.length);
        self.remove(&range);
        self.put(extent.clone());
        self.learn(range);
    }

    /// The file was cut (or had nothing) from `size` on.
    pub fn truncate(&mut self, size: u64) {
        self.remove(&(size..u64::MAX));
        self.learn(size..u64::MAX);
    }

    /// Whether `offset` is in an extent or in a hole, and how far that is known to go on. `None`:
    /// the offset is not known.
    pub(crate) fn run_at(&self, offset: u64) -> Option<Run> {
        let (_, &known_to) = self.known.range(..=offset).next_back()?;
        if known_to <= offset {
            return None;
        }
        let before = self.extents.range(..=offset).next_back();
        let data_end = before.map_or(0, |(from, it)| from.saturating_add(it.extent.length));
        let is_data = offset < data_end;
        let next = || {
            self.extents
                .range(offset..)
                .next()
                .map_or(u64::MAX, |it| *it.0)
        };
        let end = if is_data {
            data_end
        } else {
            next().min(known_to)
        };
        Some(Run { is_data, end })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.extent_bytes + self.known.len() * RANGE_BYTES
    }

    /// Frees about `bytes` with the CLOCK algorithm. What is known of the `wanted` ranges stays.
    pub(crate) fn evict(&mut self, bytes: usize, wanted: &[Range<u64>]) {
        let target = self.bytes().saturating_sub(bytes);
        // The first turn may only clear the marks.
        for _ in 0..2 * self.extents.len() {
            if self.bytes() < target + EXTENT_BYTES {
                break;
            }
            let next = self.extents.range(self.hand..).next();
            let Some((&offset, cached)) = next.or_else(|| self.extents.first_key_value()) else {
                break;
            };
            self.hand = offset.saturating_add(1);
            if cached.is_used.swap(false, Ordering::Relaxed) {
                continue;
            }
            // The holes around it go too, or they would pile up as known ranges.
            let before = self.extents.range(..offset).next_back();
            let start = before.map_or(0, |(from, it)| from + it.extent.length);
            let after = self.extents.range(self.hand..).next();
            let end = after.map_or(u64::MAX, |(from, _)| *from);
            if !wanted.iter().any(|it| it.start < end && start < it.end) {
                self.take(offset);
                self.unlearn(start..end);
            }
        }
    }

    fn put(&mut self, extent: v1::Extent) {
        self.extent_bytes += bytes_of(&extent);
        let (offset, is_used) = (extent.offset, AtomicBool::new(false));
        let replaced = self.extents.insert(offset, Cached { extent, is_used });
        self.extent_bytes -= replaced.map_or(0, |it| bytes_of(&it.extent));
    }

    fn take(&mut self, offset: u64) {
        let taken = self.extents.remove(&offset);
        self.extent_bytes -= taken.map_or(0, |it| bytes_of(&it.extent));
    }

    fn unlearn(&mut self, range: Range<u64>) {
        while let Some((&from, &to)) = self.known.range(..range.end).next_back()
            && to > range.start
        {
            self.known.remove(&from);
            if from < range.start {
                self.known.insert(from, range.start);
            }
            if range.end < to {
                self.known.insert(range.end, to);
            }
        }
    }

    fn learn(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let (mut start, mut end) = (range.start, range.end);
        while let Some((&from, &to)) = self.known.range(..=range.end).next_back()
            && to >= range.start
        {
            self.known.remove(&from);
            start = start.min(from);
            end = end.max(to);
        }
        self.known.insert(start, end);
    }

    fn remove(&mut self, range: &Range<u64>) {
        if range.is_empty() {
            return;
        }
        if let Some((_, Cached { extent: before, .. })) =
            self.extents.range(..range.start).next_back()
            && before.offset + before.length > range.start
        {
            self.replace(&before.clone(), range);
        }
        let inside = self.extents.range(range.clone());
        let inside: Vec<_> = inside.map(|(_, it)| it.extent.clone()).collect();
        for extent in inside {
            self.replace(&extent, range);
        }
    }

    /// Puts what is left of `extent` outside `range` in its place.
    fn replace(&mut self, extent: &v1::Extent, range: &Range<u64>) {
        self.take(extent.offset);
        for outside in [0..range.start, range.end..u64::MAX] {
            if let Some(part) = clip(extent, &outside) {
                self.put(part);
            }
        }
    }

    /// The parts of `range`, in file order and without gaps. Error: the first offset that is not known.
    ///
    /// An encrypted inline extent appears as a frame that cannot be read. To get its content, pass
    /// it through [`blockstore::SegmentStore::decrypt_inline`] before you insert it.
    pub fn plan(&self, range: Range<u64>) -> Result<Vec<Part>, u64> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let known = self.known.range(..=range.start).next_back();
        let known_to = known.map_or(0, |(_, &to)| to);
        if known_to <= range.start {
            return Err(range.start);
        }
        if known_to < range.end {
            return Err(known_to);
        }
        let mut parts = Vec::new();
        let mut at = range.start;
        for (_, Cached { extent, is_used }) in reaching(&self.extents, range.clone()) {
            let Some(part) = clip(extent, &range) else {
                continue;
            };
            is_used.store(true, Ordering::Relaxed);
            push_hole(&mut parts, at, part.offset);
            at = part.offset + part.length;
            parts.push(Part {
                offset: part.offset,
                length: part.length,
                source: match FrameRange::of_extent(extent, range.clone()) {
                    Some(frame) => Source::Frame(frame),
                    None if part.is_encrypted_inline() => Source::Frame(FrameRange {
                        segment: SegmentId(part.segment),
                        frame: FrameNumber(0),
                        offset: 0,
                        length: part.length as u32,
                    }),
                    None => Source::Inline(part.inline_bytes),
                },
            });
        }
        push_hole(&mut parts, at, range.end);
        Ok(parts)
    }

    /// The encrypted inline extent of a `part` that [`Self::plan`] has just returned, cut to it.
    pub(crate) fn encrypted(&self, part: &Part) -> Option<v1::Extent> {
        let (_, Cached { extent, .. }) = self.extents.range(..=part.offset).next_back()?;
        if !extent.is_encrypted_inline() {
            return None;
        }
        clip(extent, &(part.offset..part.offset + part.length))
    }
}

fn push_hole(parts: &mut Vec<Part>, from: u64, to: u64) {
    if from < to {
        parts.push(Part {
            offset: from,
            length: to - from,
            source: Source::Hole,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn extent(offset: u64, length: u64, segment: u64) -> v1::Extent {
        v1::Extent {
            offset,
            length,
            segment,
            ..v1::Extent::default()
        }
    }

    #[test]
    fn what_was_not_fetched_is_not_answered() {
        let mut map = ExtentMap::default();
        assert_eq!(map.plan(0..10), Err(0));
        map.insert_page(0..100, &[extent(10, 20, 7)]);
        assert_eq!(map.plan(50..150), Err(100));
        assert_eq!(map.plan(200..300), Err(200));
        let parts = map.plan(0..40).unwrap();
        assert_eq!(parts.len(), 3);
        assert_eq!(parts[0].source, Source::Hole);
        map.insert_page(100..u64::MAX, &[]);
        assert!(map.plan(0..1 << 40).is_ok());
    }

    #[test]
    fn an_inline_extent_is_cut_with_its_bytes() {
        let mut map = ExtentMap::default();
        let mut inline = extent(0, 10, 0);
        inline.inline_bytes = Bytes::from_static(b"0123456789");
        map.insert_page(0..u64::MAX, &[inline]);
        map.overlay(&extent(3, 2, 9));
        let parts = map.plan(0..10).unwrap();
        assert_eq!(parts[0].source, Source::Inline(Bytes::from_static(b"012")));
        assert_eq!(
            parts[2].source,
            Source::Inline(Bytes::from_static(b"56789"))
        );
    }

    #[test]
    fn an_encrypted_block_stays_whole_and_is_never_planned_as_content() {
        // No valid frame is as long as the second offset.
        for frame_offset in [0, 1 << 30] {
            let block = v1::Extent {
                frame_offset,
                inline_bytes: Bytes::from_static(&[7; 51]),
                ..extent(0, 10, heliofs_proto::inline::ENCRYPTED_SEGMENT)
            };
            let mut map = ExtentMap::default();
            map.insert_page(0..u64::MAX, std::slice::from_ref(&block));
            map.overlay(&extent(3, 2, 9));
            let parts = map.plan(1..20).unwrap();
            assert!(
                !parts
                    .iter()
                    .any(|it| matches!(it.source, Source::Inline(_)))
            );
            let cut = |offset: u32, length| v1::Extent {
                offset: offset.into(),
                length,
                frame_offset: frame_offset + offset,
                ..block.clone()
            };
            let found: Vec<_> = parts.iter().map(|it| map.encrypted(it)).collect();
            assert_eq!(found, [Some(cut(1, 2)), None, Some(cut(5, 5)), None]);
        }
    }

    #[test]
    fn a_read_at_the_end_of_a_file_needs_no_extents() {
        assert_eq!(ExtentMap::default().plan(500..500), Ok(Vec::new()));
    }

    #[test]
    fn eviction_spares_the_extents_in_use() {
        let mut map = ExtentMap::default();
        let extents: Vec<_> = (0..100).map(|it| extent(it * 10, 5, 7)).collect();
        map.insert_page(0..u64::MAX, &extents);
        map.plan(20..25).unwrap();
        map.evict(map.bytes() / 2, &[]);
        assert_eq!(map.extents.len(), 50);
        assert_eq!(map.plan(0..5), Err(0));
        assert!(map.plan(20..25).is_ok() && map.plan(600..2000).is_ok());
    }

    proptest! {
        #[test]
        fn an_evicted_extent_is_never_taken_for_a_hole(steps in proptest::collection::vec((0u64..200, 1u64..30, 0usize..400), 1..40)) {
            let (mut map, mut whole) = (ExtentMap::default(), ExtentMap::default());
            map.truncate(0);
            whole.truncate(0);
            for (segment, (offset, length, bytes)) in (1u64..).zip(steps) {
                map.overlay(&extent(offset, length, segment));
                whole.overlay(&extent(offset, length, segment));
                map.evict(bytes, &[]);
            }
            prop_assert_eq!(map.extent_bytes, map.extents.len() * EXTENT_BYTES);
            for at in 0..240 {
                let found = map.plan(at..at + 3);
                prop_assert!(found.is_err() || found == whole.plan(at..at + 3));
            }
        }

        /// Every byte is named after the command that wrote it last.
        #[test]
        fn overlays_and_cuts_agree_with_an_array(steps in proptest::collection::vec((0u64..200, 1u64..60, any::<bool>()), 1..40)) {
            let mut map = ExtentMap::default();
            map.truncate(0);
            let mut array = vec![(0u64, 0u64); 400];
            for (number, (offset, length, cut)) in steps.into_iter().enumerate() {
                if cut {
                    map.truncate(offset);
                    array[offset as usize..].fill((0, 0));
                } else {
                    let segment = number as u64 + 1;
                    map.overlay(&extent(offset, length, segment));
                    for at in offset..offset + length {
                        array[at as usize] = (segment, at - offset);
                    }
                }
            }
            for part in map.plan(0..400).unwrap() {
                for at in part.offset..part.offset + part.length {
                    let expected = array[at as usize];
                    match &part.source {
                        Source::Hole => prop_assert_eq!(expected, (0, 0)),
                        Source::Frame(frame) => prop_assert_eq!(
                            expected,
                            (frame.segment.0, u64::from(frame.offset) + at - part.offset)
                        ),
                        Source::Inline(_) => prop_assert!(false),
                    }
                }
            }
        }
    }
}
