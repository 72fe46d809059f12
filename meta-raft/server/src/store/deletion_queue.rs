//! Finds the first entry of a volume's deletion queue.
//!
//! Each finished deletion leaves a tombstone at the front of the queue. A search from the first
//! possible key would pass all of them, so draining a long queue would take quadratic time.

use std::sync::{Arc, Weak};

use heliofs_proto::ids::VolumeId;
use parking_lot::Mutex;

use super::state::{Record, State};
use super::{io_error, local};

/// The lowest key that has been queued since a search began, or the end of the queue. A mirror
/// queues by two clocks, so a new entry is not always the last.
type Search = Mutex<Vec<u8>>;

/// Where a search of one queue may begin. It is kept only in memory.
#[derive(Default)]
pub(super) struct QueueStart {
    /// No entry has a lower key.
    key: Vec<u8>,
    /// The one search that may advance `key`. It runs without the volume's lock.
    search: Weak<Search>,
}

fn lower(bound: &mut Vec<u8>, key: &[u8]) {
    if key < bound.as_slice() {
        key.clone_into(bound);
    }
}

impl QueueStart {
    /// Notes an entry that is written before the volume's lock is released.
    pub(super) fn queued(&mut self, key: &[u8]) {
        lower(&mut self.key, key);
        if let Some(search) = self.search.upgrade() {
            lower(&mut search.lock(), key);
        }
    }

    fn begin_search(&mut self, end: &[u8]) -> Arc<Search> {
        let search = Arc::new(Mutex::new(end.to_vec()));
        if self.search.strong_count() == 0 {
            self.search = Arc::downgrade(&search);
        }
        search
    }

    fn end_search(&mut self, search: &Arc<Search>, first: Option<&[u8]>) {
        if self.search.ptr_eq(&Arc::downgrade(search)) {
            self.search = Weak::new();
            self.key = std::mem::take(&mut *search.lock());
            if let Some(first) = first {
                lower(&mut self.key, first);
            }
        }
    }
}

impl State {
    /// The key and the value of the queue's first entry.
    pub(super) fn first_deletion(&self, volume: VolumeId) -> std::io::Result<Option<Record>> {
        let (start, end) = local::all_deletions(volume);
        let Some(mut known) = self.lock_volume(volume) else {
            return Ok(None);
        };
        let start = start.max(known.queue_start.key.clone());
        if start >= end {
            return Ok(None);
        }
        let (search, generation) = (known.queue_start.begin_search(&end), self.generation());
        drop(known);
        let first = generation.local_range((start, end)).next();
        let first = first.transpose().map_err(io_error)?;
        if let Some(mut known) = self.lock_volume(volume) {
            let key = first.as_ref().map(|(key, _)| &key[..]);
            known.queue_start.end_search(&search, key);
        }
        Ok(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_start_follows_the_first_entry_and_never_passes_a_new_one() {
        let mut start = QueueStart::default();
        let search = start.begin_search(b"z");
        start.queued(b"x");
        start.end_search(&search, Some(b"m".as_slice()));
        assert_eq!(start.key, b"m");
        start.queued(b"c");
        assert_eq!(start.key, b"c");

        // Neither search sees the entry.
        let searches = [start.begin_search(b"z"), start.begin_search(b"z")];
        start.queued(b"e");
        for search in &searches {
            start.end_search(search, None);
            assert_eq!(start.key, b"e");
        }

        // The volume is loaded again during a search.
        let (search, mut loaded) = (start.begin_search(b"z"), QueueStart::default());
        loaded.end_search(&search, None);
        assert!(loaded.key.is_empty());
    }
}
