//! Tracks how well the disk keeps up with the downloads, to choose direct I/O and the queue's length.
//!
//! A direct write waits for the disk and holds up the writer's queue, which skips files when it is
//! full. The page cache therefore absorbs the writes whenever the disk is behind.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::disk_file::Io;

/// A longer queue means that the disk is behind.
const QUEUED_BYTES_MAX: u64 = 12 << 20;

/// After a direct write that took longer, the page cache absorbs the writes for a while. Downloads
/// fill the queue in little more time.
const WRITE_TIME_MAX: Duration = Duration::from_millis(25);
const BUFFERED_FOR: Duration = Duration::from_secs(2);

/// Read-ahead may queue what the writer finishes in this time. A fast writer then absorbs a
/// burst of downloads, and a slow one does not take the memory that read-ahead needs.
const QUEUED_FOR: Duration = Duration::from_millis(200);

/// What the disk has yet to write.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    pub(super) queued_bytes: u64,
    /// Earlier buffered writes have not reached the disk.
    pub(super) has_dirty_files: bool,
}

/// What recent writes have shown of the disk's speed.
#[derive(Debug, Default)]
pub(super) struct Pace {
    buffered_until: Option<Instant>,
    /// The end and the length of each write within [`QUEUED_FOR`], oldest first.
    written: VecDeque<(Instant, u64)>,
}

impl Pace {
    pub(super) fn choose(&self, backlog: Backlog, now: Instant) -> Io {
        let is_behind = backlog.queued_bytes > QUEUED_BYTES_MAX
            || backlog.has_dirty_files
            || self.buffered_until.is_some_and(|until| now <= until);
        if is_behind { Io::Buffered } else { Io::Direct }
    }

    /// The bytes that the writer can be expected to finish soon.
    pub(super) fn queue_bytes(&self, now: Instant) -> u64 {
        let recent = self
            .written
            .iter()
            .filter(|(end, _)| now - *end <= QUEUED_FOR);
        recent.map(|(_, bytes)| bytes).sum()
    }

    pub(super) fn record(&mut self, how: Io, write: Range<Instant>, bytes: u64) {
        self.written.push_back((write.end, bytes));
        let is_old = |(end, _): &mut (Instant, u64)| write.end - *end > QUEUED_FOR;
        while self.written.pop_front_if(is_old).is_some() {}
        if how == Io::Direct && write.end - write.start > WRITE_TIME_MAX {
            self.buffered_until = Some(write.end + BUFFERED_FOR);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_of_either_kind_goes_to_the_page_cache() {
        let choose = |queued_bytes, has_dirty_files| {
            let backlog = Backlog {
                queued_bytes,
                has_dirty_files,
            };
            Pace::default().choose(backlog, Instant::now())
        };
        assert_eq!(choose(QUEUED_BYTES_MAX, false), Io::Direct);
        assert_eq!(choose(QUEUED_BYTES_MAX + 1, false), Io::Buffered);
        assert_eq!(choose(0, true), Io::Buffered);
    }

    #[test]
    fn only_a_slow_direct_write_suspends_direct_io_and_only_for_a_while() {
        let (mut pace, start, idle) = (Pace::default(), Instant::now(), Backlog::default());
        let end = start + 2 * WRITE_TIME_MAX;
        pace.record(Io::Direct, start..start + WRITE_TIME_MAX, 1);
        pace.record(Io::Buffered, start..end, 1);
        assert_eq!(pace.choose(idle, end), Io::Direct);

        pace.record(Io::Direct, start..end, 1);
        assert_eq!(pace.choose(idle, end + BUFFERED_FOR), Io::Buffered);
        assert_eq!(pace.choose(idle, end + 2 * BUFFERED_FOR), Io::Direct);
    }

    #[test]
    fn the_queue_follows_the_writers_speed_and_shrinks_when_it_hangs() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        let at = |step: u32| start + QUEUED_FOR / 10 * step;
        for step in 0..100 {
            pace.record(Io::Buffered, at(step)..at(step + 1), 4);
        }
        assert_eq!(pace.written.len(), 11);
        let queues = [100, 105, 111].map(|step| pace.queue_bytes(at(step)));
        assert_eq!(queues, [44, 24, 0]);
    }
}
