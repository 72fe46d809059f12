//! The read-ahead window of one sequential stream of reads. Pure.
//!
//! Two bounds apply. The *target* says how much read-ahead the reader needs: it grows while the
//! reader waits, and decays while it does not. The bytes that were read so far say how much the
//! reader has earned, which bounds what is wasted when it stops.

use std::ops::Range;

use super::window::ReadAheadOptions;

/// How far from the expected offset a read still belongs to the stream, in reads and in bytes. The
/// kernel sends the reads of its own read-ahead in parallel, and they arrive in any order.
const SLACK_READS: u64 = 8;
const SLACK_BYTES: u64 = 1 << 20;

/// The target of a reader that never waits.
const CALM_BYTES: u64 = 4 << 20;

/// The window as a multiple of the bytes read, and its growth in a round trip with a wait.
const GAIN: u64 = 4;

/// The target shrinks by one byte for so many bytes read.
const DECAY: u64 = 8;

/// The most that is requested on the strength of a prediction alone.
const GUESS_BYTES_MAX: u64 = 32 << 20;

/// A window is split into about this many requests, because object stores limit the bandwidth of
/// each connection. The bounds keep the cost per request small and match the default segment size.
const REQUESTS: u64 = 16;
const REQUEST_BYTES_MIN: u64 = 1 << 20;
const REQUEST_BYTES_MAX: u64 = 4 << 20;

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct Stream {
    /// From the first read to the furthest end of any read.
    span: Range<u64>,
    /// Bytes read, which are fewer than the span's if the reader skips some.
    bytes: u64,
    /// What was requested ahead since the reader last caught up with it.
    requested: Range<u64>,
    /// Where the stream will probably end. `None`: the handle has no history of seeks.
    predicted_end: Option<u64>,
    /// The window that needs no earning.
    head_start: u64,
    /// Whether the first read counts as sequential.
    is_from_start: bool,
    window: u64,
    target: u64,
    /// Waits before this offset say nothing new: their data was requested under an earlier target.
    judged_to: u64,
}

impl Stream {
    /// A stream that begins with a handle's first read, at offset 0.
    pub(super) fn from_start(head_start: u64) -> Self {
        Self {
            head_start: head_start.min(GUESS_BYTES_MAX),
            is_from_start: true,
            ..Self::after_seek(0, None)
        }
    }

    /// A stream at `offset` that will probably be `predicted` bytes long.
    pub(super) fn after_seek(offset: u64, predicted: Option<u64>) -> Self {
        Self {
            span: offset..offset,
            bytes: 0,
            requested: offset..offset,
            predicted_end: predicted.map(|length| offset.saturating_add(length)),
            head_start: predicted.unwrap_or(0).min(GUESS_BYTES_MAX),
            is_from_start: false,
            window: 0,
            target: CALM_BYTES,
            judged_to: 0,
        }
    }

    /// A step of a stride, whose `length` bytes the stride takes care of, after its first `read`.
    pub(super) fn step(read: Range<u64>, length: u64) -> Self {
        let end = read.start.saturating_add(length);
        Self {
            span: read.clone(),
            bytes: read.end - read.start,
            requested: end..end,
            ..Self::after_seek(read.start, Some(length))
        }
    }

    pub(super) fn span(&self) -> Range<u64> {
        self.span.clone()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_continued_by(&self, read: &Range<u64>) -> bool {
        let front = self.span.end;
        if self.requested.is_empty() {
            // Random reads in a small file come near each other, so only an exact match counts.
            return read.start == front;
        }
        let slack = (read.end - read.start).saturating_mul(SLACK_READS);
        // Reads skip what the kernel has cached.
        read.start.abs_diff(front) <= slack.min(SLACK_BYTES)
            || (front..self.requested.end).contains(&read.start)
            || self.has_gap_at(read.start)
    }

    /// Whether `offset` may be in a part of the predicted run that the reader has jumped over.
    fn has_gap_at(&self, offset: u64) -> bool {
        self.bytes < self.span.end - self.span.start
            && self.span.contains(&offset)
            && self.predicted_end.is_some_and(|end| offset < end)
    }

    /// Whether a read at `offset` is probably the last part of this run, which has only just begun.
    /// `memcpy` from a memory map touches both ends of its source before it copies the middle.
    pub(super) fn may_end_at(&self, offset: u64) -> bool {
        self.predicted_end.is_some_and(|end| {
            let reach = end.saturating_add(end - self.span.start);
            self.bytes <= SLACK_BYTES && self.span.end < end && (end..reach).contains(&offset)
        })
    }

    /// Takes over a short stream that this one has run into. Returns whether it has.
    pub(super) fn absorb(&mut self, other: &Self) -> bool {
        let is_reached = (self.span.start..=self.span.end).contains(&other.span.start);
        if !is_reached || other.bytes > 2 * SLACK_BYTES {
            return false;
        }
        self.span.end = self.span.end.max(other.span.end);
        self.bytes = (self.bytes + other.bytes).min(self.span.end - self.span.start);
        true
    }

    /// Takes a read of a file of `size` bytes, and returns the requests to send ahead of it.
    pub(super) fn advance(
        &mut self,
        read: Range<u64>,
        size: u64,
        options: ReadAheadOptions,
    ) -> Vec<Range<u64>> {
        let (length, before) = (read.end - read.start, self.bytes);
        self.span.end = self.span.end.max(read.end);
        self.bytes = (self.bytes + length).min(self.span.end - self.span.start);
        if self.target > CALM_BYTES {
            self.target = self.target.saturating_sub(length / DECAY).max(CALM_BYTES);
        }
        let earned = |bytes: u64| bytes.min(self.target).max(options.bytes_min);
        let front = self.span.end;
        let (window, end) = match self.predicted_end {
            Some(end) if front <= end => (earned(before).max(self.head_start), end.min(size)),
            _ if self.is_from_start => {
                let window = earned(self.bytes.saturating_mul(GAIN));
                (window.max(self.head_start), size)
            }
            _ if before == 0 => (0, size),
            // A reader that seeks often will probably stop soon.
            Some(end) => (earned(before.saturating_sub(end - self.span.start)), size),
            None => (earned(before.saturating_mul(GAIN)), size),
        };
        self.window = window.min(options.bytes_max);
        self.request(end)
    }

    /// Requests what the window has room for, up to `end`.
    fn request(&mut self, end: u64) -> Vec<Range<u64>> {
        let front = self.span.end;
        let from = self.requested.end.max(front);
        let piece = (self.window.min(end.saturating_sub(front)) / REQUESTS).next_power_of_two();
        let piece = piece.clamp(REQUEST_BYTES_MIN, REQUEST_BYTES_MAX);
        let until = match front.saturating_add(self.window) {
            until if until >= end => end,
            // Aligned requests do not straddle the segments of a file that was written in order.
            until if self.window >= 2 * piece => until / piece * piece,
            // A small window is refilled in halves, so that not every read causes a request.
            until if from - front <= self.window / 2 => until,
            _ => from,
        };
        if from >= until {
            return Vec::new();
        }
        if self.requested.end < from {
            self.requested.start = from;
        }
        self.requested.end = until;
        let clip = |n: u64| (n * piece).max(from)..(n * piece).saturating_add(piece).min(until);
        (from / piece..until.div_ceil(piece)).map(clip).collect()
    }

    /// See [`super::window::ReadAhead::waited`].
    pub(super) fn waited(&mut self, offset: u64, is_on_its_way: bool, options: ReadAheadOptions) {
        if offset < self.judged_to {
            return;
        }
        if !is_on_its_way && self.requested.contains(&offset) {
            self.target = (self.window / 2).max(options.bytes_min);
            self.head_start = 0;
        } else {
            self.target = self.target.max(self.window.saturating_mul(GAIN));
            self.target = self.target.min(options.bytes_max.max(CALM_BYTES));
        }
        self.judged_to = self.requested.end;
    }

    /// See [`super::window::ReadAhead::retract`].
    pub(super) fn retract(&mut self, offset: u64) {
        if self.requested.contains(&offset) {
            self.requested.end = offset;
        }
    }
}
