//! Limits the bytes of names and extended attributes, and evicts the least recently used ones.
//!
//! The limit spans the shards, because one directory may have most of the names. Instead of a list
//! that every lookup would have to lock, each entry records the tick at which it was used last.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Dir, MetaCache, Node};

/// What an entry of a map costs besides its content.
const ENTRY_BYTES: usize = 128;

/// The length that a limit on the number of names assumes.
const TYPICAL_NAME_BYTES: usize = 32;

/// The clock advances so many times while the cache fills once.
const TICKS: u64 = 64;

pub(super) fn name_bytes(name: &[u8]) -> usize {
    ENTRY_BYTES + name.len()
}

pub(super) fn xattr_bytes(name: &[u8], value: &Option<Bytes>) -> usize {
    name_bytes(name) + value.as_ref().map_or(0, Bytes::len)
}

pub(super) struct Memory {
    pub(super) bytes: AtomicUsize,
    pub(super) bytes_max: usize,
    ever_added: AtomicU64,
    evicting: Mutex<()>,
}

impl Memory {
    pub(super) fn for_names(names: usize) -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            bytes_max: names.saturating_mul(ENTRY_BYTES + TYPICAL_NAME_BYTES),
            ever_added: AtomicU64::new(0),
            evicting: Mutex::new(()),
        }
    }

    pub(super) fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Relaxed);
        self.ever_added.fetch_add(bytes as u64, Relaxed);
    }

    pub(super) fn free(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Relaxed);
    }

    pub(super) fn tick(&self) -> u64 {
        self.ever_added.load(Relaxed) / (self.bytes_max as u64 / TICKS + 1)
    }
}

impl Node {
    pub(super) fn xattr_bytes(&self) -> usize {
        let xattrs = self.xattrs.iter();
        xattrs.map(|(name, value)| xattr_bytes(name, value)).sum()
    }
}

impl Dir {
    pub(super) fn bytes(&self) -> usize {
        self.entries.keys().map(|name| name_bytes(name)).sum()
    }

    /// Removes the entries for whose tick and size `evicts` is true.
    fn evict(&mut self, evicts: &mut impl FnMut(u64, usize) -> bool) {
        let evicted = self
            .entries
            .extract_if(|name, dentry| evicts(dentry.used, name_bytes(name)));
        let Some(newest) = evicted.map(|(_, dentry)| dentry.at).max() else {
            return;
        };
        self.floor = self.floor.max(newest);
        if self.entries.is_empty() {
            *self = Self::since(self.floor);
            return;
        }
        self.entries.shrink_to(2 * self.entries.len());
        (self.complete, self.listing) = (false, None);
        // A pass that is under way goes on from where it is.
        self.prefetch_begun &= self.prefetch_after.is_some();
    }
}

impl MetaCache {
    /// Frees an eighth of a full cache at once, because that takes a pass over all of it.
    pub(super) fn shrink(&self) {
        let memory = &*self.memory;
        if memory.bytes.load(Relaxed) <= memory.bytes_max {
            return;
        }
        let Some(_evicting) = memory.evicting.try_lock() else {
            return;
        };
        let target = memory.bytes_max / 8 * 7;
        let mut excess = memory.bytes.load(Relaxed).saturating_sub(target);
        let mut due = self.bytes_by_tick();
        for bytes in due.values_mut() {
            *bytes = excess.min(*bytes);
            excess -= *bytes;
        }
        let mut evicts = |tick: u64, bytes: usize| {
            let Some(left) = due.get_mut(&tick).filter(|left| **left > 0) else {
                return false;
            };
            *left = left.saturating_sub(bytes);
            memory.free(bytes);
            true
        };
        for shard in self.shards.iter() {
            for (_, node) in shard.lock().nodes.iter_mut() {
                if !node.xattrs.is_empty() && evicts(node.xattrs_used, node.xattr_bytes()) {
                    node.xattrs = Default::default();
                }
                if let Some(dir) = &mut node.dir {
                    dir.evict(&mut evicts);
                }
            }
        }
    }

    pub(super) fn bytes_by_tick(&self) -> BTreeMap<u64, usize> {
        let mut bytes: BTreeMap<u64, usize> = BTreeMap::new();
        for shard in self.shards.iter() {
            for (_, node) in shard.lock().nodes.iter() {
                if !node.xattrs.is_empty() {
                    *bytes.entry(node.xattrs_used).or_default() += node.xattr_bytes();
                }
                for (name, dentry) in node.dir.iter().flat_map(|dir| &dir.entries) {
                    *bytes.entry(dentry.used).or_default() += name_bytes(name);
                }
            }
        }
        bytes
    }
}
