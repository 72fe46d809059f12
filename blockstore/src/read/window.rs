//! Decides what to read ahead of one open file, from the pattern of its reads. Pure.
//!
//! Reads that follow each other form a stream, and a handle may have several. After a seek, the
//! lengths of the previous streams predict how much will be read there. Equal seeks form a stride.
//!
//! Offsets are the file's, not a frame's: the caller turns the answer into extents, and those into ranges to prefetch.

use std::ops::Range;

use super::shuffle::Shuffle;
use super::stream::Stream;

/// Bounds of a window.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadAheadOptions {
    /// The first window, bytes.
    pub bytes_min: u64,
    /// The largest, bytes: what is in flight or unread ahead of a sequential reader.
    pub bytes_max: u64,
}

impl Default for ReadAheadOptions {
    fn default() -> Self {
        Self {
            bytes_min: 128 << 10,
            bytes_max: 8 << 20,
        }
    }
}

/// Streams that a handle follows at once, for threads that share a descriptor or a memory map.
const STREAMS_MAX: usize = 32;

/// The most recent streams that a prediction is made from.
const HISTORY: usize = 5;

/// Shorter predictions are not acted on: the kernel's own requests are about as large.
const PREDICTION_BYTES_MIN: u64 = 256 << 10;

/// A stream has ended if a later one has read this much while it read nothing.
const OVERTAKEN_BYTES: u64 = 4 << 20;

/// Longer runs are left to the prediction, which splits them into parallel requests.
const STEP_BYTES_MAX: u64 = 4 << 20;

/// Steps of a stride fetched ahead at first, and at most.
const STEPS_MIN: u64 = 2;
const STEPS_MAX: u64 = 32;

/// Reads of the same length at the same distance.
#[derive(Clone, Copy, Debug)]
struct Stride {
    /// From the beginning of one run to that of the next, bytes.
    step: i64,
    /// Bytes of a run.
    length: u64,
    /// Steps to fetch ahead; 0: the distance was seen once only.
    depth: u64,
    /// Steps ahead that were asked for already.
    asked: u64,
}

/// A stream, with its age counted in reads of the handle.
#[derive(Clone, Debug)]
struct Tracked {
    stream: Stream,
    first_read: u64,
    last_read: u64,
    /// It only serves predictions. A read that happens to continue it begins another stream.
    has_ended: bool,
}

/// One open file's window.
#[derive(Clone, Debug)]
pub struct ReadAhead {
    options: ReadAheadOptions,
    /// The most recently read one is last.
    streams: Vec<Tracked>,
    stride: Option<Stride>,
    pub(crate) shuffle: Shuffle,
    /// See [`Self::set_feeds_kernel`].
    pub(crate) feeds_kernel: bool,
    reads: u64,
    /// The first window of a first read at offset 0.
    head_start: u64,
    /// The last offset whose extents were reported as unknown.
    unknown_from: Option<u64>,
}

impl ReadAhead {
    /// A window before the first read.
    pub fn new(options: ReadAheadOptions) -> Self {
        Self {
            options,
            streams: Vec::new(),
            stride: None,
            shuffle: Shuffle::default(),
            feeds_kernel: false,
            reads: 0,
            head_start: 0,
            unknown_from: None,
        }
    }

    /// No window shall be larger than this from now on.
    pub fn limit(&mut self, bytes_max: u64) {
        self.options.bytes_max = bytes_max;
    }

    /// Says whether the kernel caches what is read from now on, as it does for a mount without
    /// O_DIRECT. More of the read-ahead may then wait for the disk tier's writer.
    #[doc(hidden)]
    pub fn set_feeds_kernel(&mut self, feeds_kernel: bool) {
        self.feeds_kernel = feeds_kernel;
    }

    /// The reader asks for `[offset, offset + length)` of a file of `size` bytes. Returns the ranges
    /// to prefetch now, most urgent first. Each is meant to be a request of its own.
    ///
    /// A first read at offset 0 counts as sequential; elsewhere the second of two adjacent reads
    /// does. Two seeks by the same distance, with runs of the same length, begin a stride.
    pub fn read(&mut self, offset: u64, length: u64, size: u64) -> Vec<Range<u64>> {
        let read = offset..offset.saturating_add(length).min(size).max(offset);
        self.reads += 1;
        let continues = |it: &Tracked| !it.has_ended && it.stream.is_continued_by(&read);
        let Some(index) = self.streams.iter().rposition(continues) else {
            return self.seek(read, size);
        };
        let mut current = self.streams.remove(index);
        current.last_read = self.reads;
        let before = current.stream.bytes();
        let ahead = current.stream.advance(read, size, self.options);
        self.streams
            .retain(|other| !current.stream.absorb(&other.stream));
        let (span, bytes) = (current.stream.span(), current.stream.bytes());
        self.shuffle.advance(span, before..bytes);
        if bytes >= OVERTAKEN_BYTES {
            for other in &mut self.streams {
                other.has_ended |= other.last_read < current.first_read;
            }
        }
        self.streams.push(current);
        ahead
    }

    /// The read at `offset` had to wait. `is_on_its_way` says whether read-ahead was fetching its
    /// data, so that the window was too small. Data that was requested and is not on its way was
    /// evicted, so the window was too large.
    pub(crate) fn waited(&mut self, offset: u64, is_on_its_way: bool) {
        let mut streams = self.streams.iter_mut().rev();
        if let Some(current) = streams.find(|it| it.stream.span().contains(&offset)) {
            current.stream.waited(offset, is_on_its_way, self.options);
        }
    }

    /// The ranges from `offset` on that the last read returned were not prefetched. A later read
    /// returns them again.
    pub(crate) fn retract(&mut self, offset: u64) {
        if let Some(current) = self.streams.last_mut() {
            current.stream.retract(offset);
        }
    }

    /// Records that the extents from `offset` on are unknown. Returns whether that is news.
    pub(crate) fn note_unknown(&mut self, offset: u64) -> bool {
        self.unknown_from.replace(offset) != Some(offset)
    }

    /// Whether nothing was read yet.
    pub(crate) fn is_new(&self) -> bool {
        self.reads == 0
    }

    /// Sets the first window, for a file that will probably be read from start to end.
    pub(crate) fn set_head_start(&mut self, bytes: u64) {
        self.head_start = bytes;
    }

    /// The bytes that the stream of the last read has covered.
    pub(crate) fn current_span(&self) -> Range<u64> {
        self.streams.last().map_or(0..0, |it| it.stream.span())
    }

    /// A read that continues no stream begins one.
    fn seek(&mut self, read: Range<u64>, size: u64) -> Vec<Range<u64>> {
        let (stream, ahead) = if self.streams.is_empty() && read.start == 0 {
            let mut stream = Stream::from_start(self.head_start);
            let ahead = stream.advance(read, size, self.options);
            (stream, ahead)
        } else if let Some((length, steps)) = self.next_steps(read.start, size) {
            (Stream::step(read, length), steps)
        } else {
            let predicted = match self.streams.last() {
                Some(last) if last.stream.may_end_at(read.start) => Some(0),
                _ => self.predicted_length(),
            };
            let mut stream = Stream::after_seek(read.start, predicted);
            let ahead = stream.advance(read, size, self.options);
            (stream, ahead)
        };
        if self.streams.len() == STREAMS_MAX {
            self.streams.remove(0);
        }
        self.streams.push(Tracked {
            stream,
            first_read: self.reads,
            last_read: self.reads,
            has_ended: false,
        });
        ahead
    }

    /// How long the next stream will be, or `None` without a history. The longest recent one is the
    /// best guess, and twice the shortest bounds what a wrong guess wastes. One outlier at either
    /// end is ignored.
    fn predicted_length(&self) -> Option<u64> {
        let recent = self.streams.iter().rev().take(HISTORY);
        let mut lengths: Vec<u64> = recent.map(|it| it.stream.bytes()).collect();
        lengths.sort_unstable();
        let [.., second, longest] = lengths[..] else {
            return None;
        };
        let long = match longest - second <= second / 4 {
            true => longest,
            false => second,
        };
        let short = lengths[usize::from(lengths.len() == HISTORY)];
        match long.min(short.saturating_mul(2)) {
            ..PREDICTION_BYTES_MIN => Some(0),
            length => Some(length),
        }
    }

    /// If a seek to `offset` keeps a stride: the length of its runs, and the steps to prefetch.
    fn next_steps(&mut self, offset: u64, size: u64) -> Option<(u64, Vec<Range<u64>>)> {
        let run = self.current_span();
        let length = run.end - run.start;
        let step = i64::try_from(offset)
            .ok()
            .zip(i64::try_from(run.start).ok())
            .map(|(offset, start)| offset - start)
            .filter(|step| length > 0 && step.unsigned_abs() >= length);
        let again = |stride: &Stride| step == Some(stride.step) && length == stride.length;
        let Some(mut stride) = self.stride.take().filter(again) else {
            self.stride = step.map(|step| Stride {
                step,
                length,
                depth: 0,
                asked: 0,
            });
            return None;
        };
        let most = (self.options.bytes_max / length).min(STEPS_MAX);
        if most == 0 || length > STEP_BYTES_MAX {
            return None;
        }
        stride.depth = (stride.depth * 2).clamp(STEPS_MIN, STEPS_MAX).min(most);
        stride.asked = stride.asked.saturating_sub(1);
        let place = |ahead: u64| {
            let from = offset.checked_add_signed(stride.step.checked_mul(ahead as i64)?)?;
            (from < size).then(|| from..from.saturating_add(length).min(size))
        };
        let steps = (stride.asked + 1..=stride.depth).map_while(place).collect();
        stride.asked = stride.asked.max(stride.depth);
        self.stride = Some(stride);
        Some((length, steps))
    }
}

#[cfg(test)]
mod tests;
