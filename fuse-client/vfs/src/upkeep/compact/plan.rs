//! Decides which bytes compaction rewrites, and in which order. Pure.
//!
//! Each stored byte counts once, for its *owner*: the file with the lowest inode number that refers
//! to it. All references move with it, so nothing is unshared, and clones never compete for its place.
//! Files are divided into *windows* of a segment's size. The bytes of a window that are in one frame
//! form a *run*, which one request reads. Three rules choose bytes:
//!
//! 1. A sparse segment is emptied. That writes at most 70 bytes for each 30 that it frees.
//! 2. The runs of a fragmented window are merged.
//! 3. Small segments are merged, if their frames are so small that the requests cost more than the bytes.
//!
//! The largest part of a merge is at most [`GROWTH`] times the others together. Each merge thus puts
//! a byte into a larger unit, so their number grows only with the logarithm of the window's size, and
//! one small write never causes a large rewrite.
//!
//! A frame is *interleaved* if one extent refers to many ranges of it that alternate between owners,
//! as a snapshot's does after its original was patched. It keeps its order, and is never merged with
//! other runs. Otherwise each patch would split the extent of every snapshot.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use heliofs_proto::limits::FRAME_BYTES_MAX;
use heliofs_proto::v1;

use super::{DEFAULT_LIVE_PERCENT, Placed};

/// See the module. More leaves fewer parts, and rewrites more.
const GROWTH: u64 = 4;

/// A run, or a segment with one frame, is small below this part of a window.
const SMALL_DIVISOR: u64 = 4;

/// The same for a segment with several frames. A reader of its files needs several requests to find
/// out that it wants all of them.
const SMALL_PACKED_DIVISOR: u64 = 2;

/// A segment whose frames have this size on average stays, however small it is. One request reads
/// each of its files, and a rewrite would empty warm caches and cross to every mirror again. Smaller
/// writes are packed from the start, unless they exceed the allowance for inline data.
const LONE_FRAME_BYTES: u64 = 256 << 10;

/// A merge needs this many small parts. A file that was written in one go can have two in each
/// window, at its ends.
const SMALL_PARTS_MIN: usize = 3;

/// The ranges that one extent may add to a frame that is not interleaved.
const RANGES_MAX: usize = 4;

/// Whether at most `live_percent_max` of a segment's data is live.
pub(crate) fn is_sparse(live_bytes: u64, data_bytes: u64, live_percent_max: u32) -> bool {
    u128::from(live_bytes) * 100 <= u128::from(data_bytes) * u128::from(live_percent_max)
}

/// The limits of the rules.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    window_bytes: u64,
    pub(super) live_percent_max: u32,
}

impl Policy {
    pub(super) fn new(segment_bytes: u64, live_percent_max: u32) -> Self {
        Self {
            // A window must fit into a frame.
            window_bytes: segment_bytes.clamp(1, FRAME_BYTES_MAX / 2),
            live_percent_max,
        }
    }

    /// Whether a segment with this much live data in so many frames is small.
    pub(super) fn is_small(self, bytes: u64, frames: usize) -> bool {
        let divisor = if frames > 1 {
            SMALL_PACKED_DIVISOR
        } else {
            SMALL_DIVISOR
        };
        bytes < self.window_bytes / divisor
    }

    /// Whether the third rule applies to a segment with this much live data in so many frames.
    pub(super) fn is_worth_merging(self, bytes: u64, frames: usize) -> bool {
        self.is_small(bytes, frames) && bytes < LONE_FRAME_BYTES * frames as u64
    }

    /// Where the window of a file's `offset` begins.
    pub(super) fn window_start(self, offset: u64) -> u64 {
        offset - offset % self.window_bytes
    }

    /// Where those windows begin in which an extent has only a small part.
    pub(super) fn windows_with_small_parts(self, extent: &v1::Extent) -> impl Iterator<Item = u64> {
        let parts = self.windows(extent.offset..extent.offset + extent.length);
        let small = parts.filter(move |(_, part)| self.is_small(part.end - part.start, 1));
        small.map(move |(window, _)| window * self.window_bytes)
    }

    /// Whether a frame is full enough to be copied as it is. Its copy must not be sparse again.
    pub(super) fn copies_whole(self, live_bytes: u64, frame_bytes: u64) -> bool {
        let percent = self.live_percent_max.max(DEFAULT_LIVE_PERCENT);
        !is_sparse(live_bytes, frame_bytes, percent)
    }

    /// Those of a window's runs, each with its size, that are to become one.
    pub(super) fn runs_to_merge<T: Ord>(self, runs: BTreeMap<T, u64>) -> Vec<T> {
        let small = runs.values().filter(|bytes| self.is_small(**bytes, 1));
        if small.count() < SMALL_PARTS_MIN {
            return Vec::new();
        }
        to_merge(runs)
    }

    /// Divides a range of a file at the borders of its windows, and numbers them.
    pub(super) fn windows(self, range: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
        let size = self.window_bytes;
        (range.start / size..range.end.div_ceil(size)).map(move |window| {
            let start = window * size;
            (window, range.start.max(start)..range.end.min(start + size))
        })
    }
}

/// Those of the `parts`, each with its size, that are to become one.
pub(super) fn to_merge<T: Ord>(parts: impl IntoIterator<Item = (T, u64)>) -> Vec<T> {
    let mut parts: Vec<(u64, T)> = parts.into_iter().map(|(it, bytes)| (bytes, it)).collect();
    if parts.len() < SMALL_PARTS_MIN {
        return Vec::new();
    }
    parts.sort_unstable();
    let (mut smaller, mut count) = (0, 0);
    for (index, (bytes, _)) in parts.iter().enumerate() {
        if *bytes <= GROWTH * smaller {
            count = index + 1;
        }
        smaller += bytes;
    }
    parts.into_iter().take(count).map(|(_, it)| it).collect()
}

/// The live bytes of each segment and the number of its frames, from the live bytes of the frames.
pub(super) fn by_segment(frames: &BTreeMap<FrameId, u64>) -> BTreeMap<u64, (u64, usize)> {
    let mut segments: BTreeMap<u64, (u64, usize)> = BTreeMap::new();
    for ((segment, _), live) in frames {
        let (bytes, count) = segments.entry(*segment).or_default();
        (*bytes, *count) = (*bytes + live, *count + 1);
    }
    segments
}

/// Why a segment is in a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// All of its data is to move.
    Evacuate,
    /// It may be sparse.
    Sparse { data_bytes: u64 },
    /// It may be small, or hold a run of a fragmented window.
    Fragment,
}

/// Segments that are planned together.
pub(super) type Batch = BTreeMap<u64, Reason>;

/// A segment and one of its frames.
pub(super) type FrameId = (u64, u32);

/// The ranges of frames that extents refer to, by their start.
#[derive(Debug, Default)]
pub(super) struct Covered(BTreeMap<(FrameId, u64), u64>);

impl Covered {
    /// Adds an extent, and returns the ranges of its frame that no earlier one has covered.
    pub(super) fn add(&mut self, extent: &v1::Extent) -> Vec<Range<u64>> {
        let (frame, start) = ((extent.segment, extent.frame), extent.frame_offset.into());
        let end = start + extent.length;
        let before = self.0.range((frame, 0)..=(frame, end)).rev();
        let touching = before.take_while(|(_, to)| **to >= start);
        let touching: Vec<Range<u64>> = touching.map(|((_, from), to)| *from..*to).collect();
        let (mut new, mut joined, mut at) = (Vec::new(), start..end, start);
        for known in touching.into_iter().rev() {
            self.0.remove(&(frame, known.start));
            new.extend((at < known.start).then_some(at..known.start));
            at = known.end;
            joined = joined.start.min(known.start)..joined.end.max(known.end);
        }
        new.extend((at < end).then_some(at..end));
        self.0.insert((frame, joined.start), joined.end);
        new
    }
}

/// Bytes that are adjacent both in their frame and in one window of their owner.
#[derive(Clone, Debug)]
pub(super) struct Piece {
    /// The owner, the number of its window, and the frame if that is interleaved.
    window: (u64, u64, Option<FrameId>),
    /// In the owner, or in an interleaved frame.
    pub(super) offset: u64,
    pub(super) frame: FrameId,
    pub(super) range: Range<u64>,
    /// The parts of all extents that refer to these bytes. They are known only in a plan.
    pub(super) references: Vec<Placed>,
}

impl Piece {
    pub(super) fn length(&self) -> u64 {
        self.range.end - self.range.start
    }
}

/// The chosen bytes of one window, in the file's order.
#[derive(Debug)]
pub(super) struct NewFrame {
    pub(super) pieces: Vec<Piece>,
    /// They are all that lives of one old frame.
    pub(super) is_old_frame: bool,
}

impl NewFrame {
    pub(super) fn length(&self) -> u64 {
        self.pieces.iter().map(Piece::length).sum()
    }
}

/// The frames of each new segment. `extents` are all that refer to the segments of `batch`.
pub(super) fn plan(policy: Policy, batch: &Batch, mut extents: Vec<Placed>) -> Vec<Vec<NewFrame>> {
    extents.sort_unstable_by_key(|(ino, extent)| (*ino, extent.offset));
    let pieces = owned_pieces(policy, &extents);
    let live_of_frames = sums(pieces.iter().map(|it| (it.frame, it.length())));
    let emptied = segments_to_empty(policy, batch, &live_of_frames);
    let mut chosen = Vec::new();
    for window in pieces.chunk_by(|a, b| a.window == b.window) {
        // What moves anyway becomes one run.
        let run = |piece: &Piece| Some(piece.frame).filter(|it| !emptied.contains(&it.0));
        let runs = sums(window.iter().map(|it| (run(it), it.length())));
        let merged = BTreeSet::from_iter(policy.runs_to_merge(runs).into_iter().chain([None]));
        chosen.extend(
            window
                .iter()
                .filter(|it| merged.contains(&run(it)))
                .cloned(),
        );
    }
    add_references(&mut chosen, &extents);
    let frames = chosen.chunk_by(|a, b| a.window == b.window).map(|pieces| {
        let first = pieces[0].frame;
        let own = pieces.iter().filter(|it| it.frame == first);
        NewFrame {
            is_old_frame: pieces.iter().all(|it| it.frame == first)
                && own.map(Piece::length).sum::<u64>() == live_of_frames[&first],
            pieces: pieces.to_vec(),
        }
    });
    into_segments(policy, frames)
}

fn sums<K: Ord>(parts: impl Iterator<Item = (K, u64)>) -> BTreeMap<K, u64> {
    let mut sums = BTreeMap::new();
    for (key, bytes) in parts {
        *sums.entry(key).or_default() += bytes;
    }
    sums
}

/// Each live byte once, in the order of the owners' windows.
fn owned_pieces(policy: Policy, extents: &[Placed]) -> Vec<Piece> {
    let (mut covered, mut pieces) = (Covered::default(), Vec::new());
    let mut interleaved = BTreeSet::new();
    for (ino, extent) in extents {
        let (start, added) = (u64::from(extent.frame_offset), covered.add(extent));
        if added.len() > RANGES_MAX {
            interleaved.insert((extent.segment, extent.frame));
        }
        for new in added {
            let in_file = extent.offset + (new.start - start)..extent.offset + (new.end - start);
            pieces.extend(policy.windows(in_file).map(|(window, part)| Piece {
                window: (*ino, window, None),
                offset: part.start,
                frame: (extent.segment, extent.frame),
                range: start + (part.start - extent.offset)..start + (part.end - extent.offset),
                references: Vec::new(),
            }));
        }
    }
    let mut windows = BTreeMap::new();
    for piece in pieces.extract_if(.., |it| interleaved.contains(&it.frame)) {
        let (ino, window, _) = piece.window;
        windows
            .entry(piece.frame)
            .or_insert((ino, window, Some(piece.frame)));
    }
    pieces.extend(covered.0.into_iter().filter_map(|((frame, start), end)| {
        Some(Piece {
            window: *windows.get(&frame)?,
            offset: start,
            frame,
            range: start..end,
            references: Vec::new(),
        })
    }));
    // Erased extents may overlap others until they are removed.
    pieces.sort_by_key(|it| (it.window, it.offset));
    pieces
}

/// The first and the third rule.
fn segments_to_empty(
    policy: Policy,
    batch: &Batch,
    live: &BTreeMap<FrameId, u64>,
) -> BTreeSet<u64> {
    let (mut emptied, mut small) = (BTreeSet::new(), Vec::new());
    for (id, (live, frames)) in by_segment(live) {
        let must_move = match batch.get(&id) {
            Some(Reason::Evacuate) => true,
            Some(Reason::Sparse { data_bytes }) => {
                is_sparse(live, *data_bytes, policy.live_percent_max)
            }
            Some(Reason::Fragment) | None => false,
        };
        emptied.extend(must_move.then_some(id));
        small.extend(policy.is_worth_merging(live, frames).then_some((id, live)));
    }
    emptied.extend(to_merge(small));
    emptied
}

fn add_references(pieces: &mut [Piece], extents: &[Placed]) {
    let by_end = pieces.iter().enumerate();
    let by_end: BTreeMap<(FrameId, u64), usize> = by_end
        .map(|(index, it)| ((it.frame, it.range.end), index))
        .collect();
    for (ino, extent) in extents {
        let (frame, start) = (
            (extent.segment, extent.frame),
            u64::from(extent.frame_offset),
        );
        let end = start + extent.length;
        for (_, index) in by_end.range((frame, start + 1)..=(frame, u64::MAX)) {
            let piece = &mut pieces[*index];
            if piece.range.start >= end {
                break;
            }
            let (from, to) = (piece.range.start.max(start), piece.range.end.min(end));
            let part = v1::Extent {
                offset: extent.offset + (from - start),
                length: to - from,
                frame_offset: from as u32,
                ..extent.clone()
            };
            piece.references.push((*ino, part));
        }
    }
}

/// A segment takes one more frame than fits rather than end small.
fn into_segments(policy: Policy, frames: impl Iterator<Item = NewFrame>) -> Vec<Vec<NewFrame>> {
    let (mut segments, mut bytes) = (Vec::<Vec<NewFrame>>::new(), 0);
    for frame in frames {
        let length = frame.length();
        match segments.last_mut() {
            Some(last)
                if bytes + length <= policy.window_bytes || policy.is_small(bytes, last.len()) =>
            {
                last.push(frame);
                bytes += length;
            }
            _ => {
                segments.push(vec![frame]);
                bytes = length;
            }
        }
    }
    segments
}
