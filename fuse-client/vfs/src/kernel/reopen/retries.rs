//! The retries that the mount expects after ESTALE, and the pins that it keeps for them. Pure.
//!
//! All callers outside the mount's PID namespace are thread 0. Nothing that one of them does ends
//! another's retry, so knowing the thread only lets the mount release a pin sooner.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

/// How long the kernel may take for each step of a retry. Nothing tells the mount that a call such
/// as `stat` has ended, and a pin keeps a deleted file's space in use. A later open of the
/// pinned inode would also pass for the retry, and skip the check for an outdated path.
pub(super) const RETRY_WITHIN: Duration = Duration::from_secs(10);

/// Each entry has the time of its last use.
struct Thread<P> {
    failed: HashMap<u64, Instant>,
    /// Names in any directory, which may have been replaced too, and whether the caller may write.
    names: HashMap<Bytes, (bool, Instant)>,
    pins: HashMap<u64, (P, Instant)>,
    other_names: u32,
}

/// A retry can meet other names than the one that failed: a symlink before it, or the file behind
/// it. This many further names are pinned too. The limit spares a scan that follows.
const OTHER_NAMES_MAX: u32 = 64;

/// See the module.
pub(in crate::kernel) struct Retries<P> {
    threads: HashMap<u32, Thread<P>>,
    has_sweeper: bool,
}

impl<P> Default for Retries<P> {
    fn default() -> Self {
        Self {
            threads: HashMap::new(),
            has_sweeper: false,
        }
    }
}

impl<P: Clone> Retries<P> {
    /// Records an ESTALE for `ino`. Returns whether the caller has to start calling [`Self::sweep`].
    pub(super) fn expect(
        &mut self,
        thread: u32,
        ino: u64,
        names: Vec<Bytes>,
        write: bool,
        now: Instant,
    ) -> bool {
        let known = self.threads.entry(thread).or_insert_with(|| Thread {
            failed: HashMap::new(),
            names: HashMap::new(),
            pins: HashMap::new(),
            other_names: 0,
        });
        known.other_names = OTHER_NAMES_MAX;
        known.failed.insert(ino, now);
        known
            .names
            .extend(names.into_iter().map(|it| (it, (write, now))));
        !std::mem::replace(&mut self.has_sweeper, true)
    }

    pub(super) fn expects(&self, thread: u32, name: &[u8]) -> bool {
        let known = self.threads.get(&thread);
        known.is_some_and(|it| it.names.contains_key(name))
    }

    /// A lookup has found a file or symlink. If it has to pin that, returns whether for writing.
    pub(super) fn found(&mut self, thread: u32, name: &[u8], now: Instant) -> Option<bool> {
        let known = self.threads.get_mut(&thread)?;
        if !known.names.contains_key(name) {
            known.other_names = known.other_names.checked_sub(1)?;
            known
                .names
                .insert(Bytes::copy_from_slice(name), (false, now));
        }
        known.names.get(name).map(|(write, _)| *write)
    }

    pub(super) fn has_failed(&self, thread: u32, ino: u64) -> bool {
        let known = self.threads.get(&thread);
        known.is_some_and(|it| it.failed.contains_key(&ino))
    }

    pub(super) fn pin(&mut self, thread: u32, ino: u64, pin: P, now: Instant) {
        if let Some(known) = self.threads.get_mut(&thread) {
            known.pins.insert(ino, (pin, now));
        }
    }

    pub(super) fn pinned(&self, thread: u32, ino: u64) -> Option<P> {
        Some(self.threads.get(&thread)?.pins.get(&ino)?.0.clone())
    }

    /// The thread has reached the end of a path. Returns whether that ends a retry.
    pub(super) fn finish(&mut self, thread: u32) -> bool {
        thread != 0 && self.threads.remove(&thread).is_some()
    }

    /// Forgets what has expired. Returns whether it has to be called again.
    pub(super) fn sweep(&mut self, now: Instant) -> bool {
        let is_live = |since: Instant| now < since + RETRY_WITHIN;
        self.threads.retain(|_, it| {
            it.failed.retain(|_, since| is_live(*since));
            it.names.retain(|_, (_, since)| is_live(*since));
            it.pins.retain(|_, (_, since)| is_live(*since));
            if it.failed.is_empty() {
                it.names.clear();
                it.other_names = 0;
            }
            !it.failed.is_empty() || !it.pins.is_empty()
        });
        self.has_sweeper = !self.threads.is_empty();
        self.has_sweeper
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_whose_end_is_never_seen_does_not_cover_a_much_later_open() {
        let (mut retries, now) = (Retries::default(), Instant::now());
        retries.expect(5, 7, vec![Bytes::from_static(b"name")], false, now);
        retries.pin(5, 8, (), now);
        assert!(retries.sweep(now + RETRY_WITHIN / 2));
        assert!(retries.has_failed(5, 7) && retries.pinned(5, 8).is_some());
        assert!(!retries.sweep(now + RETRY_WITHIN));
        assert!(!retries.has_failed(5, 7) && retries.pinned(5, 8).is_none());
    }
}
