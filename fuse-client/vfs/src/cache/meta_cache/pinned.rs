//! Delegated directories in the name cache: complete, never evicted, and ahead of the cluster.
//!
//! Only deferred operations change the entries of a pinned directory. Replies do not, because they
//! may predate operations that are still queued.

use std::collections::HashMap;

use bytes::Bytes;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::FileKind;

use super::{Dir, MetaCache, Shard};

/// What a name in a pinned directory stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub(crate) ino: u64,
    pub(crate) kind: FileKind,
}

pub(crate) type Entries = HashMap<Bytes, Entry>;

pub(super) struct Pinned {
    pub(super) entries: Entries,
    /// The position that the entries build on. `None` means that another mount may have changed the
    /// directory: its delegation is being returned, and lookups must not use it.
    pub(super) at: Option<Position>,
}

/// The handle through which the owner of the delegations pins and edits directories of a cache.
pub(crate) struct Pins {
    cache: MetaCache,
    names: usize,
}

impl std::fmt::Debug for Pins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pins")
            .field("names", &self.names)
            .finish_non_exhaustive()
    }
}

impl Default for Pins {
    fn default() -> Self {
        Self::of(&MetaCache::new(0, 0))
    }
}

impl Pins {
    pub(crate) fn of(cache: &MetaCache) -> Self {
        let cache = MetaCache {
            shards: cache.shards.clone(),
            generation: cache.generation.clone(),
            memory: cache.memory.clone(),
            waste: cache.waste.clone(),
            misses: cache.misses.clone(),
        };
        Self { cache, names: 0 }
    }

    /// The number of names in all pinned directories.
    pub(crate) fn names(&self) -> usize {
        self.names
    }

    /// Replaces what is cached of a directory with all of its entries as of `at`.
    pub(crate) fn pin(&mut self, ino: u64, entries: Entries, at: Position) {
        let mut shard = self.cache.lock_shard(ino);
        self.cache.forget_names(&mut shard, ino, Position::START);
        self.names += entries.len();
        let replaced = shard.pinned.insert(
            ino,
            Pinned {
                entries,
                at: Some(at),
            },
        );
        self.names -= replaced.map_or(0, |it| it.entries.len());
    }

    /// Takes a directory's entries out of the cache. The leader may not know that this mount has
    /// them, and would not invalidate them.
    pub(crate) fn unpin(&mut self, ino: u64) -> Entries {
        let mut shard = self.cache.lock_shard(ino);
        let Some(Pinned { entries, .. }) = shard.pinned.remove(&ino) else {
            return Entries::new();
        };
        // A listing whose pages were ignored must not mark the directory complete.
        self.cache.forget_names(&mut shard, ino, Position::START);
        self.names -= entries.len();
        entries
    }

    /// Reads the entries of a directory, if it is pinned. `read` must not use the cache.
    pub(crate) fn read<T>(&self, ino: u64, read: impl FnOnce(&Entries) -> T) -> Option<T> {
        let shard = self.cache.lock_shard(ino);
        shard.pinned.get(&ino).map(|pinned| read(&pinned.entries))
    }

    pub(crate) fn get(&self, parent: u64, name: &[u8]) -> Option<Entry> {
        self.read(parent, |entries| entries.get(name).copied())?
    }

    pub(crate) fn insert(&mut self, parent: u64, name: &Bytes, entry: Entry) {
        if let Some(pinned) = self.cache.lock_shard(parent).pinned.get_mut(&parent) {
            self.names += usize::from(pinned.entries.insert(name.clone(), entry).is_none());
        }
    }

    pub(crate) fn remove(&mut self, parent: u64, name: &[u8]) {
        if let Some(pinned) = self.cache.lock_shard(parent).pinned.get_mut(&parent) {
            self.names -= usize::from(pinned.entries.remove(name).is_some());
        }
    }
}

impl MetaCache {
    /// Deferred operations in a directory were committed at `at`. Older replies about it are stale.
    pub(crate) fn names_committed(&self, ino: u64, at: Position) {
        let mut shard = self.lock_shard(ino);
        shard.invalidate_attr(ino, at);
        self.forget_names(&mut shard, ino, at);
        if let Some(pinned) = shard.pinned.get_mut(&ino) {
            pinned.at = pinned.at.map(|known| known.max(at));
        }
    }

    /// Drops the names that replies have told, and rejects replies older than those or `floor`.
    fn forget_names(&self, shard: &mut Shard, ino: u64, floor: Position) {
        if let Some(node) = shard.nodes.get_mut(&ino) {
            let dir = node.directory();
            self.memory.free(dir.bytes());
            *dir = Dir::since(dir.newest().max(floor));
        }
    }
}
