//! Finds the threads that may hold a directory lock or the rename lock without having said so.
//!
//! The kernel takes the locks of a namespace operation first. It then looks up the names and checks
//! permissions, and only then sends the operation. Until that moment the requests look like those
//! of any path walk. Waiting for all walks would slow down every move, so only the kernel's retry
//! waits, and only for the walks that were under way when it began. The thread that made the first
//! attempt fail is either among them or known as a rival by then.

use std::time::{Duration, Instant};

use lru::LruCache;

use super::{QUIET, WAIT_MAX};
use crate::kernel::THREADS_MAX;

/// The most requests under the locks of a rename: two lookups, the attributes and ACLs of four
/// inodes, and the rename itself.
const STEPS_MAX: u64 = 11;

/// A second lookup of a moved directory by the same thread within this time counts as the retry.
const RETRY_WITHIN: Duration = WAIT_MAX.saturating_mul(2);

#[derive(Default)]
struct Walk {
    /// Counts the thread's requests. It jumps by [`STEPS_MAX`] when a walk ends.
    steps: u64,
    /// When the last request arrived or was answered. `None` after a walk.
    seen: Option<Instant>,
    is_waiting: bool,
    /// The directories that this walk has tried to move, and when.
    tried: Vec<(u64, Instant)>,
}

impl Walk {
    fn busy_until(&self, now: Instant) -> Option<Instant> {
        let active = if self.is_waiting { now } else { self.seen? };
        Some(active + QUIET).filter(|until| now < *until)
    }
}

/// A thread that may be about to send a namespace operation.
pub(super) struct Suspect {
    pub(super) thread: u32,
    /// It is cleared when its count of requests exceeds this.
    cleared_at: u64,
}

/// See the module.
pub(super) struct Walks(LruCache<u32, Walk>);

impl Default for Walks {
    fn default() -> Self {
        Self(LruCache::new(THREADS_MAX))
    }
}

impl Walks {
    /// `thread` has sent a request that may hold a lock.
    pub(super) fn step(&mut self, thread: u32, now: Instant) {
        let walk = self.0.get_or_insert_mut(thread, Walk::default);
        walk.steps += 1;
        walk.seen = Some(now);
    }

    /// `thread` holds no lock, or has said which ones it holds.
    pub(super) fn end(&mut self, thread: u32) {
        if let Some(walk) = self.0.peek_mut(&thread) {
            walk.steps += STEPS_MAX;
            walk.seen = None;
            walk.tried.clear();
        }
    }

    pub(super) fn set_waiting(&mut self, thread: u32, is_waiting: bool, now: Instant) {
        let walk = self.0.get_or_insert_mut(thread, Walk::default);
        (walk.is_waiting, walk.seen) = (is_waiting, Some(now));
    }

    /// Records that `mover` tries to move `directory`. Returns the threads to wait for.
    pub(super) fn suspects(&mut self, mover: u32, directory: u64, now: Instant) -> Vec<Suspect> {
        let tried = &mut self.0.get_or_insert_mut(mover, Walk::default).tried;
        tried.retain(|(_, at)| now < *at + RETRY_WITHIN);
        let is_retry = tried.iter().any(|(before, _)| *before == directory);
        tried.push((directory, now));
        if !is_retry {
            return Vec::new();
        }
        self.0
            .iter()
            .filter(|(thread, walk)| **thread != mover && walk.busy_until(now).is_some())
            .map(|(thread, walk)| Suspect {
                thread: *thread,
                cleared_at: walk.steps + STEPS_MAX,
            })
            .collect()
    }

    /// Until when a move has to wait for `suspect` if nothing else happens.
    pub(super) fn busy_until(&self, suspect: &Suspect, now: Instant) -> Option<Instant> {
        let walk = self.0.peek(&suspect.thread)?;
        walk.busy_until(now)
            .filter(|_| walk.steps <= suspect.cleared_at && walk.seen.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOVER: u32 = 1;
    const OTHER: u32 = 2;

    /// The retry of a move, while another thread waits for a lookup.
    fn retry() -> (Walks, Suspect, Instant) {
        let (mut walks, now) = (Walks::default(), Instant::now());
        walks.step(MOVER, now);
        walks.step(OTHER, now);
        walks.set_waiting(OTHER, true, now);
        assert!(walks.suspects(MOVER, 7, now).is_empty());
        let suspect = walks.suspects(MOVER, 7, now).pop().unwrap();
        (walks, suspect, now)
    }

    #[test]
    fn a_retry_is_recognized_in_a_path_with_two_moved_directories_but_not_after_an_open() {
        let (mut walks, _, now) = retry();
        assert!(walks.suspects(MOVER, 8, now).is_empty());
        assert_eq!(walks.suspects(MOVER, 7, now).len(), 1);
        assert_eq!(walks.suspects(MOVER, 8, now).len(), 1);
        walks.end(MOVER);
        assert!(walks.suspects(MOVER, 8, now).is_empty());
    }

    #[test]
    fn a_retry_waits_for_a_slow_lookup_and_until_its_thread_is_quiet() {
        let (mut walks, suspect, now) = retry();
        let answered = now + 10 * QUIET;
        assert!(walks.busy_until(&suspect, answered).is_some());
        walks.set_waiting(OTHER, false, answered);
        assert_eq!(walks.busy_until(&suspect, answered), Some(answered + QUIET));
        assert_eq!(walks.busy_until(&suspect, answered + QUIET), None);
    }

    #[test]
    fn a_retry_does_not_wait_for_a_thread_that_keeps_looking_or_for_its_next_walk() {
        let (mut walks, suspect, now) = retry();
        (0..STEPS_MAX).for_each(|_| walks.step(OTHER, now));
        assert!(walks.busy_until(&suspect, now).is_some());
        walks.step(OTHER, now);
        assert_eq!(walks.busy_until(&suspect, now), None);

        let (mut walks, suspect, now) = retry();
        walks.end(OTHER);
        walks.step(OTHER, now);
        assert_eq!(walks.busy_until(&suspect, now), None);
    }
}
