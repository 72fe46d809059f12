//! The mount's cache of attributes and directory entries.
//!
//! Trusted only while the session's lease is valid ([`crate::fs::Fs`] asks) and as long as nobody invalidated the thing.
//! Every answer carries the volume's position that it reflects, so that newer knowledge is never replaced by older, whatever
//! the order in which replies and invalidations arrive: a thing that was invalidated at a position stays unknown until an
//! answer at that position or a later one. When the server may have forgotten what it told us, [`MetaCache::forget_all`]
//! empties everything and starts a new generation; answers to questions of an older generation are not kept. They still outdate what
//! is older: a change that was sent again to a new leader is told to its own mount by nothing but its reply.
//!
//! An expired lease loses no invalidation, so the entries outlast it: see `MetaCache::lease_lost`.
//!
//! Delegated directories are pinned here: see the module `pinned`.

mod bare;
mod evict;
mod pages;
pub(crate) mod pinned;
mod prefetch;

use std::collections::{HashMap, HashSet};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};

use self::evict::{Memory, name_bytes, xattr_bytes};
use crate::cache::waste::Waste;

/// Locks are per shard of inodes, so that event loops don't wait for each other.
const SHARDS: usize = 16;

/// Entries of one directory that a prefetch fetches at once.
pub const PREFETCH_ENTRIES: u32 = 512;

/// Changes whenever the lease ends or the cache is emptied. It is taken before a request is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Generation(u64);

/// What the cache knows about a name.
#[derive(Clone, Debug, PartialEq)]
pub enum Found {
    /// It exists and its attributes are known, at the least of the two positions.
    Attr(v1::Attr, Position),
    /// It does not exist, as of this position.
    Absent(Position),
    /// Not known. `prefetch`: the directory's entries after this cookie should be fetched.
    Unknown {
        /// Cookie to go on from.
        prefetch: Option<u64>,
    },
}

#[derive(Default)]
struct Node {
    /// What was known when the node was made: nothing older may be kept here.
    base: Position,
    /// With the position that they reflect.
    attr: Option<(v1::Attr, Position)>,
    /// Answers about attributes older than this are stale.
    attr_floor: Position,
    /// Names and values of extended attributes: `None` is absence.
    xattrs: HashMap<Bytes, Option<Bytes>>,
    xattr_floor: Position,
    /// The tick at which one of them was used last.
    xattrs_used: u64,
    /// The caller's pages hold the content of this `data_seq`, unless [`Shard::retained_pages`] has the inode.
    pages: Option<u64>,
    dir: Option<Box<Dir>>,
}

#[derive(Default)]
struct Dir {
    entries: HashMap<Bytes, Dentry>,
    /// Answers older than this are stale, except about names that have a valid entry.
    floor: Position,
    /// Names that are not in `entries` don't exist.
    complete: bool,
    /// Of the listings that can make it complete: those that began since knowledge was last lost, also by eviction.
    listing: Option<u64>,
    misses: u32,
    /// The value of [`MetaCache::misses`] at the last of them.
    missed_at: u64,
    hits: u32,
    /// The cookie to prefetch after; `None`: everything was prefetched, or one is under way.
    prefetch_after: Option<u64>,
    prefetch_begun: bool,
    /// Changes by other mounts have invalidated all of its names at once.
    is_busy: bool,
    /// The values of [`Dentry::bare_page`] whose attributes nobody has asked for yet.
    bare_pages: HashSet<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Dentry {
    /// 0: the name does not exist.
    ino: u64,
    at: Position,
    /// False: changed at `at`, not known how.
    valid: bool,
    /// If it was listed without attributes, the first cookie of its page, and otherwise 0.
    bare_page: u64,
    /// The tick at which it was used last.
    used: u64,
    /// It was prefetched, and has not been looked up since.
    is_unused: bool,
}

struct Shard {
    nodes: LruCache<u64, Node>,
    pinned: HashMap<u64, pinned::Pinned>,
    /// The versions of the pages of files that the kernel has opened and not forgotten.
    retained_pages: HashMap<u64, Option<u64>>,
    /// The epoch of those versions.
    epoch: Epoch,
    /// Whatever was evicted was at most at this position; answers that are older might be older than what was evicted.
    floor: Position,
    /// The generation that began when the cache was last emptied.
    emptied: Generation,
}

/// See the module.
pub struct MetaCache {
    shards: Arc<[Mutex<Shard>]>,
    generation: Arc<AtomicU64>,
    memory: Arc<Memory>,
    /// Of prefetched names. Locked after a shard.
    waste: Arc<Mutex<Waste>>,
    /// Counts the lookups of unknown names in all directories.
    misses: Arc<AtomicU64>,
}

// Released code relies on this, and the private fields no longer imply it.
impl std::panic::UnwindSafe for MetaCache {}

impl MetaCache {
    /// A cache of at most `inodes_max` inodes. Names and extended attributes share the memory that
    /// `dentries_max` names of 32 bytes would take.
    pub fn new(inodes_max: usize, dentries_max: usize) -> Self {
        let each = NonZeroUsize::new((inodes_max / SHARDS).max(64)).expect("at least 64");
        // A table that is allocated for the bound at once would take a page fault for each inode.
        let growing = || {
            let mut nodes = LruCache::unbounded();
            nodes.resize(each);
            nodes
        };
        let shard = || Shard {
            nodes: growing(),
            pinned: HashMap::new(),
            retained_pages: HashMap::new(),
            epoch: Position::START.epoch,
            floor: Position::START,
            emptied: Generation(0),
        };
        Self {
            shards: (0..SHARDS).map(|_| Mutex::new(shard())).collect(),
            generation: Arc::default(),
            memory: Arc::new(Memory::for_names(dentries_max)),
            waste: Arc::new(Mutex::new(prefetch::no_waste())),
            misses: Arc::default(),
        }
    }

    fn lock_shard(&self, ino: u64) -> MutexGuard<'_, Shard> {
        self.shards[(ino % SHARDS as u64) as usize].lock()
    }

    /// To be taken before a question is sent.
    pub fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Acquire))
    }

    /// Attributes of `ino` and their position.
    pub fn attr(&self, ino: u64) -> Option<(v1::Attr, Position)> {
        self.lock_shard(ino).nodes.get(&ino)?.attr
    }

    /// Attributes of `ino` if they are newer than `at`, else `Ok(None)`; `Err` when those at `at` are known to be stale.
    pub fn newer_attr(&self, ino: u64, at: Position) -> Result<Option<v1::Attr>, Stale> {
        let shard = self.lock_shard(ino);
        let node = shard.nodes.peek(&ino);
        match node.and_then(|node| node.attr) {
            Some((attr, known)) if known >= at => Ok(Some(attr)),
            _ if at < shard.attr_floor(node) => Err(Stale),
            _ => Ok(None),
        }
    }

    /// Keeps attributes that an answer at `at` gave.
    pub fn put_attr(&self, generation: Generation, attr: &v1::Attr, at: Position) {
        let mut shard = self.lock_shard(attr.ino);
        shard.saw_epoch(at.epoch);
        if !shard.accepts(generation) {
            let known = shard.nodes.peek(&attr.ino).and_then(|node| node.attr);
            if known.is_none_or(|(_, known)| known < at) {
                shard.invalidate_attr(attr.ino, at);
            }
        } else if let Some(node) = self.node(&mut shard, attr.ino, at)
            && at >= node.attr_floor
            && node.attr.is_none_or(|(_, known)| known <= at)
        {
            node.attr = Some((*attr, at));
        }
    }

    /// The node, made if it is missing and an answer at `at` is certainly not older than what was evicted.
    fn node<'a>(&self, shard: &'a mut Shard, ino: u64, at: Position) -> Option<&'a mut Node> {
        if !shard.nodes.contains(&ino) {
            if at < shard.floor {
                return None;
            }
            let node = Node {
                base: shard.floor,
                attr_floor: shard.floor,
                xattr_floor: shard.floor,
                ..Node::default()
            };
            if let Some((_, evicted)) = shard.nodes.push(ino, node) {
                self.bury(shard, &evicted);
            }
        }
        shard.nodes.get_mut(&ino)
    }

    /// Remembers how new an evicted node's knowledge was.
    fn bury(&self, shard: &mut Shard, node: &Node) {
        let mut floor = shard.floor.max(node.attr_floor).max(node.xattr_floor);
        if let Some((_, at)) = node.attr {
            floor = floor.max(at);
        }
        if let Some(dir) = &node.dir {
            floor = floor.max(dir.newest());
            self.memory.free(dir.bytes());
        }
        self.memory.free(node.xattr_bytes());
        shard.floor = floor;
    }

    /// What is known about `name` in `parent`.
    pub fn lookup(&self, parent: u64, name: &[u8]) -> Found {
        let mut shard = self.lock_shard(parent);
        let mut was_unused = false;
        let (ino, at) = if let Some(pinned) = shard.pinned.get(&parent) {
            match (pinned.entries.get(name), pinned.at) {
                (_, None) => return Found::Unknown { prefetch: None },
                (None, Some(at)) => return Found::Absent(at),
                (Some(entry), Some(at)) => (entry.ino, at),
            }
        } else {
            let Some(dir) = shard.dir(parent) else {
                self.misses.fetch_add(1, Ordering::Relaxed);
                return Found::Unknown { prefetch: None };
            };
            let known = dir.entries.get_mut(name).map(|dentry| {
                dentry.used = self.memory.tick();
                was_unused = std::mem::take(&mut dentry.is_unused);
                *dentry
            });
            match known {
                Some(dentry) if !dentry.valid => return Found::Unknown { prefetch: None },
                Some(dentry) if dentry.ino == 0 => return Found::Absent(dentry.at),
                Some(dentry) => {
                    dir.misses = 0;
                    dir.hits = dir.hits.saturating_add(1);
                    (dentry.ino, dentry.at)
                }
                None if dir.complete => return Found::Absent(dir.floor),
                None => {
                    let prefetch = self.missed(&mut shard, parent);
                    return Found::Unknown { prefetch };
                }
            }
        };
        drop(shard);
        let Some((attr, attr_at)) = self.attr(ino) else {
            return Found::Unknown { prefetch: None };
        };
        if was_unused {
            self.waste.lock().hit();
        }
        Found::Attr(attr, at.min(attr_at))
    }

    /// Keeps that `name` in `parent` is `ino` (0: absent) as of `at`.
    pub fn put_name(
        &self,
        generation: Generation,
        parent: u64,
        name: &Bytes,
        ino: u64,
        at: Position,
    ) {
        let mut shard = self.lock_shard(parent);
        if shard.pinned.contains_key(&parent) {
            return;
        }
        if !shard.accepts(generation) {
            drop(shard);
            return self.name_changed(parent, name, at);
        }
        if let Some(dir) = self.node(&mut shard, parent, at).map(Node::directory)
            && (at >= dir.floor || dir.is_fresh(name, at))
        {
            self.put_dentry(dir, name, Some(ino), at);
        }
        drop(shard);
        self.shrink();
    }

    /// Keeps what `name` is as of `at` (`None`: changed, not known how), unless something newer is known. Of one position, an answer
    /// counts more than an invalidation.
    fn put_dentry(&self, dir: &mut Dir, name: &Bytes, ino: Option<u64>, at: Position) {
        let (valid, ino) = (ino.is_some(), ino.unwrap_or(0));
        let dentry = Dentry {
            ino,
            at,
            valid,
            bare_page: 0,
            used: self.memory.tick(),
            is_unused: false,
        };
        match dir.entries.get_mut(name) {
            Some(known) if known.at < at || known.at == at && valid => *known = dentry,
            Some(_) => {}
            None => {
                // A clone would keep the whole frame of the response in memory.
                dir.entries.insert(Bytes::copy_from_slice(name), dentry);
                self.memory.add(name_bytes(name));
            }
        }
    }

    /// `name` in `parent` changed at `at` in a way that the reply didn't tell.
    pub fn name_changed(&self, parent: u64, name: &Bytes, at: Position) {
        self.invalidate(&v1::Invalidation {
            position: Some(at.into()),
            ino: parent,
            names: vec![name.clone()],
            ..Default::default()
        });
    }

    /// Directory and name of each inode of which one is known. Not for answers: others may be changing them.
    pub fn names(&self) -> HashMap<u64, (u64, Bytes)> {
        let mut names = HashMap::new();
        for shard in self.shards.iter() {
            let shard = shard.lock();
            for (parent, pinned) in &shard.pinned {
                let entries = pinned.entries.iter();
                names.extend(entries.map(|(name, entry)| (entry.ino, (*parent, name.clone()))));
            }
            for (parent, node) in &shard.nodes {
                let entries = node.dir.iter().flat_map(|dir| &dir.entries);
                let named = entries.filter(|(_, dentry)| dentry.valid && dentry.ino != 0);
                names.extend(named.map(|(name, dentry)| (dentry.ino, (*parent, name.clone()))));
            }
        }
        names
    }

    /// This mount created `ino` as an empty directory at `at`: every name in it is known to be absent.
    pub fn put_new_directory(&self, generation: Generation, ino: u64, at: Position) {
        let mut shard = self.lock_shard(ino);
        if shard.accepts(generation)
            && let Some(node) = self.node(&mut shard, ino, at)
            && node.dir.is_none()
        {
            node.dir.insert(Box::default()).complete = true;
        }
    }

    /// Begins a listing of `ino` from its start; give the result to [`MetaCache::listed`] at its end.
    pub fn listing(&self, ino: u64) -> u64 {
        let mut shard = self.lock_shard(ino);
        let floor = shard.floor;
        let node = self.node(&mut shard, ino, floor);
        let dir = node.expect("it is made as of the floor").directory();
        *dir.listing.get_or_insert_with(rand::random)
    }

    /// Every page of a listing was put here: names that are not known don't exist, unless knowledge was lost meanwhile.
    pub fn listed(&self, generation: Generation, ino: u64, listing: u64) {
        let mut shard = self.lock_shard(ino);
        if shard.accepts(generation)
            && let Some(dir) = shard.dir(ino)
            && dir.listing == Some(listing)
        {
            dir.complete = true;
        }
    }

    /// The value of an extended attribute (`Some(None)`: it isn't set), if known.
    pub fn xattr(&self, ino: u64, name: &[u8]) -> Option<Option<Bytes>> {
        let mut shard = self.lock_shard(ino);
        let node = shard.nodes.get_mut(&ino)?;
        node.xattrs_used = self.memory.tick();
        node.xattrs.get(name).cloned()
    }

    /// Keeps the value of an extended attribute as of `at`.
    pub fn put_xattr(
        &self,
        generation: Generation,
        ino: u64,
        name: &Bytes,
        value: Option<Bytes>,
        at: Position,
    ) {
        let mut shard = self.lock_shard(ino);
        if shard.accepts(generation)
            && let Some(node) = self.node(&mut shard, ino, at)
            && at >= node.xattr_floor
        {
            let value = value.as_deref().map(Bytes::copy_from_slice);
            self.memory.add(xattr_bytes(name, &value));
            node.xattrs_used = self.memory.tick();
            if let Some(replaced) = node.xattrs.insert(Bytes::copy_from_slice(name), value) {
                self.memory.free(xattr_bytes(name, &replaced));
            }
        }
        drop(shard);
        self.shrink();
    }

    /// This mount changed extended attributes of `ino` at `at`.
    pub fn xattrs_changed(&self, ino: u64, at: Position) {
        let mut shard = self.lock_shard(ino);
        if let Some(node) = shard.nodes.get_mut(&ino) {
            node.forget_xattrs(at, &self.memory);
        } else {
            shard.floor = shard.floor.max(at);
        }
    }

    /// The attributes of `ino` were changed by this mount at `at` in a way that the reply didn't tell.
    pub fn attr_changed(&self, ino: u64, at: Position) {
        self.lock_shard(ino).invalidate_attr(ino, at);
    }

    /// Whether an answer about `ino` (and `name` in `parent`) at `at` is still the newest that is known: what it says may be
    /// given to the kernel with a lifetime.
    pub fn is_fresh(&self, ino: u64, at: Position, name: Option<(u64, &[u8])>) -> bool {
        let is_outdated = |shard: &Shard| at < shard.attr_floor(shard.nodes.peek(&ino));
        if ino != 0 && is_outdated(&self.lock_shard(ino)) {
            return false;
        }
        let Some((parent, name)) = name else {
            return true;
        };
        let shard = self.lock_shard(parent);
        match shard.nodes.peek(&parent).map(|node| &node.dir) {
            Some(Some(dir)) => dir.is_fresh(name, at),
            Some(None) => true,
            None => at >= shard.floor,
        }
    }

    /// Whether `name` in `parent` is known to be `ino`.
    pub(crate) fn has_name(&self, parent: u64, name: &[u8], ino: u64) -> bool {
        let shard = self.lock_shard(parent);
        if let Some(pinned) = shard.pinned.get(&parent) {
            return pinned.at.is_some() && pinned.entries.get(name).is_some_and(|it| it.ino == ino);
        }
        let dir = shard.nodes.peek(&parent).and_then(|node| node.dir.as_ref());
        let dentry = dir.and_then(|dir| dir.entries.get(name));
        dentry.is_some_and(|known| known.valid && known.ino == ino)
    }

    /// Another session changed something.
    pub fn invalidate(&self, invalidation: &v1::Invalidation) {
        let at = position_of(invalidation.position);
        let ino = invalidation.ino;
        let mut shard = self.lock_shard(ino);
        if (invalidation.all_names || !invalidation.names.is_empty())
            && let Some(pinned) = shard.pinned.get_mut(&ino)
        {
            pinned.at = None;
        }
        if invalidation.attr || invalidation.content {
            shard.invalidate_attr(ino, at);
        }
        if invalidation.content
            && !invalidation.untracked
            && let Some(pages) = shard.pages(ino)
        {
            *pages = None;
        }
        let Some(node) = shard.nodes.get_mut(&ino) else {
            shard.floor = shard.floor.max(at);
            return;
        };
        if invalidation.xattr {
            node.forget_xattrs(at, &self.memory);
        }
        if invalidation.all_names || !invalidation.names.is_empty() {
            let dir = node.directory();
            if invalidation.all_names {
                let lost = std::mem::replace(dir, Dir::since(dir.floor.max(at)));
                self.memory.free(lost.bytes());
                dir.is_busy = !invalidation.untracked;
            }
            for name in &invalidation.names {
                self.put_dentry(dir, name, None, at);
            }
        }
        drop(shard);
        // Names that others make are kept here, too, also while nobody looks any up.
        self.shrink();
    }

    /// Empties everything; answers to questions asked before are not kept. Only the versions of a mounted kernel's pages
    /// stay, for the next open to compare.
    pub fn forget_all(&self) {
        let mut shards = self.next_generation();
        for shard in &mut shards {
            shard.nodes.clear();
            shard.emptied = self.generation();
        }
        self.memory.bytes.store(0, Ordering::Relaxed);
    }

    /// The session's lease has ended. Delegated directories are no longer known, because they may be
    /// revoked. Everything else stays, and responses that are under way are still kept: the next
    /// lease comes either behind all invalidations on the same stream, or after [`Self::forget_all`].
    pub(crate) fn lease_lost(&self) {
        drop(self.next_generation());
    }

    /// Returns all shards locked, because a writer holds its shard's lock when it compares.
    fn next_generation(&self) -> Vec<MutexGuard<'_, Shard>> {
        let mut shards: Vec<_> = self.shards.iter().map(Mutex::lock).collect();
        self.generation.fetch_add(1, Ordering::AcqRel);
        for pinned in shards.iter_mut().flat_map(|it| it.pinned.values_mut()) {
            pinned.at = None;
        }
        shards
    }
}

/// The position of a reply or an invalidation; the start if it has none.
pub(crate) fn position_of(told: Option<v1::Position>) -> Position {
    told.map(Position::from).unwrap_or_default()
}

/// What the caller holds is older than what is known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stale;

impl Shard {
    /// Whether the leader still reports changes of what it has responded in `generation`.
    fn accepts(&self, generation: Generation) -> bool {
        generation.0 >= self.emptied.0
    }

    fn dir(&mut self, ino: u64) -> Option<&mut Dir> {
        self.nodes.get_mut(&ino)?.dir.as_deref_mut()
    }

    /// Answers about the attributes of an inode that are older than this are stale.
    fn attr_floor(&self, node: Option<&Node>) -> Position {
        node.map_or(self.floor, |node| node.attr_floor)
    }

    fn invalidate_attr(&mut self, ino: u64, at: Position) {
        match self.nodes.get_mut(&ino) {
            Some(node) => {
                node.attr_floor = node.attr_floor.max(at);
                // Even if it is newer: the server no longer remembers that we know.
                node.attr = None;
            }
            None => self.floor = self.floor.max(at),
        }
    }
}

impl Node {
    fn forget_xattrs(&mut self, at: Position, memory: &Memory) {
        memory.free(self.xattr_bytes());
        self.xattrs = HashMap::new();
        self.xattr_floor = self.xattr_floor.max(at);
    }

    fn directory(&mut self) -> &mut Dir {
        let dir = || Box::new(Dir::since(self.base));
        self.dir.get_or_insert_with(dir)
    }
}

impl Dir {
    /// Without entries; answers older than `floor` are stale.
    fn since(floor: Position) -> Self {
        Self {
            floor,
            ..Self::default()
        }
    }

    fn newest(&self) -> Position {
        let positions = self.entries.values().map(|dentry| dentry.at);
        positions.fold(self.floor, Position::max)
    }

    /// Whether nothing newer than `at` is or was known of `name`. The eviction of other names
    /// raises the floor, but a valid entry has followed every change of its own.
    fn is_fresh(&self, name: &[u8], at: Position) -> bool {
        match self.entries.get(name) {
            Some(known) => at >= known.at && (known.valid || at >= self.floor),
            None => at >= self.floor,
        }
    }
}

#[cfg(test)]
mod tests;
