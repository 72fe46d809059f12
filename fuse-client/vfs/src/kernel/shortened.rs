//! The files that a crash may have shortened, until the kernel has learned their size.
//!
//! The kernel ignores a size in a reply that a write has overlapped, and does not say so. The mount
//! hears of a write only some time after it began, so it has to go by a quiet time around a reply.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::journal::{Journal, Kind, Mark};

/// The calls that a crash has held up all continue at once, and may overlap for this long.
const RECOVERY: Duration = Duration::from_secs(2);

/// A write has ended in the kernel this long after it arrived.
const UNTIL_WRITTEN: Duration = Duration::from_millis(50);

struct File {
    /// From then on, the kernel takes the size from attributes.
    takes_attr: Instant,
    /// From then on, it takes the size from a short read. That needs a longer quiet time, because
    /// a write that starts during the read waits for its pages, unseen by the mount.
    takes_read: Instant,
    _mark: Mark,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Shortened {
    /// Saves the lock in a mount that has never crashed.
    has_any: AtomicBool,
    files: Mutex<HashMap<u64, File>>,
}

impl Shortened {
    /// Adds a file, before the first request.
    pub(crate) fn add(&self, journal: &Journal, ino: u64, now: Instant) {
        let file = File {
            takes_attr: now + RECOVERY,
            takes_read: now + RECOVERY,
            _mark: journal.mark(Kind::Shortened, ino, 0),
        };
        self.files.lock().insert(ino, file);
        self.has_any.store(true, Ordering::Release);
    }

    pub(crate) fn has(&self, ino: u64) -> bool {
        self.has_any.load(Ordering::Acquire) && self.files.lock().contains_key(&ino)
    }

    pub(crate) fn all(&self) -> Vec<u64> {
        self.files.lock().keys().copied().collect()
    }

    /// Records that the kernel's size of the file is not too large.
    pub(crate) fn remove(&self, ino: u64) {
        if self.has_any.load(Ordering::Acquire) {
            self.files.lock().remove(&ino);
        }
    }

    /// Records that a write has arrived, even if it fails.
    pub(crate) fn written(&self, ino: u64, now: Instant) {
        if let Some(file) = self.files.lock().get_mut(&ino) {
            file.takes_attr = file.takes_attr.max(now + UNTIL_WRITTEN);
            file.takes_read = now + RECOVERY;
        }
    }

    /// Records that the kernel is about to get the file's attributes.
    pub(super) fn told(&self, ino: u64, now: Instant) {
        if self.is(ino, |file| now >= file.takes_attr) {
            self.remove(ino);
        }
    }

    /// Whether a write may overlap a read of the file, if a program has it open for writing.
    pub(super) fn is_busy(&self, ino: u64, now: Instant) -> bool {
        self.is(ino, |file| now < file.takes_read)
    }

    fn is(&self, ino: u64, test: impl FnOnce(&File) -> bool) -> bool {
        self.has_any.load(Ordering::Acquire) && self.files.lock().get(&ino).is_some_and(test)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attributes_in_a_quiet_time_after_the_recovery_prove_the_size() {
        let (files, start) = (Shortened::default(), Instant::now());
        files.add(&Journal::default(), 7, start);
        files.told(7, start + RECOVERY / 2);
        assert!(files.has(7) && files.is_busy(7, start));
        let later = start + RECOVERY * 5;
        assert!(!files.is_busy(7, later));

        files.written(7, later);
        files.told(7, later + UNTIL_WRITTEN / 2);
        assert!(files.is_busy(7, later + UNTIL_WRITTEN));
        files.told(7, later + UNTIL_WRITTEN);
        assert!(!files.has(7) && !files.is_busy(7, later));
    }
}
