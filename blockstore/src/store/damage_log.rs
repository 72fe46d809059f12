//! Keeps one damaged frame from filling the log with a line for each page of each attempt.

use std::hash::Hash;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use lru::LruCache;
use parking_lot::Mutex;

/// Several times the frames that one reader has in flight.
const FRAMES_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("the number is not 0");

/// Lasting damage shows up again in the log, for whoever reads only its end.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// When the damage of each frame, or of each copy of one, was last logged.
#[derive(Debug)]
pub(super) struct DamageLog<K: Hash + Eq>(Mutex<LruCache<K, Instant>>);

impl<K: Hash + Eq> DamageLog<K> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::new(FRAMES_MAX)))
    }

    /// Whether the caller should log the frame now.
    pub(super) fn is_due(&self, frame: K) -> bool {
        let mut logged = self.0.lock();
        let last = logged.get(&frame);
        let is_due = last.is_none_or(|at| at.elapsed() >= REPEAT_AFTER);
        if is_due {
            logged.put(frame, Instant::now());
        }
        is_due
    }
}
