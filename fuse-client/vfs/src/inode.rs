//! An inode that this mount has open or holds uncommitted data of.

mod extent_cache;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use parking_lot::{Mutex, MutexGuard};

use self::extent_cache::{ExtentCache, ExtentMemory};
use crate::base::Base;
use crate::buffer::batches::Batches;
use crate::buffer::budget::{Budget, Share};
use crate::buffer::extents::ExtentMap;
use crate::buffer::fence::Progress;
use crate::buffer::pieces::Pieces;
use crate::buffer::shared::SharedBuffer;
use crate::buffer::shared::facts::Facts;
use crate::errno::Errno;
use crate::ledger::{Flag, Ledger, Loss};
use crate::staging::StagedRecord;

pub use crate::buffer::stored::Uploaded;

/// See the module.
#[derive(Debug)]
pub struct Inode {
    /// Its number.
    pub ino: u64,
    state: Mutex<InodeState>,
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
}

/// The mutable part.
#[derive(Debug, Default)]
pub struct InodeState {
    /// File handles of this mount.
    pub handles: u32,
    /// Written and not committed.
    pub pieces: Pieces,
    /// What of it is on its way.
    pub batches: Batches,
    /// `None`: must be fetched.
    pub content: Option<Content>,
    /// What uncommitted data builds on: what this mount knew at its first write, and its own changes since.
    pub base: Base,
    /// Others were let in before it was stored: its hold, its lock or its session has ended.
    pub is_late: bool,
    /// Answers about the content that are older than this are stale.
    pub content_floor: Position,
    /// This mount's last change of the content.
    pub changed_at: Position,
    /// The newest size that the server told, for files whose content isn't known; a hint.
    pub size_hint: u64,
    /// When the newest uncommitted write was made, nanoseconds since 1970.
    pub mtime: Option<i64>,
    /// Who made it; `None`: the kernel does not say, or an earlier mount took it.
    pub writer: Option<u32>,
    /// When the oldest uncommitted write was made.
    pub dirty_since: Option<Instant>,
    /// Closes that returned before their data was stored.
    pub early_closes: u64,
    /// How many of them have it stored by now.
    pub stored_closes: u64,
    /// What has become of data that could not be stored.
    pub trouble: Option<Trouble>,
    /// It has no name any more: once nobody here has it open, what is not stored yet can be forgotten.
    pub unlinked: bool,
    /// What a write must clear.
    pub privileges: Privileges,
    /// A commit of uploaded batches is scheduled.
    pub commit_scheduled: bool,
    /// Handles that were closed while data was not safe yet: opens at the server to be taken back after it is.
    pub owed_releases: u32,
    /// The background is at it.
    pub flushing: bool,
    /// Bytes that the file's tightest quota left when the server last told; `u64::MAX`: none limits it.
    pub quota_room: u64,
    /// After a failed flush: when the background tries again, and how long it waits after that.
    pub retry: Option<(Instant, Duration)>,
    /// Records of the staging folder that hold bytes of it, in the order in which they go.
    pub records: VecDeque<Arc<StagedRecord>>,
    /// Bytes were committed that no record has, over bytes of records: those alone would bring back what was before.
    pub committed_beside: bool,
    /// When something was staged last.
    pub staged_at: Option<Instant>,
}

impl Inode {
    /// An inode without handles and data.
    pub fn new(ino: u64, budget: Arc<Budget>) -> Self {
        Self::sharing(ino, budget, Arc::default())
    }

    fn sharing(ino: u64, budget: Arc<Budget>, extent_memory: Arc<ExtentMemory>) -> Self {
        Self {
            ino,
            state: Mutex::new(InodeState {
                quota_room: u64::MAX,
                ..InodeState::default()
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

    /// Whether the file has staged records, or one may be being written. `state` is this inode's.
    pub(crate) fn has_records(&self, state: &InodeState) -> bool {
        !state.records.is_empty() || self.staging.try_lock().is_err()
    }

    /// Frees the memory of what is in records. Not while something is being staged: its record may yet turn out to be of no use.
    pub fn release_staged(&self) {
        if let Ok(_turn) = self.staging.try_lock() {
            self.lock().pieces.release();
        }
    }

    /// Whether this is the same inode of this mount, not another one of its number.
    pub fn is(&self, other: &Arc<Self>) -> bool {
        std::ptr::eq(self, Arc::as_ptr(other))
    }

    /// Locks the state; its share of the memory is accounted for when the guard goes.
    pub fn lock(&self) -> StateGuard<'_> {
        let state = self.state.lock();
        StateGuard {
            share: state.share(),
            extent_bytes: state.extent_bytes(),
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

/// See [`Inode::lock`].
pub struct StateGuard<'a> {
    state: MutexGuard<'a, InodeState>,
    inode: &'a Inode,
    share: Share,
    extent_bytes: usize,
}

impl std::ops::Deref for StateGuard<'_> {
    type Target = InodeState;

    fn deref(&self) -> &InodeState {
        &self.state
    }
}

impl std::ops::DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut InodeState {
        &mut self.state
    }
}

impl StateGuard<'_> {
    /// Tells the next worker whatever has changed under this guard.
    fn publish(&mut self) {
        let state = &mut *self.state;
        if !state.pieces.is_shared() {
            return;
        }
        if state.pieces.hides_staged() && !self.inode.has_records(state) {
            state.pieces.staged_are_gone();
        }
        state.pieces.notes.is_queued &= state.batches.queued.is_some();
        let mut facts = Facts::default();
        (facts.ino, facts.base) = (self.inode.ino, state.base);
        (facts.mtime, facts.writer) = (state.mtime_on_wire(), state.writer);
        (facts.is_late, facts.is_held_back) = (state.is_late, state.is_held_back());
        facts.is_staged = !state.records.is_empty();
        state.pieces.publish(facts);
    }
}

impl Drop for StateGuard<'_> {
    fn drop(&mut self) {
        self.publish();
        let changed = self.state.extent_bytes().abs_diff(self.extent_bytes);
        self.inode.extent_memory.changed(changed);
        let after = self.state.share();
        if after != self.share {
            self.inode.budget.moved(self.share, after);
        }
    }
}

impl InodeState {
    fn share(&self) -> Share {
        Share {
            bytes: self.pieces.memory(),
            is_refused: self.is_refused(),
            has_failed: self.trouble.is_some(),
        }
    }

    /// Why the last flush failed, if the next one may succeed.
    pub fn failure(&self) -> Option<Errno> {
        match self.trouble? {
            Trouble::Failed(errno) => Some(errno),
            Trouble::Lost(_) | Trouble::Superseded(_) => None,
        }
    }

    /// Why data is lost, if any is.
    pub fn lost(&self) -> Option<Errno> {
        self.trouble?.lost()
    }

    /// A flush has failed, or (`None`) nothing keeps the next one from succeeding. What is lost stays so.
    pub fn set_failure(&mut self, failure: Option<Errno>) {
        if self.lost().is_none() {
            self.trouble = failure.map(Trouble::Failed);
        }
    }

    /// The volume, or a quota, has no room for what is uncommitted.
    pub fn is_refused(&self) -> bool {
        matches!(self.failure(), Some(Errno::NOSPC | Errno::DQUOT))
    }

    /// The file's size as this mount sees it: what the server has, and what was written over it.
    pub fn size(&self) -> u64 {
        let committed = self.content.as_ref().map_or(self.size_hint, |it| it.size);
        committed.max(self.pieces.end())
    }

    /// The time of what is uncommitted, as commits and staged records say it; 0: none. What was set to the very beginning of 1970 is
    /// kept by anything earlier.
    pub fn mtime_on_wire(&self) -> i64 {
        match self.mtime {
            Some(0) => -1,
            mtime => mtime.unwrap_or(0),
        }
    }

    /// How far programs have got with the uncommitted data.
    pub(crate) fn progress(&self) -> Progress {
        let is_closed = self.is_held_back() || self.pieces.notes.has_seen_close;
        Progress::of(!self.records.is_empty(), is_closed)
    }

    /// Takes out records that are not needed any more, oldest first: nothing of them is uncommitted, and what was written over
    /// them is safe. The caller removes them before the file's content changes in another way than by a commit.
    pub fn loose_records(&mut self) -> Vec<Arc<StagedRecord>> {
        if self.pieces.is_empty() {
            self.pieces.clear();
            return self.records.drain(..).collect();
        }
        let mut loose = Vec::new();
        // Pieces, uploads and the list of hidden ones hold references of their own.
        while let Some(record) = self.records.front()
            && Arc::strong_count(record) == 1
        {
            loose.extend(self.records.pop_front());
        }

        loose
    }

    /// Shows what is not committed yet in attributes that the server gave.
    pub fn overlay(&self, attr: &mut v1::Attr) {
        if self.pieces.is_empty() {
            return;
        }
        attr.size = attr.size.max(self.pieces.end());
        attr.allocated = if self.batches.queued.is_some() {
            // The file has no other content, and `attr` may count these bytes already.
            self.pieces.bytes()
        } else {
            attr.allocated.saturating_add(self.pieces.bytes())
        };
        if let Some(mtime) = self.mtime {
            attr.mtime = mtime;
            attr.ctime = attr.ctime.max(mtime);
        }
    }

    /// The server told `attr` as of `at`. `own_content`: in the reply to a change of the content by this mount, whose extents
    /// the caller takes care of.
    pub fn saw(&mut self, attr: &v1::Attr, at: Position, own_content: bool) {
        let capability = v1::AttrFlag::Capability as u32;
        self.privileges = if attr.mode & 0o6000 != 0 || attr.flags & capability != 0 {
            Privileges::Some
        } else {
            Privileges::None
        };
        if at < self.content_floor {
            return;
        }
        self.size_hint = attr.size;
        let is_older = |content: &Content| content.data_seq < attr.data_seq;
        if !own_content && self.content.as_ref().is_some_and(is_older) {
            self.content = None;
            self.content_floor = at;
        }
    }

    /// Takes extents that the server gave with `attr` as of `at`; false when they are older than what is known.
    pub fn learn(
        &mut self,
        attr: &v1::Attr,
        at: Position,
        range: std::ops::Range<u64>,
        extents: &[v1::Extent],
    ) -> bool {
        if at < self.content_floor {
            return false;
        }
        self.size_hint = attr.size;
        let content = match &mut self.content {
            Some(content) if content.data_seq == attr.data_seq => content,
            Some(content) if content.data_seq > attr.data_seq => return false,
            outdated => outdated.insert(Content::of(attr)),
        };
        content.extents.insert_page(range, extents);
        true
    }

    /// A change by this mount took the content to `attr` at `at`; `edit` makes the same change to the extents that are known.
    /// `current`: whatever others have changed since is told here. Returns what identified the content before.
    pub fn moved(
        &mut self,
        attr: &v1::Attr,
        at: Position,
        current: bool,
        edit: impl FnOnce(&mut Content),
    ) -> Option<u64> {
        self.changed_at = self.changed_at.max(at);
        // Also if another answer told of it earlier.
        self.base = self.base.max(Base::of(attr, at));
        if at < self.content_floor {
            return None;
        }
        self.content_floor = at;
        self.size_hint = attr.size;

        let Some(content) = &mut self.content else {
            self.content = current.then(|| Content::of(attr));
            return None;
        };
        let before = content.data_seq;
        edit(content);
        content.size = attr.size;
        content.data_seq = attr.data_seq;
        Some(before)
    }

    /// Another mount changed the content at `at`.
    pub fn invalidate_content(&mut self, at: Position) {
        self.content_floor = self.content_floor.max(at);
        // Even if it is newer: the server no longer remembers that we know.
        self.content = None;
    }

    /// The first write since all was stored, by a mount that has `seen` this position. It may cover what others did before.
    pub fn begin_writing(&mut self, seen: Position) {
        self.dirty_since = Some(Instant::now());
        self.is_late = false;
        self.retry = None;
        self.stored_closes = self.early_closes;
        self.base = Base {
            known_seq: seen.seq,
            data_seq: self.content.as_ref().map_or(0, |content| content.data_seq),
        };
    }

    /// What no other mount may have changed since for uncommitted data to be committed, if that is deferred: under a hold (`leased`),
    /// closed, staged or late. `None`: whatever they have done, since they write to the file as well.
    pub fn condition(&self, leased: bool) -> Option<Base> {
        let is_deferred = leased || self.is_held_back() || !self.records.is_empty();
        (is_deferred || self.is_late).then_some(self.base)
    }

    /// Whether it was closed with data that is not stored yet.
    pub fn is_held_back(&self) -> bool {
        self.early_closes > self.stored_closes
    }

    /// Others may write from here on, though not everything is stored.
    pub fn let_others_in(&mut self) {
        self.is_late |= !self.pieces.is_empty();
    }

    /// A writer's `close` has not stored the data, so another host may repeat its job. A later
    /// commit must not overwrite that result. Appends move to the end instead.
    pub(crate) fn writer_gave_up(&mut self) {
        if !self.pieces.tail.is_floating() {
            self.let_others_in();
        }
    }

    /// Everything that the server told may be outdated.
    pub fn forget(&mut self) {
        self.content = None;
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
    fn update<T>(&self, inode: &Inode, change: impl FnOnce(&mut InodeState) -> T) -> T {
        let mut shard = self.shard(inode.ino).lock();
        let mut state = inode.lock();
        let changed = change(&mut state);
        // Another one of its number may be in there by now: while this one was being flushed, its last handle was closed and the
        // file opened again.
        let is_listed = shard.get(&inode.ino).is_some_and(|known| inode.is(known));
        if is_listed && state.handles == 0 && state.pieces.is_empty() {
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
            Some(inode) => inode.lock().lost(),
            None => self.ledger.get(ino)?.rejection(),
        }
    }

    /// Records a loss of the inode whose locked state this is.
    pub(crate) fn record_loss(&self, ino: u64, state: &mut InodeState, loss: Loss) {
        self.ledger.record(ino, loss);
        state.trouble = self.ledger.get(ino).and_then(Trouble::of);
    }

    /// Like [`Self::record_loss`], for an inode that need not be open.
    pub(crate) fn lose(&self, ino: u64, loss: Loss) {
        match self.shard(ino).lock().get(&ino) {
            Some(inode) => self.record_loss(ino, &mut inode.lock(), loss),
            None => self.ledger.record(ino, loss),
        }
    }

    /// The inode with one more handle.
    pub fn acquire(&self, ino: u64) -> Arc<Inode> {
        let mut shard = self.shard(ino).lock();
        let inode = shard.entry(ino).or_insert_with(|| {
            let inode = Inode::sharing(ino, self.budget.clone(), self.extent_memory.clone());
            inode.lock().trouble = self.ledger.reopened(ino).map(Trouble::Lost);
            Arc::new(inode)
        });
        inode.lock().handles += 1;
        inode.clone()
    }

    /// Takes a handle back. True when its open at the server, if that was `told`, can be taken back, too; otherwise the flush of
    /// what is not safe yet owes that.
    pub fn release(&self, inode: &Inode, told: bool) -> bool {
        self.update(inode, |state| {
            state.handles -= 1;
            state.owed_releases += u32::from(told && !state.pieces.is_empty());
            told && state.pieces.is_empty()
        })
    }

    /// Takes back a handle whose open failed at the server.
    pub fn abandon(&self, inode: &Inode) {
        self.release(inode, false);
    }

    /// Its data is safe, or lost: an inode without handles leaves the table. Returns the opens to be taken back.
    pub fn settled(&self, inode: &Inode) -> u32 {
        self.update(inode, |state| match state.pieces.is_empty() {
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
