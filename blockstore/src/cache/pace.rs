//! Chooses direct I/O for cache files only while the disk keeps up with the downloads.
//!
//! A direct write waits for the disk and holds up the writer's queue, which skips files when it is
//! full. The page cache therefore absorbs the writes whenever the disk is behind.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::disk_file::Io;

/// A longer queue means that the disk is behind.
const QUEUED_BYTES_MAX: u64 = 12 << 20;

/// After a direct write that took longer, the page cache absorbs the writes for a while. Downloads
/// fill the queue in little more time.
const WRITE_TIME_MAX: Duration = Duration::from_millis(25);
const BUFFERED_FOR: Duration = Duration::from_secs(2);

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
}

impl Pace {
    pub(super) fn choose(&self, backlog: Backlog, now: Instant) -> Io {
        let is_behind = backlog.queued_bytes > QUEUED_BYTES_MAX
            || backlog.has_dirty_files
            || self.buffered_until.is_some_and(|until| now <= until);
        if is_behind { Io::Buffered } else { Io::Direct }
    }

    pub(super) fn record(&mut self, how: Io, write: Range<Instant>) {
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
        pace.record(Io::Direct, start..start + WRITE_TIME_MAX);
        pace.record(Io::Buffered, start..end);
        assert_eq!(pace.choose(idle, end), Io::Direct);

        pace.record(Io::Direct, start..end);
        assert_eq!(pace.choose(idle, end + BUFFERED_FOR), Io::Buffered);
        assert_eq!(pace.choose(idle, end + 2 * BUFFERED_FOR), Io::Direct);
    }
}
