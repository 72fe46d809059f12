//! Paths through directories that other mounts remove.
//!
//! The kernel may know a directory for a moment after it was removed. An operation in it is answered with ESTALE: then the kernel looks the
//! whole path up anew, once. If the directory that it finds is removed, too, before the operation comes again, that is no stale
//! knowledge: there is no such directory, and programs are told ENOENT. Whoever creates a file is told so twice: the kernel looks for
//! the name first, and takes ENOENT for leave to create it.

use std::time::{Duration, Instant};

use super::reopen::is_the_kernels;
use super::{Kernel, Threads};
use crate::errno::{Errno, FsResult};

/// A thread that has not come again by then was told something else. On a machine without processor time to spare a second look takes
/// seconds.
const LOOKS_WITHIN: Duration = Duration::from_secs(10);

/// Directories that a thread has found last: those that its operation names are the last of a path.
const FOUND_MAX: usize = 64;

/// Which directories threads that were answered with ESTALE have found since, and when that was. No files: one that is gone may have been
/// replaced, and then its name is still there.
pub(super) type LookingAgain = Threads<Again>;

pub(super) struct Again {
    since: Instant,
    found: Vec<u64>,
    /// It was told that a name is not there, since the directory is not: whatever it looks for next is another matter.
    told: bool,
}

impl LookingAgain {
    fn begin(&self, thread: u32) {
        let again = Again {
            since: Instant::now(),
            found: Vec::new(),
            told: false,
        };
        self.0.lock().put(thread, again);
    }

    /// The thread's lookup was answered with this directory.
    pub(super) fn found(&self, thread: u32, ino: u64) {
        let mut threads = self.0.lock();
        match threads.peek_mut(&thread) {
            Some(again) if again.told || again.since.elapsed() >= LOOKS_WITHIN => {
                threads.pop(&thread);
            }
            Some(again) => {
                if again.found.len() == FOUND_MAX {
                    again.found.remove(0);
                }
                again.found.push(ino);
            }
            None => {}
        }
    }

    /// What the thread has found anew, if it is looking again.
    fn end(&self, thread: u32) -> Vec<u64> {
        let known = self.0.lock().pop(&thread);
        known.map_or_else(Vec::new, |again| again.found)
    }

    /// Whether `directory`, where the thread looks for a name and which is gone, was found when it looked again.
    fn tell(&self, thread: u32, directory: u64) -> bool {
        let mut threads = self.0.lock();
        let Some(again) = threads.peek_mut(&thread) else {
            return false;
        };
        if again.told {
            threads.pop(&thread);
            return false;
        }
        again.told = again.found.contains(&directory);
        again.told
    }
}

impl Kernel {
    /// The answer to an operation of `thread` that goes by names in `directories`.
    pub(crate) async fn by_path<T>(
        &self,
        thread: u32,
        directories: &[u64],
        operation: impl Future<Output = FsResult<T>>,
    ) -> FsResult<T> {
        let _changing = self.moves.changing(thread, directories);
        match operation.await {
            Err(Errno::STALE) => Err(self.vanished(thread, directories)),
            done => {
                self.looking_again.end(thread);
                done
            }
        }
    }

    /// What `thread` is told when it looks for a name in a directory that is gone.
    pub(super) fn absent(&self, thread: u32, directory: u64) -> Errno {
        match self.looking_again.tell(thread, directory) {
            true => Errno::NOENT,
            false => self.vanished(thread, &[directory]),
        }
    }

    /// What `thread` is told when one of `directories`, which its path goes through, is gone.
    pub(crate) fn vanished(&self, thread: u32, directories: &[u64]) -> Errno {
        let found = self.looking_again.end(thread);
        if directories.iter().any(|ino| found.contains(ino)) {
            return Errno::NOENT;
        }
        if thread != 0 && !is_the_kernels(thread) {
            self.looking_again.begin(thread);
        }
        Errno::STALE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_looks_again_is_remembered() {
        let threads = LookingAgain::default();
        threads.found(1, 7);
        assert!(threads.end(1).is_empty());
        threads.begin(1);
        threads.found(1, 7);
        threads.found(2, 8);
        assert_eq!(threads.end(1), [7]);
        assert!(threads.end(1).is_empty());
    }

    #[test]
    fn who_creates_a_file_is_told_twice_that_its_directory_is_gone() {
        let threads = LookingAgain::default();
        threads.begin(1);
        threads.found(1, 7);
        assert!(threads.tell(1, 7), "it looks for the name");
        assert_eq!(threads.end(1), [7], "it creates the file");
        threads.begin(1);
        threads.found(1, 7);
        assert!(threads.tell(1, 7));
        threads.found(1, 8);
        assert!(threads.end(1).is_empty(), "it has gone on to another path");
    }

    #[test]
    fn a_second_look_may_take_seconds() {
        let threads = LookingAgain::default();
        threads.begin(1);
        threads.0.lock().peek_mut(&1).unwrap().since -= Duration::from_secs(3);
        threads.found(1, 7);
        assert_eq!(threads.end(1), [7]);
    }
}
