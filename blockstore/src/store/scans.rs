//! How far a fetch reaches: whoever reads the small files of a segment gets more of them with each request.
//!
//! Files that were written together lie side by side as frames of one segment. A fetch of a frame's first page that begins where
//! the last fetch from the segment ended takes four times as much as that did, up to a whole segment; the frames that come along
//! go into the memory tier. The growth carries over from a segment's end to the next segment's beginning.
//!
//! Files are also read in another order than they were written in. After a few fetches here and there in one segment the next one
//! takes everything behind it that was not fetched yet: the request costs more than the bytes. Where the caches do not hold that
//! until it is read, more has to be fetched here and there before. Reads inside large frames, which read-ahead serves, take what
//! they need.
//!
//! A later read in front of that takes the segment from its first frame, which is the only earlier
//! place where a frame is known to begin.
//!
//! A program that works in one tree, such as an interpreter that imports a package, keeps coming
//! back to the same few segments for small files. It gets each of them whole, and sooner. Their IDs
//! are close together, so those beside the first one take a single request each.

use std::collections::VecDeque;
use std::num::NonZeroUsize;
use std::ops::Range;

use heliofs_proto::ids::SegmentId;
use lru::LruCache;
use parking_lot::Mutex;

use crate::segment::layout::{HEADER_BYTES, PAGE_STRIDE};

/// Segments that are remembered.
const SEGMENTS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("the number is not 0");

/// Growth from fetch to fetch.
const FACTOR: u64 = 4;

/// Longest fetch, bytes: a segment of the usual size.
pub(super) const FETCH_BYTES_MAX: u64 = 4 << 20;

/// Fetches here and there from one segment before one takes the rest of it: at least, and when the caches do not hold that.
const PATIENCE: u32 = 4;
const PATIENCE_MAX: u32 = 64;

/// Read-ahead fetches the rest of a larger frame, which a whole segment would fetch again.
const SMALL_FRAME_BYTES: u32 = 128 << 10;

/// Random reads of a large data set rarely return to a segment within this many fetches.
const RECENT_MAX: usize = 8;

/// A writer numbers its segments in order, and a larger file may lie between two of one tree.
const NEIGHBOUR_DISTANCE: u64 = 2;

/// A segment of the usual size, from its first frame.
const WHOLE: Range<u64> = HEADER_BYTES as u64..HEADER_BYTES as u64 + FETCH_BYTES_MAX;

/// What was fetched from each segment.
#[derive(Debug)]
pub(super) struct Scans {
    last: Mutex<Last>,
}

#[derive(Debug)]
struct Last {
    fetches: LruCache<SegmentId, Fetched>,
    /// Length of the newest fetch, if it reached the end of its segment.
    ended: Option<u64>,
    /// Fetches here and there before one takes the rest.
    patience: u32,
    /// The latest fetches that turned out to be for small frames, newest first.
    recent: VecDeque<SegmentId>,
}

impl Last {
    /// Whether recent fetches justify taking all of `segment`, which takes about as long as three
    /// small requests. One is enough if the reader has just needed all of another segment. None is
    /// needed if that was a neighbour, and the frame's `start` shows that this one is packed too.
    fn is_busy_in(&self, segment: SegmentId, start: u64) -> bool {
        let was_taken = |it: &SegmentId| self.fetches.peek(it).is_some_and(|it| it.was_taken);
        let taken = self.recent.iter().copied().filter(was_taken);
        let needed = match taken.map(|it| it.0.abs_diff(segment.0)).min() {
            Some(distance) if distance <= NEIGHBOUR_DISTANCE && start > WHOLE.start => 0,
            Some(_) => 1,
            None => 2,
        };
        let count = self.recent.iter().filter(|it| **it == segment).count();
        self.patience == PATIENCE && count >= needed && !was_taken(&segment)
    }
}

/// What was fetched from one segment.
#[derive(Debug, Default)]
struct Fetched {
    /// By the last request.
    last: Range<u64>,
    /// Along with what was asked for.
    along: Range<u64>,
    /// Requests that did not go on where another ended, since `along` was changed.
    scattered: u32,
    /// Whether a request had the greatest length.
    was_taken: bool,
}

impl Fetched {
    /// What to take for a read at `start` that goes on from no other, at least.
    fn scattered(&mut self, start: u64, patience: &mut u32) -> Range<u64> {
        self.scattered += 1;
        if self.along.contains(&start) {
            // The caches did not hold it. One or two may have been on their way when it was asked for.
            if self.scattered >= *patience {
                *self = Self::default();
                *patience = (*patience * 2).min(PATIENCE_MAX);
            }
            return start..start;
        }
        let in_front = self.along.start.checked_sub(start);
        match in_front.filter(|bytes| *bytes <= FETCH_BYTES_MAX) {
            Some(bytes) => {
                // What lies behind is not asked for again.
                *patience = (*patience / 2).max(PATIENCE);
                let end = start + bytes;
                self.along.start = if end <= FETCH_BYTES_MAX {
                    start.min(HEADER_BYTES as u64)
                } else {
                    start
                };
                self.scattered = 0;
                self.along.start..end
            }
            None if self.scattered >= *patience => {
                self.along = start..start + FETCH_BYTES_MAX;
                self.scattered = 0;
                self.along.clone()
            }
            None => start..start,
        }
    }
}

impl Scans {
    pub(super) fn new() -> Self {
        Self {
            last: Mutex::new(Last {
                fetches: LruCache::new(SEGMENTS_MAX),
                ended: None,
                patience: PATIENCE,
                recent: VecDeque::new(),
            }),
        }
    }

    /// What to fetch when `wanted` (bytes of the object, the beginning of a frame) is missing.
    pub(super) fn reach(&self, segment: SegmentId, wanted: Range<u64>) -> Range<u64> {
        let mut guard = self.last.lock();
        let last = &mut *guard;
        let ended = last.ended.take();
        let takes_all = WHOLE.contains(&wanted.start) && last.is_busy_in(segment, wanted.start);
        let fetched = last.fetches.get_or_insert_mut(segment, Fetched::default);
        let before = fetched.last.clone();
        // Its last frame was cut off, or the next one is the first that is missing.
        let goes_on =
            before.start < wanted.start && wanted.start.abs_diff(before.end) < PAGE_STRIDE as u64;
        let grown =
            |length: u64| wanted.start..wanted.start + (length * FACTOR).min(FETCH_BYTES_MAX);
        let taken = match ended.filter(|_| wanted.start == HEADER_BYTES as u64) {
            Some(ended) if before.end == 0 => grown(ended),
            _ if takes_all => {
                (fetched.along, fetched.scattered) = (WHOLE, 0);
                WHOLE
            }
            _ if goes_on => grown(before.end - before.start),
            _ => fetched.scattered(wanted.start, &mut last.patience),
        };
        let reach = taken.start..wanted.end.max(taken.end);
        fetched.last = reach.clone();
        fetched.was_taken |= reach.end - reach.start >= FETCH_BYTES_MAX;
        reach
    }

    /// A fetch has found the beginning of a frame of `frame_bytes`.
    pub(super) fn found(&self, segment: SegmentId, frame_bytes: u32) {
        if frame_bytes <= SMALL_FRAME_BYTES {
            let mut last = self.last.lock();
            last.recent.push_front(segment);
            last.recent.truncate(RECENT_MAX);
        }
    }

    /// A fetch that reached further than it had to met the end of its segment.
    pub(super) fn ended(&self, reach: &Range<u64>) {
        self.last.lock().ended = Some(reach.end - reach.start);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: SegmentId = SegmentId(1);

    #[test]
    fn fetches_grow_while_the_frames_follow_each_other() {
        let scans = Scans::new();
        let page = PAGE_STRIDE as u64;
        assert_eq!(scans.reach(S, 64..64 + page), 64..64 + page);
        // The frame that the end of the fetch cut through.
        let second = scans.reach(S, page - 1000..2 * page - 1000);
        assert_eq!(second, page - 1000..5 * page - 1000);
        let third = scans.reach(S, second.end - 7..second.end + page);
        assert_eq!(third.end - third.start, 16 * page);
        let fourth = scans.reach(S, third.end + 16..third.end + page);
        assert_eq!(fourth.end - fourth.start, FETCH_BYTES_MAX);
        scans.ended(&fourth);
        let next = scans.reach(SegmentId(2), 64..64 + page);
        assert_eq!(next, 64..64 + FETCH_BYTES_MAX, "the next segment");
        assert_eq!(scans.reach(SegmentId(3), 64..64 + page), 64..64 + page);
        // Another place of a segment.
        let other = page..2 * page;
        assert_eq!(scans.reach(S, other.clone()), other);
    }

    /// Lengths, in pages, of the fetches for single pages.
    fn lengths(scans: &Scans, pages: &[u64]) -> Vec<u64> {
        let page = PAGE_STRIDE as u64;
        let reach = |at: &u64| scans.reach(S, at * page..(at + 1) * page);
        let length = |reach: Range<u64>| (reach.end - reach.start) / page;
        pages.iter().map(reach).map(length).collect()
    }

    #[test]
    fn after_a_few_reads_here_and_there_the_rest_comes_along() {
        let scans = Scans::new();
        assert_eq!(lengths(&scans, &[50, 3, 40]), [1, 1, 1]);
        assert_eq!(
            lengths(&scans, &[20]),
            [FETCH_BYTES_MAX / PAGE_STRIDE as u64]
        );
        // All that is in front of it. Reads that were under way together want what has come by then.
        let page = PAGE_STRIDE as u64;
        assert_eq!(scans.reach(S, 9 * page..10 * page), 64..20 * page);
        assert_eq!(lengths(&scans, &[45, 30, 2]), [1, 1, 1]);
    }

    /// The indexes of the fetches from `segments` that take a whole one.
    fn whole_fetches(segments: &[u64], frame_bytes: u32) -> Vec<usize> {
        let (scans, page) = (Scans::new(), PAGE_STRIDE as u64);
        let is_whole = |index: &usize| {
            let (segment, start) = (SegmentId(segments[*index]), (60 - *index as u64) * page);
            let reach = scans.reach(segment, start..start + page);
            scans.found(segment, frame_bytes);
            reach == WHOLE
        };
        (0..segments.len()).filter(is_whole).collect()
    }

    #[test]
    fn only_small_frames_in_quick_succession_bring_a_whole_segment_and_only_once() {
        let tree = [1, 1, 1, 9, 9, 1, 9];
        assert_eq!(whole_fetches(&tree, 9000), [2, 4]);
        assert!(whole_fetches(&tree, 1 << 20).is_empty());
        let spread = Vec::from_iter(1..=10).repeat(3);
        assert!(whole_fetches(&spread, 9000).is_empty());
    }

    #[test]
    fn the_packed_neighbours_of_a_whole_segment_take_one_request_each() {
        let tree = [5, 5, 5, 6, 3, 8, 20];
        assert_eq!(whole_fetches(&tree, 9000), [2, 3, 4, 5]);
        assert!(whole_fetches(&tree, 1 << 20).is_empty());
    }

    #[test]
    fn where_memory_does_not_hold_the_rest_it_is_taken_less_often() {
        let scans = Scans::new();
        let whole = FETCH_BYTES_MAX / PAGE_STRIDE as u64;
        let here_and_there = |times: usize| [10, 30, 20, 40].repeat(times / 4);
        assert_eq!(lengths(&scans, &here_and_there(4)), [1, 1, 1, whole]);
        assert_eq!(lengths(&scans, &[50, 42, 48, 60]), [1; 4], "found out");
        let then = lengths(&scans, &here_and_there(8));
        assert_eq!(then.iter().filter(|length| **length > 1).count(), 1);
        assert_eq!(then[7], whole);
    }
}
