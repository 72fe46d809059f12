//! What the kernel has of the file system: open files with their locks, and paths that it remembers while others change them.
//!
//! - [`file`]: open, release; `close`: what it flushes; [`content`]: write, sync, fallocate, copy; [`lock`]: fcntl and flock locks
//! - `write_space`: makes a write fail if it does not fit; `holes`: seeks, and what `fallocate` needs
//! - `reopen`: opens by a path that another mount has changed meanwhile
//! - `bind_mounts`: removed files that it still shows
//! - `moves`: directories that it has moved; `access`: permissions of a file that it has just created
//! - `refresh`: the size, permissions and pages that it has of files; `mappings`: its dirty pages

mod access;
mod bind_mounts;
mod close;
pub mod content;
pub mod file;
mod file_lease;
mod holes;
pub mod lock;
mod lock_waits;
mod locked_ranges;
mod mappings;
mod moves;
pub(crate) mod refresh;
mod reopen;
mod tmpfile;
pub(crate) mod write_space;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use heliofs_proto::ids::Position;
use parking_lot::Mutex;

use self::reopen::SentBack;
use crate::context::Context;
use crate::file::handle::FileHandle;
use crate::file::handles::Handles;
use crate::names::Names;
use crate::outbox::Outbox;
use crate::recovery::ledger::Flag;
use crate::recovery::log::RecoveryLog;
use crate::types::{Entry, KERNEL_LIFETIME_MAX};
use crate::write::Data;

/// How long the kernel may cache the two parts of a reply.
#[derive(Clone, Copy)]
pub struct Lifetimes {
    /// For the attributes.
    pub attr: Duration,
    /// For the name. Never longer than `attr`.
    pub name: Duration,
}

/// See the module.
pub(crate) struct Kernel {
    pub(crate) cx: Arc<Context>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) data: Arc<Data>,
    pub(crate) names: Arc<Names>,
    pub(crate) files: Handles<FileHandle>,
    /// Not while a new session takes over: what is open then must be counted exactly.
    pub(crate) adoption: tokio::sync::RwLock<()>,
    pub(crate) moves: Arc<moves::Moves>,
    sent_back: SentBack,
    locks: lock::FileLocks,
    pub(crate) lock_waits: lock_waits::LockWaits,
    locked_ranges: locked_ranges::LockedRanges,
    pub(crate) refresher: Arc<refresh::Refresher>,
    log: RecoveryLog,
    /// The [users](crate::file::buffer::fence::Fence::users) of each inode that the session has locked.
    lockers: Mutex<HashMap<u64, HashSet<Option<u32>>>>,
}

impl Kernel {
    pub(crate) fn new(names: &Arc<Names>) -> Arc<Self> {
        let log = names.cx.coherence.log();
        Arc::new(Self {
            cx: names.cx.clone(),
            outbox: names.outbox.clone(),
            data: names.data.clone(),
            names: names.clone(),
            files: Handles::default(),
            adoption: tokio::sync::RwLock::new(()),
            moves: moves::Moves::new(names.cx.coherence.clone()),
            sent_back: SentBack::default(),
            locks: lock::FileLocks::new(&log),
            lock_waits: lock_waits::LockWaits::default(),
            locked_ranges: locked_ranges::LockedRanges::default(),
            refresher: refresh::Refresher::new(names),
            lockers: Mutex::default(),
            log,
        })
    }

    pub(crate) fn kernel_lifetime(&self, entry: &Entry, name: Option<(u64, &[u8])>) -> Duration {
        self.lifetimes(entry, name).name
    }

    /// Records a reply and decides how long the kernel may cache it. Call it under the gate.
    pub(crate) fn lifetimes(&self, entry: &Entry, name: Option<(u64, &[u8])>) -> Lifetimes {
        let lease = match self.cx.is_uncached.load(Ordering::SeqCst) {
            true => Duration::ZERO,
            false => self.cx.session.load().lease_left().min(KERNEL_LIFETIME_MAX),
        };
        // First, so that whoever ends the lease or corrects the cache after the check sees it.
        let granted = self.cx.coherence.grant(&entry.attr, name, lease);
        let attr = self.fresh_for(entry, name).min(lease);
        Lifetimes {
            attr,
            name: attr.min(granted),
        }
    }

    fn fresh_for(&self, entry: &Entry, name: Option<(u64, &[u8])>) -> Duration {
        let ino = entry.attr.ino;
        let cache = &self.cx.coherence.cache;
        let session = self.cx.session.load();
        // A read at the end of a damaged file must ask for the size, so that it can fail.
        if session.lease_left().is_zero()
            || self.cx.coherence.ledger.has(ino, Flag::Use)
            || self.moves.watches(ino)
            || self.names.atime_updates.has(ino)
        {
            return Duration::ZERO;
        }
        // An entry has one position, and its name and attributes may be of two: what the cache says now is fresh at any.
        let is_cached = |(attr, _)| entry.at > Position::START && self.cx.show(attr) == entry.attr;
        let has_attr =
            cache.is_fresh(ino, entry.at, None) || cache.attr(ino).is_some_and(is_cached);
        let has_name = cache.is_fresh(0, entry.at, name)
            || name.is_some_and(|(parent, name)| cache.has_name(parent, name, ino));
        let has_attr = has_attr && !entry.attr.is_unflushed();
        if has_attr && has_name && entry.generation == cache.generation() {
            session.lease_left().min(KERNEL_LIFETIME_MAX)
        } else {
            Duration::ZERO
        }
    }
}
