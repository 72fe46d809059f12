//! An inode that this mount has open or holds uncommitted data of.

mod extent_cache;
mod released;
mod state;

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use heliofs_proto::v1;
use parking_lot::{Mutex, MutexGuard};

use self::extent_cache::{ExtentCache, ExtentMemory};
pub(crate) use self::state::FileState;
use crate::errno::Errno;
use crate::file::buffer::budget::{Budget, Share};
use crate::file::buffer::extents::ExtentMap;
use crate::file::buffer::shared::SharedBuffer;
use crate::file::unflushed::Unflushed;
use crate::recovery::ledger::{Flag, Ledger, Loss};

#[expect(deprecated, reason = "earlier releases have these")]
pub use self::released::{InodeState, StateGuard};
pub use crate::file::buffer::stored::Uploaded;

/// See the module.
#[derive(Debug)]
pub struct Inode {
    /// Its number.
    pub ino: u64,
    state: Mutex<FileState>,
    /// The directory and name that this mount created it with, to name it in the log when it is gone.
    pub(crate) created_as: Mutex<Option<(u64, bytes::Bytes)>>,
    /// Held by whoever changes committed content (commit, truncate, fallocate, copy): one at a time, in order.
    pub changing: tokio::sync::Mutex<()>,
    /// Held by whoever stages its data: records come in order.
    pub staging: tokio::sync::Mutex<()>,
    /// It may have a name outside the one parent that its record names, because of a hard link.
    pub(crate) is_linked: AtomicBool,
    /// Locked after `state`, never before.
    extent_cache: Mutex<ExtentCache>,
    extent_memory: Arc<ExtentMemory>,
    budget: Arc<Budget>,
}

/// What the file's content is, as far as the server told.
#[derive(Debug)]
pub struct Content {
    /// Bytes.
    pub size: u64,
    /// Identifies the content.
    pub data_seq: u64,

    /// Where the bytes are.
    pub extents: ExtentMap,
}

impl Content {
    /// That of `attr`; no extents are known.
    pub fn of(attr: &v1::Attr) -> Self {
        Self {
            size: attr.size,
            data_seq: attr.data_seq,
            extents: ExtentMap::default(),
        }
    }
}

/// Whether a write must clear something.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Privileges {
    /// The attributes must be fetched before the next write.
    #[default]
    Unknown,
    /// Neither setuid, setgid nor capabilities.
    None,
    /// Some of them are set: see the attributes.
    Some,
}

/// Why a file's data is not stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trouble {
    /// The last flush failed; its data is still here, and the next flush tries again.
    Failed(Errno),
    /// It is lost for good: every flush and open says so, until the file is opened with O_TRUNC.
    Lost(Errno),
    /// As `Lost`, until the last close: then opens show the file as it is stored.
    Superseded(Errno),
}

impl Trouble {
    /// What an open inode keeps of its entry in the ledger, so that a flush need not look there.
    pub(crate) fn of(loss: Loss) -> Option<Self> {
        let trouble = if loss.has(Flag::Use) {
            Self::Lost
        } else {
            Self::Superseded
        };
        loss.rejection().map(trouble)
    }

    pub(crate) fn lost(self) -> Option<Errno> {
        match self {
            Self::Lost(errno) | Self::Superseded(errno) => Some(errno),
            Self::Failed(_) => None,
        }
    }

    pub(crate) fn failure(self) -> Option<Errno> {
        match self {
            Self::Failed(errno) => Some(errno),
            Self::Lost(_) | Self::Superseded(_) => None,
        }
    }

    pub(crate) fn is_refusal(self) -> bool {
        matches!(self, Self::Failed(Errno::NOSPC | Errno::DQUOT))
    }
}

impl Inode {
    /// An inode without handles and data.
    pub fn new(ino: u64, budget: Arc<Budget>) -> Self {
        Self::sharing(ino, budget, Arc::default())
    }

    fn sharing(ino: u64, budget: Arc<Budget>, extent_memory: Arc<ExtentMemory>) -> Self {
        Self {
            ino,
            state: Mutex::new(FileState {
                quota_room: u64::MAX,
                ..FileState::default()
            }),
            created_as: Mutex::default(),
            changing: tokio::sync::Mutex::new(()),
            staging: tokio::sync::Mutex::new(()),
            is_linked: AtomicBool::default(),
            extent_cache: Mutex::default(),
            extent_memory,
            budget,
        }
    }

    /// Whether the file has staged records, or one may be being written. `data` is this inode's.
    pub(crate) fn has_records(&self, data: &Unflushed) -> bool {
        data.staged().has_records() || self.staging.try_lock().is_err()
    }

    /// Frees the memory of what is in records. Not while something is being staged: its record may yet turn out to be of no use.
    pub fn release_staged(&self) {
        if let Ok(_turn) = self.staging.try_lock() {
            self.state().data.release_staged();
        }
    }

    /// Whether this is the same inode of this mount, not another one of its number.
    pub fn is(&self, other: &Arc<Self>) -> bool {
        std::ptr::eq(self, Arc::as_ptr(other))
    }

    /// Whether it has uncommitted data.
    #[doc(hidden)]
    pub fn is_dirty(&self) -> bool {
        !self.state().data.is_empty()
    }

    /// Why data of it is lost, if any is.
    #[doc(hidden)]
    pub fn lost(&self) -> Option<Errno> {
        self.state().data.health.lost()
    }

    pub(crate) fn state(&self) -> Guard<'_> {
        let state = self.state.lock();
        Guard {
            share: state.share(),
            extent_bytes: state.extent_bytes(),
            is_changed: false,
            state,
            inode: self,
        }
    }
}

// Programs may rely on this, whatever its fields come to hide from the compiler.
impl std::panic::UnwindSafe for Inode {}

impl Drop for Inode {
    fn drop(&mut self) {
        let left = self.state.get_mut().share();
        self.budget.moved(left, Share::default());
        self.extent_memory
            .changed(self.state.get_mut().extent_bytes());
    }
}

/// The locked state. When it is dropped, the log and the memory limits learn what has changed.
pub(crate) struct Guard<'a> {
    state: MutexGuard<'a, FileState>,
    inode: &'a Inode,
    share: Share,
    extent_bytes: usize,
    is_changed: bool,
}

impl std::ops::Deref for Guard<'_> {
    type Target = FileState;

    fn deref(&self) -> &FileState {
        &self.state
    }
}

impl std::ops::DerefMut for Guard<'_> {
    fn deref_mut(&mut self) -> &mut FileState {
        self.is_changed = true;
        &mut self.state
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        if !self.is_changed {
            return;
        }
        let (inode, state) = (self.inode, &mut *self.state);
        state.data.publish(inode.ino, |it| inode.has_records(it));
        let changed = state.extent_bytes().abs_diff(self.extent_bytes);
        inode.extent_memory.changed(changed);
        let after = state.share();
        if after != self.share {
            inode.budget.moved(self.share, after);
        }
    }
}

/// Inodes that are open or dirty, by number.
#[derive(Debug)]
pub struct InodeTable {
    shards: Vec<Mutex<HashMap<u64, Arc<Inode>>>>,
    budget: Arc<Budget>,
    ledger: Arc<Ledger>,
    extent_memory: Arc<ExtentMemory>,
    /// It is not set in a client without a keeper.
    pub(crate) shared: OnceLock<Arc<SharedBuffer>>,
}

const SHARDS: usize = 16;

impl InodeTable {
    /// Changes an inode, and takes it out if it is neither open nor dirty then.
    fn update<T>(&self, inode: &Inode, change: impl FnOnce(&mut FileState) -> T) -> T {
        let mut shard = self.shard(inode.ino).lock();
        let mut state = inode.state();
        let changed = change(&mut state);
        // Another one of its number may be in there by now: while this one was being flushed, its last handle was closed and the
        // file opened again.
        let is_listed = shard.get(&inode.ino).is_some_and(|known| inode.is(known));
        if is_listed && state.handles == 0 && state.data.is_empty() {
            shard.remove(&inode.ino);
        }
        changed
    }

    /// An empty table whose inodes share `budget`.
    pub fn new(budget: Arc<Budget>) -> Self {
        Self::with_ledger(budget, Arc::default())
    }

    pub(crate) fn with_ledger(budget: Arc<Budget>, ledger: Arc<Ledger>) -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            budget,
            ledger,
            extent_memory: Arc::default(),
            shared: OnceLock::new(),
        }
    }

    fn shard(&self, ino: u64) -> &Mutex<HashMap<u64, Arc<Inode>>> {
        &self.shards[(ino % SHARDS as u64) as usize]
    }

    /// The inode, if it is open or dirty.
    pub fn get(&self, ino: u64) -> Option<Arc<Inode>> {
        self.shard(ino).lock().get(&ino).cloned()
    }

    /// Why data of the inode is lost, if any is.
    pub fn lost(&self, ino: u64) -> Option<Errno> {
        match self.shard(ino).lock().get(&ino) {
            Some(inode) => inode.lost(),
            None => self.ledger.get(ino)?.rejection(),
        }
    }

    /// Records a loss of the inode whose locked state this is.
    pub(crate) fn record_loss(&self, ino: u64, state: &mut FileState, loss: Loss) {
        self.ledger.record(ino, loss);
        let trouble = self.ledger.get(ino).and_then(Trouble::of);
        state.data.health.lose(trouble);
    }

    /// Like [`Self::record_loss`], for an inode that need not be open.
    pub(crate) fn lose(&self, ino: u64, loss: Loss) {
        match self.shard(ino).lock().get(&ino) {
            Some(inode) => self.record_loss(ino, &mut inode.state(), loss),
            None => self.ledger.record(ino, loss),
        }
    }

    /// The inode with one more handle.
    pub fn acquire(&self, ino: u64) -> Arc<Inode> {
        let mut shard = self.shard(ino).lock();
        let inode = shard.entry(ino).or_insert_with(|| {
            let inode = Inode::sharing(ino, self.budget.clone(), self.extent_memory.clone());
            let trouble = self.ledger.reopened(ino).map(Trouble::Lost);
            inode.state().data.health.lose(trouble);
            Arc::new(inode)
        });
        inode.state().handles += 1;
        inode.clone()
    }

    /// Takes a handle back. True when its open at the server, if that was `told`, can be taken back, too; otherwise the flush of
    /// what is not safe yet owes that.
    pub fn release(&self, inode: &Inode, told: bool) -> bool {
        self.update(inode, |state| {
            state.handles -= 1;
            state.owed_releases += u32::from(told && !state.data.is_empty());
            told && state.data.is_empty()
        })
    }

    /// Takes back a handle whose open failed at the server.
    pub fn abandon(&self, inode: &Inode) {
        self.release(inode, false);
    }

    /// Its data is safe, or lost: an inode without handles leaves the table. Returns the opens to be taken back.
    pub fn settled(&self, inode: &Inode) -> u32 {
        self.update(inode, |state| match state.data.is_empty() {
            true => std::mem::take(&mut state.owed_releases),
            false => 0,
        })
    }

    /// All of them.
    pub fn all(&self) -> Vec<Arc<Inode>> {
        let mut all = Vec::new();
        for shard in &self.shards {
            all.extend(shard.lock().values().cloned());
        }
        all
    }
}
