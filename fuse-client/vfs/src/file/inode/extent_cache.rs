//! Limits the memory of all open files' extents, and keeps them while a file is not tracked.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1;
use tokio::sync::Notify;

use super::{Content, FileState, Inode, InodeTable};

/// About 400,000 extents, or 1.5 TiB of files that were written sequentially.
const BYTES_MAX: usize = 64 << 20;

/// The memory is counted again whenever this much has changed.
const STEP_BYTES: usize = BYTES_MAX / 8;

/// What all inodes of a table share.
#[derive(Debug, Default)]
pub(super) struct ExtentMemory {
    changed_bytes: AtomicUsize,
    count_is_due: Notify,
    is_full: AtomicBool,
}

impl ExtentMemory {
    pub(super) fn changed(&self, bytes: usize) {
        if bytes > 0 && self.changed_bytes.fetch_add(bytes, Relaxed) + bytes >= STEP_BYTES {
            self.count_is_due.notify_one();
        }
    }
}

/// What one inode has besides its current extents.
#[derive(Debug, Default)]
pub(super) struct ExtentCache {
    /// The ranges of reads that are fetching extents. Evicting those could keep them from ending.
    wanted: Vec<Range<u64>>,
    /// The epoch of the last fetch. A `data_seq` identifies content only within one epoch.
    epoch: Option<Epoch>,
    /// It is not used until the leader has confirmed its version.
    unconfirmed: Option<Content>,
}

impl FileState {
    pub(super) fn extent_bytes(&self) -> usize {
        self.content.as_ref().map_or(0, |it| it.extents.bytes())
    }
}

impl Inode {
    /// Changes of the content may go unreported, so the next read has to ask the leader.
    pub(crate) fn suspend_content(&self) {
        let mut state = self.state();
        if let Some(content) = state.content.take() {
            self.extent_cache.lock().unconfirmed = Some(content);
        }
    }

    /// Forgets the extents even if the version stays the same, as it does when data is moved.
    #[doc(hidden)]
    pub fn discard_content(&self) {
        let mut state = self.state();
        state.forget();
        self.extent_cache.lock().unconfirmed = None;
    }

    /// Like [`FileState::learn`], and takes suspended extents back if the file is unchanged.
    pub(crate) fn fetched(
        &self,
        attr: &v1::Attr,
        at: Position,
        range: Range<u64>,
        extents: &[v1::Extent],
    ) {
        let mut state = self.state();
        if !state.learn(attr, at, 0..0, &[]) {
            return;
        }
        let mut cache = self.extent_cache.lock();
        let is_same_epoch = cache.epoch.replace(at.epoch) == Some(at.epoch);
        if let Some(earlier) = cache.unconfirmed.take()
            && is_same_epoch
            && (earlier.data_seq, earlier.size) == (attr.data_seq, attr.size)
        {
            state.content = Some(earlier);
        }
        state.learn(attr, at, range, extents);
    }

    /// Exempts the extents of `range` from eviction until the result is dropped.
    pub(crate) fn want_extents(&self, range: Range<u64>) -> impl Drop + Send + use<'_> {
        self.extent_cache.lock().wanted.push(range.clone());
        scopeguard::guard(range, move |range| {
            let wanted = &mut self.extent_cache.lock().wanted;
            if let Some(index) = wanted.iter().position(|it| *it == range) {
                wanted.swap_remove(index);
            }
        })
    }

    fn cached_extent_bytes(&self) -> usize {
        let (state, cache) = (self.state.lock(), self.extent_cache.lock());
        let both = state.content.iter().chain(&cache.unconfirmed);
        both.map(|it| it.extents.bytes()).sum()
    }

    fn evict_extents(&self, share: f64) {
        // Not `state`, which would count the eviction as a reason for the next one.
        let (mut state, mut cache) = (self.state.lock(), self.extent_cache.lock());
        let cache = &mut *cache;
        for content in state.content.iter_mut().chain(&mut cache.unconfirmed) {
            let bytes = content.extents.bytes() as f64 * share;
            content.extents.evict(bytes as usize, &cache.wanted);
        }
    }
}

impl InodeTable {
    /// Whether new extents displace others.
    pub(crate) fn is_extent_cache_full(&self) -> bool {
        self.extent_memory.is_full.load(Relaxed)
    }

    /// Keeps the extents within their limit. It never returns.
    pub(crate) async fn run_extent_eviction(&self) {
        loop {
            self.extent_memory.count_is_due.notified().await;
            self.extent_memory.changed_bytes.store(0, Relaxed);
            self.limit_extents(BYTES_MAX - STEP_BYTES);
        }
    }

    /// Each file gives up the same share, so one that is no longer read keeps shrinking.
    fn limit_extents(&self, target: usize) {
        let inodes = self.all();
        let bytes: usize = inodes.iter().map(|it| it.cached_extent_bytes()).sum();
        // With a margin, so that a cache which has just been trimmed still counts as full.
        let is_full = bytes > target / 8 * 7;
        self.extent_memory.is_full.store(is_full, Relaxed);
        if bytes > target {
            for inode in inodes {
                inode.evict_extents((bytes - target) as f64 / bytes as f64);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;
    use crate::file::buffer::budget::Budget;
    use crate::fixtures::at;

    fn table() -> InodeTable {
        InodeTable::new(Arc::new(Budget::new(0)))
    }

    /// Gives the file one extent for each byte of `range`.
    fn fetch(inode: &Inode, data_seq: u64, at: Position, range: Range<u64>) {
        let extent = |offset| v1::Extent {
            offset,
            length: 1,
            segment: 9,
            ..Default::default()
        };
        let attr = v1::Attr {
            data_seq,
            ..Default::default()
        };
        let extents: Vec<_> = range.clone().map(extent).collect();
        inode.fetched(&attr, at, range, &extents);
    }

    fn knows(inode: &Inode, range: Range<u64>) -> bool {
        let state = inode.state();
        let content = state.content.as_ref();
        content.is_some_and(|it| it.extents.plan(range).is_ok())
    }

    #[test]
    fn suspended_extents_return_only_with_the_same_version_and_epoch() {
        let promoted = Position {
            epoch: Epoch(1),
            seq: 9,
        };
        for (data_seq, now, has_moved, returns) in [
            (3, at(9), false, true),
            (4, at(9), false, false),
            (3, promoted, false, false),
            (3, at(9), true, false),
        ] {
            let inode = table().acquire(7);
            fetch(&inode, 3, at(5), 0..100);
            inode.suspend_content();
            inode.suspend_content();
            assert!(!knows(&inode, 0..1));
            if has_moved {
                inode.discard_content();
            }
            fetch(&inode, data_seq, now, 0..0);
            assert_eq!(knows(&inode, 0..100), returns);
        }
    }

    #[test]
    fn files_share_one_limit_and_a_huge_one_fits() {
        let table = table();
        let fill = |ino| {
            let inode = table.acquire(ino);
            for page in 0..250 {
                fetch(&inode, 3, at(5), page * 1000..(page + 1) * 1000);
            }
            assert!(table.run_extent_eviction().now_or_never().is_none());
            inode
        };
        let first = fill(7);
        assert!(knows(&first, 0..250_000) && !table.is_extent_cache_full());

        let _reading = first.want_extents(10..20);
        let second = fill(8);
        let bytes = first.cached_extent_bytes() + second.cached_extent_bytes();
        assert!((BYTES_MAX / 4 * 3..BYTES_MAX).contains(&bytes), "{bytes}");
        assert!(table.is_extent_cache_full());
        assert!(knows(&first, 10..20) && !knows(&first, 0..1));
    }
}
