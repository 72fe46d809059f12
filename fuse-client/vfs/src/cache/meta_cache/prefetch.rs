//! Decides when lookups that miss fetch a page of their directory.
//!
//! All directories share one measure of success. A shuffled pass over a large dataset misses twice
//! in every directory, and uses almost nothing of a page before it is evicted.

use std::sync::atomic::Ordering;

use heliofs_proto::v1;

use super::{MetaCache, PREFETCH_ENTRIES, Shard};
use crate::cache::waste::Waste;

/// Misses in one directory before its entries are fetched ahead.
const PREFETCH_MISSES: u32 = 2;

/// The same in a busy directory. Many clients that each publish a file there must not list it.
const PREFETCH_MISSES_IF_BUSY: u32 = 8;

/// A directory also needs that many if this many misses elsewhere lie between two of its own.
/// Otherwise each new client would spend its burst on directories that it returns to by chance.
const SCATTERED_AFTER: u64 = 32;

/// The misses before the first page of a directory with more than a page of subdirectories, such
/// as the top of a dataset. Every client passes through it, and few of its paths are in that page.
const PREFETCH_MISSES_IF_WIDE: u32 = PREFETCH_ENTRIES;

/// Hits that one prefetched page must have earned before the next page is worth fetching.
pub(super) const PREFETCH_HITS: u32 = 64;

const PAGE: usize = PREFETCH_ENTRIES as usize;

/// Enough for an interpreter or a compiler, which uses a few files in each of many directories.
pub(super) const UNUSED_MAX: usize = 32 * PAGE;

/// An entry takes about 100 bytes on the wire, so prefetching adds at most 400 to a lookup.
const ENTRIES_PER_HIT: usize = 4;

/// Misses pay for an occasional page, which finds out whether the access pattern has changed.
const ENTRIES_PER_MISS: usize = 1;

pub(super) fn no_waste() -> Waste {
    Waste::new(UNUSED_MAX, ENTRIES_PER_HIT)
}

impl MetaCache {
    /// Counts a miss. Returns the cookie after which to prefetch, if it is time to.
    pub(super) fn missed(&self, shard: &mut Shard, parent: u64) -> Option<u64> {
        let node = shard.nodes.peek_mut(&parent)?;
        let subdirectories = node
            .attr
            .map_or(0, |(attr, _)| attr.nlink.saturating_sub(2));
        let dir = node.dir.as_deref_mut()?;
        let now = self.misses.fetch_add(1, Ordering::Relaxed);
        let is_scattered = now > std::mem::replace(&mut dir.missed_at, now) + SCATTERED_AFTER;
        let mut waste = self.waste.lock();
        waste.forgive(ENTRIES_PER_MISS);
        dir.misses = dir.misses.saturating_add(1);
        let needed = if subdirectories > PREFETCH_ENTRIES && !dir.prefetch_begun {
            PREFETCH_MISSES_IF_WIDE
        } else if dir.is_busy || is_scattered {
            PREFETCH_MISSES_IF_BUSY
        } else {
            PREFETCH_MISSES
        };
        if dir.misses < needed || !waste.allows(PAGE) {
            return None;
        }
        if !dir.prefetch_begun {
            dir.prefetch_begun = true;
            dir.prefetch_after = None;
            return Some(0);
        }
        if dir.hits < PREFETCH_HITS {
            return None;
        }
        dir.prefetch_after.take()
    }

    /// Counts a full page as unused until [`Self::prefetch_brought`] has its size.
    pub(crate) fn prefetch_begins(&self) {
        self.waste.lock().add(PAGE);
    }

    /// A prefetch has put these entries of `parent` into the cache.
    pub(crate) fn prefetch_brought(&self, parent: u64, entries: &[v1::DirEntry]) {
        let absent = PAGE.saturating_sub(entries.len());
        self.waste.lock().forgive(absent);
        let mut shard = self.lock_shard(parent);
        let Some(dir) = shard.dir(parent) else { return };
        for entry in entries {
            if let Some(dentry) = dir.entries.get_mut(&entry.name) {
                dentry.is_unused = true;
            }
        }
    }

    /// A prefetch of `ino` ended; go on after `after` when misses ask for it, or never (`None`).
    pub fn prefetched(&self, ino: u64, after: Option<u64>) {
        if let Some(dir) = self.lock_shard(ino).dir(ino) {
            dir.prefetch_after = after;
            dir.hits = 0;
            dir.misses = 0;
        }
    }
}
