//! Keeps this mount's caches and the kernel's in step with other mounts.
//!
//! **What a cached thing is worth.**
//! - Attributes, pages and names that exist are used until the server says that they have changed.
//! - That a name does not exist is known under the session's read leases, and in delegated directories. The kernel
//!   can't be made to forget such an answer while it makes something in that directory, so it may keep one only for a moment.
//! - An open and a lock grant return when the kernel has the file's current size, permissions and content. `view` records what it
//!   has, and `kernel::refresh` corrects that.
//!
//! The session calls [`Coherence`] with every invalidation before it completes later answers. The caches are corrected at
//! once; the kernel is told by threads of its own, since the kernel may hold a lock that the request in hand needs until that
//! request is answered (telling it on a request thread would be a deadlock).
//!
//! **The gate.** An answer that was checked against the cache and is being written to the kernel must not overtake the
//! kernel's invalidation. Answers are checked and written under the gate's read lock; a notifier passes the gate's write lock
//! before it tells the kernel, so that every answer that was checked too early has been written by then.
//!
//! **The kernel's share.** The kernel goes by what it was told for at most [`KERNEL_LIFETIME_MAX`], asking nobody. When the
//! session's stream breaks, pushes are missed, so it is told to forget what it was told within that time; what changes after the
//! session is back is pushed to it, told on the new stream or not. Its pages stay if their version is current: see `untracked`.
//!
//! **Paths.** A rename or unlink on another host returns only after the kernel has stopped using the
//! name. `dentries` records what the kernel has, and `revoke` takes it away.

mod bind_mounts;
mod dentries;
mod followed;
mod generations;
mod pins;
pub(crate) mod refills;
mod removed;
mod revoke;
mod shared;
mod untracked;
pub(crate) mod view;

use std::collections::{HashMap, HashSet};
use std::io::ErrorKind;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::planted::Bug;
use heliofs_proto::v1;
use lru::LruCache;
use meta_client::{HolderNotice, Recalled, Watcher};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::{mpsc, watch};

use self::followed::Followed;
use self::shared::SharedDentries;
use self::untracked::Untracked;
use self::view::{Pages, View, Views, Writer};
use crate::cache::dir_handle::DirHandle;
use crate::cache::invalidation::Device;
use crate::cache::meta_cache::{MetaCache, position_of};
use crate::cache::nameless::Nameless;
use crate::cache::notices::{Notices, Outdated};
use crate::deferral::DelegatedDirectories;
use crate::file::buffer::budget::Budget;
use crate::file::inode::{InodeTable, Privileges};
use crate::recovery::ledger::Ledger;
use crate::recovery::log::RecoveryLog;
use crate::types::{KERNEL_LIFETIME_MAX, LocalInode};

pub use crate::cache::invalidation::EntryNotifier;

/// Threads that tell the kernel of files: each may wait for a page that is being read.
const FILE_NOTIFIERS: usize = 8;

/// Threads that tell the kernel of names: each may wait for a directory in which a request is under way.
const NAME_NOTIFIERS: usize = 4;

/// A thread takes an answer in as soon as it runs. Nothing tells when it has.
const UNTIL_TAKEN_IN: Duration = Duration::from_micros(100);

/// Answers kept of what the kernel was told, per span of [`KERNEL_LIFETIME_MAX`]; what is told beyond runs out by itself.
const TOLD_MAX: usize = 1 << 17;

/// Inodes that lost a name lately and are remembered.
const UNNAMED_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("the number is not 0");

/// What the kernel was told and may still go by.
struct Told {
    /// Told since `turned`.
    now: Span,
    /// Told in the span before.
    before: Span,
    turned: Instant,
}

#[derive(Default)]
struct Span {
    /// Inodes whose attributes it was told.
    attrs: HashSet<u64>,
}

impl Told {
    fn new(now: Instant) -> Self {
        Self {
            now: Span::default(),
            before: Span::default(),
            turned: now,
        }
    }

    /// Drops what has run out.
    fn turn(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.turned);
        if age >= KERNEL_LIFETIME_MAX {
            self.before = std::mem::take(&mut self.now);
            if age >= KERNEL_LIFETIME_MAX * 2 {
                self.before = Span::default();
            }
            self.turned = now;
        }
    }

    /// See [`Coherence::kernel_told`].
    fn push(&mut self, ino: u64, now: Instant) {
        self.turn(now);
        if self.now.attrs.len() >= TOLD_MAX {
            return;
        }
        self.now.attrs.insert(ino);
    }

    fn take(&mut self, now: Instant) -> [Span; 2] {
        self.turn(now);
        [&mut self.before, &mut self.now].map(std::mem::take)
    }

    /// Whether the kernel was told of the inode lately, and has not said since that it dropped it.
    fn has(&mut self, ino: u64, now: Instant) -> bool {
        self.turn(now);
        self.before.attrs.contains(&ino) || self.now.attrs.contains(&ino)
    }
}

/// What a client acknowledges before it commits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// Nothing, so it has no deferral layer.
    Default,
    /// Closed or staged data, or only what a predecessor has left.
    DefersData,
    /// Namespace operations too, so it requests directory delegations.
    DefersNames,
}

/// See the module. Made before the session, which it watches.
pub struct Coherence {
    /// Attributes and names.
    pub cache: MetaCache,
    /// What was removed and may still be held.
    pub nameless: Nameless,
    /// Open and dirty inodes.
    pub inodes: InodeTable,
    /// Directories that are this mount's alone.
    pub ahead: DelegatedDirectories,
    /// Set when the file system starts.
    pub(crate) mode: OnceLock<Mode>,
    /// A crashed worker has left deferred operations.
    pub(crate) inherits_operations: AtomicBool,
    pub(crate) ledger: Arc<Ledger>,
    /// Memory for uncommitted data.
    pub budget: Arc<Budget>,
    open_dirs: Mutex<HashMap<u64, Vec<Weak<DirHandle>>>>,
    /// Attributes and pages that the kernel is to forget.
    files: Notices,
    /// Names that the kernel is to forget.
    names: Notices,
    pub(crate) views: Views,
    pub(crate) followed: Followed,
    pub(crate) untracked: Untracked,
    /// It is there while the notifier threads run.
    device: ArcSwapOption<Device>,
    gate: RwLock<()>,
    told: Mutex<Told>,
    pub(crate) dentries: Arc<SharedDentries>,
    /// Only a mount with a keeper has one.
    pub(crate) log: OnceLock<RecoveryLog>,
    /// The directory that is mounted, if it is not the volume's root.
    root: OnceLock<u64>,
    syncs_writes: AtomicBool,
    /// False for a file system that is used without a mount.
    has_kernel: AtomicBool,
    /// See [`Self::simulate_mount`].
    is_simulated: AtomicBool,
    /// Inodes of which the kernel may still know a name that another mount has taken away, and since when.
    unnamed: Mutex<LruCache<u64, Instant>>,
    /// The last time that the cluster asked for everything that is held back; 0: never.
    pub(crate) calls: watch::Sender<u64>,
    /// This process has inherited a mount, and does not serve its kernel yet.
    pub(crate) is_taking_over: watch::Sender<bool>,
    notified: mpsc::UnboundedSender<HolderNotice>,
    holder_notices: Mutex<Option<mpsc::UnboundedReceiver<HolderNotice>>>,
    recalled: mpsc::UnboundedSender<Recalled>,
    recalls: Mutex<Option<mpsc::UnboundedReceiver<Recalled>>>,
}

impl std::fmt::Debug for Coherence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Coherence").finish_non_exhaustive()
    }
}

impl Coherence {
    /// Caches for one mount: at most `inodes_max` inodes, the memory of `names_max` typical names, and `buffer_bytes_max`
    /// bytes of uncommitted data.
    pub fn new(inodes_max: usize, names_max: usize, buffer_bytes_max: u64) -> Arc<Self> {
        let budget = Arc::new(Budget::new(buffer_bytes_max));
        let (recalled, recalls) = mpsc::unbounded_channel();
        let (notified, holder_notices) = mpsc::unbounded_channel();
        let ahead = DelegatedDirectories::default();
        let ledger = ahead.lock().ledger.clone();
        Arc::new(Self {
            cache: MetaCache::new(inodes_max, names_max),
            nameless: Nameless::default(),
            inodes: InodeTable::with_ledger(budget.clone(), ledger.clone()),
            ahead,
            mode: OnceLock::new(),
            inherits_operations: AtomicBool::new(false),
            ledger,
            budget,
            open_dirs: Mutex::default(),
            files: Notices::default(),
            names: Notices::default(),
            views: Views::default(),
            followed: Followed::default(),
            untracked: Untracked::default(),
            device: ArcSwapOption::empty(),
            gate: RwLock::new(()),
            told: Mutex::new(Told::new(Instant::now())),
            dentries: Arc::default(),
            log: OnceLock::new(),
            root: OnceLock::new(),
            syncs_writes: AtomicBool::new(false),
            has_kernel: AtomicBool::new(false),
            is_simulated: AtomicBool::new(false),
            unnamed: Mutex::new(LruCache::new(UNNAMED_MAX)),
            calls: watch::Sender::new(0),
            is_taking_over: watch::Sender::new(false),
            recalled,
            recalls: Mutex::new(Some(recalls)),
            notified,
            holder_notices: Mutex::new(Some(holder_notices)),
        })
    }

    /// `None` unless the client has the deferral layer.
    pub(crate) fn delegated(&self) -> Option<&DelegatedDirectories> {
        (self.mode.get() != Some(&Mode::Default)).then_some(&self.ahead)
    }

    pub(crate) fn local(&self, ino: u64) -> LocalInode {
        self.delegated().map(|it| it.inode(ino)).unwrap_or_default()
    }

    pub(crate) fn log(&self) -> RecoveryLog {
        self.log.get().cloned().unwrap_or_default()
    }

    /// Buffers the attributes of new files as a mount does, although there is no kernel.
    #[doc(hidden)]
    pub fn simulate_mount(&self) {
        self.is_simulated.store(true, Ordering::Relaxed);
    }

    /// Whether programs use the file system through a kernel, which may be a simulated one.
    pub(crate) fn serves_programs(&self) -> bool {
        self.is_mounted() || self.is_simulated.load(Ordering::Relaxed)
    }

    /// Makes a directory the root of the mount. Only the first call counts.
    #[doc(hidden)]
    pub fn set_root(&self, ino: u64) {
        self.root.get_or_init(|| ino);
    }

    /// Makes the mount treat every write as if it had O_SYNC.
    #[doc(hidden)]
    pub fn set_syncs_writes(&self, syncs: bool) {
        self.syncs_writes.store(syncs, Ordering::Relaxed);
    }

    /// See [`Self::set_syncs_writes`].
    #[doc(hidden)]
    pub fn syncs_writes(&self) -> bool {
        self.syncs_writes.load(Ordering::Relaxed)
    }

    /// The directory that is mounted.
    #[doc(hidden)]
    pub fn root(&self) -> u64 {
        self.root.get().copied().unwrap_or(Ino::ROOT.0)
    }

    /// Translates between the volume's inode numbers and the kernel's, in either direction. The
    /// kernel knows the root of every mount as inode 1, so the two roots swap their numbers.
    #[doc(hidden)]
    pub fn translate(&self, ino: u64) -> u64 {
        match ino {
            _ if ino == Ino::ROOT.0 => self.root(),
            _ if ino == self.root() => Ino::ROOT.0,
            _ => ino,
        }
    }

    /// Held while an answer is checked and written to the kernel.
    pub fn gate(&self) -> RwLockReadGuard<'_, ()> {
        self.gate.read()
    }

    /// Attribute queries and revocations. Taken once; a second call returns `None`.
    pub(crate) fn holder_notices(&self) -> Option<mpsc::UnboundedReceiver<HolderNotice>> {
        self.holder_notices.lock().take()
    }

    /// Write leases that are wanted back. Taken once; a second call returns `None`.
    pub(crate) fn recalls(&self) -> Option<mpsc::UnboundedReceiver<Recalled>> {
        self.recalls.lock().take()
    }

    /// The kernel is about to be told `ino`'s attributes, and that `name` in a parent names it. Under the gate.
    pub fn kernel_told(&self, ino: u64, name: Option<(u64, &[u8])>) {
        self.record((ino, false), name, KERNEL_LIFETIME_MAX);
    }

    /// As [`Coherence::kernel_told`], of a directory.
    pub fn kernel_told_directory(&self, ino: u64, name: Option<(u64, &[u8])>) {
        self.record((ino, true), name, KERNEL_LIFETIME_MAX);
    }

    /// As [`Coherence::kernel_told`], for a reply that is valid for at most `lifetime`. Returns how
    /// long the kernel may cache the name.
    pub(crate) fn grant(
        &self,
        attr: &v1::Attr,
        name: Option<(u64, &[u8])>,
        lifetime: Duration,
    ) -> Duration {
        self.dentries.lock().keep_attr(attr);
        self.record(
            (attr.ino, attr.kind() == v1::FileKind::Directory),
            name,
            lifetime,
        )
    }

    fn record(
        &self,
        inode: (u64, bool),
        name: Option<(u64, &[u8])>,
        lifetime: Duration,
    ) -> Duration {
        let now = Instant::now();
        if !lifetime.is_zero() {
            self.told.lock().push(inode.0, now);
        }
        name.map_or(lifetime, |name| {
            self.dentries.lock().grant(name, inode, lifetime, now)
        })
    }

    /// The kernel has had a name changed to another, or both exchanged, and goes by that from now on.
    pub fn kernel_renamed(&self, from: (u64, &[u8]), to: (u64, &[u8]), exchange: bool) {
        let doubtful = self
            .dentries
            .lock()
            .rename(from, to, exchange, Instant::now());
        for (parent, name) in doubtful {
            self.tell_name(parent, Bytes::copy_from_slice(name));
        }
    }

    /// The kernel is about to be given an inode, by one of its names.
    pub fn kernel_given(&self, ino: u64) {
        self.dentries.lock().given(ino);
    }

    /// The kernel drops an inode that it was given so often, and if that is all, what it was told about it.
    pub fn kernel_dropped(&self, ino: u64, times: u64) {
        let mut told = self.told.lock();
        if !self.dentries.lock().forget(ino, times) {
            return;
        }
        self.nameless.forget(ino);
        self.views.forget(ino);
        self.cache.release_pages(ino);
        told.before.attrs.remove(&ino);
        told.now.attrs.remove(&ino);
        drop(told);
        self.dentries.removed.release(ino);
        self.dentries.generations.forget(ino);
    }

    /// The generation for a reply that gives the kernel this inode.
    #[doc(hidden)]
    pub fn kernel_generation(&self, attr: &v1::Attr) -> u32 {
        if attr.kind() != v1::FileKind::Directory {
            return 0;
        }
        self.dentries.generations.give(attr.ino)
    }

    /// Whether `holds` is known to be true of each user and group that the kernel may have taken for
    /// the inode's when it checked the current call.
    pub(crate) fn for_all_owners(&self, attr: &v1::Attr, holds: impl Fn(u32, u32) -> bool) -> bool {
        let mut owners = self.dentries.lock().owners(attr.ino);
        if attr.kind() == v1::FileKind::File {
            // The kernel may have ignored all that this worker has told it.
            match self.views.get(attr.ino).and_then(|it| it.access) {
                Some((_, uid, gid)) => owners.push((uid, gid)),
                None => return false,
            }
        }
        !owners.is_empty() && owners.into_iter().all(|(uid, gid)| holds(uid, gid))
    }

    /// Whether a file is in the trash, and the kernel knows it only by its former name. Programs
    /// tell by its link count that a lock file was removed.
    #[doc(hidden)]
    pub fn shows_as_removed(&self, attr: &v1::Attr) -> bool {
        attr.flags & v1::AttrFlag::Trashed as u32 != 0
            && attr.kind() == v1::FileKind::File
            && !self
                .dentries
                .lock()
                .parents(attr.ino)
                .contains(&attr.parent)
    }

    /// The kernel is about to lower the link count of the file that has this name, if there is one.
    pub(crate) fn kernel_unlinks(&self, name: (u64, &[u8])) {
        let file = self.dentries.lock().file_at(name);
        if let Some(mut view) = file.and_then(|ino| self.views.get(ino)) {
            view.unlinked();
        }
    }

    /// Whether another mount took a name of `ino` away by which the kernel may still open it.
    pub fn lost_name(&self, ino: u64) -> bool {
        let since = self.unnamed.lock().peek(&ino).copied();
        since.is_some_and(|since| since.elapsed() < KERNEL_LIFETIME_MAX)
    }

    /// Another mount has changed names in `parent` (`None`: any), certainly so if `exact`.
    fn names_changed(&self, parent: u64, names: Option<&[Bytes]>, exact: bool) {
        let now = Instant::now();
        for (_, dentry) in self.revoke(parent, names, exact) {
            if !dentry.is_directory && dentry.is_in_use(now) {
                self.unnamed.lock().put(dentry.ino, now);
            }
        }
    }

    /// A directory was opened here: its buffered entries must follow changes.
    pub fn dir_opened(&self, handle: &Arc<DirHandle>) {
        let mut dirs = self.open_dirs.lock();
        let handles = dirs.entry(handle.ino).or_default();
        handles.push(Arc::downgrade(handle));
    }

    /// A directory handle is about to go.
    pub fn dir_closed(&self, handle: &Arc<DirHandle>) {
        let mut dirs = self.open_dirs.lock();
        if let Some(handles) = dirs.get_mut(&handle.ino) {
            let gone = Arc::downgrade(handle);
            handles.retain(|known| !known.ptr_eq(&gone) && known.strong_count() > 0);
            if handles.is_empty() {
                dirs.remove(&handle.ino);
            }
        }
    }

    /// A name changed at `at` (`None`: any of them).
    pub fn name_changed(&self, parent: u64, name: Option<&Bytes>, at: Position) {
        let handles: Vec<_> = match self.open_dirs.lock().get(&parent) {
            Some(handles) => handles.iter().filter_map(Weak::upgrade).collect(),
            None => return,
        };
        for handle in handles {
            handle.changed(name, at);
        }
    }

    /// The kernel's attributes of `ino` are outdated.
    pub fn tell_attr(&self, ino: u64) {
        self.outdate(ino, |_| Pages::Good);
    }

    /// The kernel's pages of `ino` are outdated, and its attributes.
    pub fn tell_pages(&self, ino: u64) {
        self.outdate(ino, |_| Pages::Suspect);
    }

    /// Records that the kernel is behind, and notifies it. `pages` says what becomes of pages that
    /// a program may be writing. Other outdated pages are always dropped at once.
    fn outdate(&self, ino: u64, pages: impl FnOnce(&View) -> Pages) {
        let (mut known, mut unknown) = (self.views.get(ino), View::default());
        let view = known.as_deref_mut().unwrap_or(&mut unknown);
        let (pages, is_written) = (pages(view), view.has_writer(Writer::Cached));
        view.doubt();
        if is_written {
            view.pages = view.pages.max(pages);
        }
        if view.has_writer(Writer::Direct) {
            self.followed.add(ino);
        }
        self.files.add(&[ino], |outdated| {
            outdated.attr = true;
            outdated.pages |= pages == Pages::Suspect || pages == Pages::Stale && !is_written;
        });
    }

    /// Compares the kernel's pages with the version of the content that an open or a lock has
    /// found, and leaves outdated ones to the refresh. Returns whether an open may keep the pages.
    pub(crate) fn check_pages(&self, ino: u64, data_seq: u64, truncates: bool) -> bool {
        // The cache has no entry for a new file while its operations are queued.
        let is_own =
            (self.delegated()).is_some_and(|it| it.lock().is_written_only_here(ino, data_seq));
        // Under this lock, a concurrent call that finds the new version also finds the doubt.
        let view = self.views.get(ino);
        if view.is_some() {
            self.cache.retain_pages(ino);
        }
        let is_current = self.cache.keep_pages(ino, data_seq) || is_own;
        let Some(mut view) = view else {
            return is_current;
        };
        // The kernel drops pages without the inode lock, and other opens do not wait for that. It
        // may do so at every open until a program has used them.
        if !view.is_in_use && !view.is_locked && !view.has_writer(Writer::Cached) {
            return false;
        }
        if !is_current && !truncates {
            view.pages = Pages::Stale;
            view.doubt();
        }
        true
    }

    /// Invalidates the attributes on this thread, so that the kernel ignores the replies to earlier
    /// requests. It blocks only if it also drops `pages` from an offset. Returns whether the kernel
    /// has the inode.
    pub(crate) fn invalidate_now(&self, ino: u64, pages: Option<u64>) -> bool {
        let offset = pages.map_or(-1, u64::cast_signed);
        self.notify_now(ino, |device| self.notify_outdated(device, ino, offset))
    }

    /// Drops the pages that overlap `range`, on this thread.
    pub(crate) fn drop_range_now(&self, ino: u64, range: Range<u64>) -> bool {
        self.notify_now(ino, |device| self.drop_range(device, ino, range))
    }

    /// Like [`Device::outdate`].
    fn notify_outdated(&self, device: &Device, ino: u64, offset: i64) -> std::io::Result<()> {
        match u64::try_from(offset) {
            Ok(offset) => self.drop_range(device, ino, offset..u64::MAX),
            Err(_) => device.outdate(ino, offset),
        }
    }

    /// Every drop of pages comes through here, so that a write can tell what may have overtaken it.
    fn drop_range(&self, device: &Device, ino: u64, range: Range<u64>) -> std::io::Result<()> {
        let number = self.views.get(ino).map(|mut it| it.refills.drop_begins());
        let dropped = device.drop_pages(ino, &range);
        if let Some((number, mut view)) = number.zip(self.views.get(ino)) {
            view.refills.drop_ends(number, range);
        }
        dropped
    }

    /// See [`Device::raise_size`].
    pub(crate) fn raise_size_now(&self, ino: u64, size: u64) -> bool {
        self.notify_now(ino, |device| device.raise_size(ino, size))
    }

    fn notify_now(&self, ino: u64, notify: impl FnOnce(&Device) -> std::io::Result<()>) -> bool {
        let notified = self.device.load_full().map(|device| notify(&device));
        if let Some(Err(error)) = &notified {
            tracing::debug!(ino, %error, "the kernel rejected a notification");
        }
        matches!(notified, Some(Ok(())))
    }

    fn tell_name(&self, parent: u64, name: Bytes) {
        self.names.add(&[parent], |outdated| {
            outdated.names.insert(name.clone());
        });
    }

    /// Waits until the kernel has forgotten all attributes and pages of `ino` that were outdated before the call. Not for answers with
    /// attributes: the kernel does not take them if it was told to forget since it asked.
    pub async fn kernel_knows(&self, ino: u64) {
        self.files.told(ino).await;
    }

    /// Makes the kernel drop all attributes that are known to be outdated. Their notices may be
    /// waiting for a page, which attributes never do.
    pub(crate) fn drop_outdated_attributes(&self) {
        for ino in self.files.pending() {
            self.invalidate_now(ino, None);
        }
    }

    /// Records whether a program on this host has a lock on `ino`.
    pub(crate) fn set_locked(&self, ino: u64, is_locked: bool) {
        if let Some(mut view) = self.views.get(ino) {
            view.is_locked = is_locked;
        }
    }

    /// Forgets what this mount knows of others' files and names.
    fn forget(&self) {
        self.cache.forget_all();
        self.suspend();
    }

    /// Gives up delegated directories, and what open handles use without a look at the lease. The
    /// generation must change first, so that a directory which is being requested is either
    /// delegated by now or declined.
    fn suspend(&self) {
        self.delegated().inspect(|it| it.suspend());
        for inode in self.inodes.all() {
            inode.suspend_content();
        }
        let handles: Vec<_> = self.open_dirs.lock().values().flatten().cloned().collect();
        for dir in handles.iter().filter_map(Weak::upgrade) {
            dir.forget();
        }
    }

    /// Drops everything, because even a file of the same version may differ from what is cached.
    pub(crate) fn discard_all(&self) {
        self.forget();
        self.cache.forget_retained_pages();
        for inode in self.inodes.all() {
            inode.discard_content();
        }
        self.kernel_forgets_all();
    }

    /// Others may have changed anything, and this mount cannot find out what.
    pub(crate) fn kernel_forgets_all(&self) {
        for inode in self.inodes.all() {
            self.outdate(inode.ino, |_| Pages::Stale);
        }
        self.kernel_forgets_metadata();
    }

    fn kernel_forgets_metadata(&self) {
        let told = self.told.lock().take(Instant::now());
        // The lease is gone by now, so that nothing is added behind this that would last.
        let mut attrs = Vec::new();
        for span in told {
            attrs.extend(span.attrs);
        }
        // A cached ACL has no timeout, and the lookup of a new name does not renew it.
        if self.is_mounted() {
            attrs.push(self.root());
            attrs.extend(self.open_dirs.lock().keys());
            attrs.extend(self.dentries.lock().inodes());
        }
        let directories = self.dentries.lock().directories();
        for directory in directories {
            self.revoke(directory, None, false);
        }
        self.files.add(&attrs, |outdated| outdated.attr = true);
    }

    /// Announces a kernel that may have dirty pages from before this process. Whoever needs them
    /// waits until the mount serves. Call it before the file system starts.
    #[doc(hidden)]
    pub fn begin_takeover(&self) {
        self.is_taking_over.send_replace(true);
    }

    /// Starts the threads that tell the kernel; they end after [`Coherence::close`].
    pub fn start_notifiers(
        self: &Arc<Self>,
        notifier: &impl EntryNotifier,
        device: BorrowedFd<'_>,
    ) -> std::io::Result<Vec<JoinHandle<()>>> {
        self.has_kernel.store(true, Ordering::Release);
        self.device.store(Some(Arc::new(Device::of(device)?)));
        let start = |name: String, notices: fn(&Self) -> &Notices| {
            let (this, notifier, device) = (self.clone(), notifier.clone(), Device::of(device)?);
            let thread = std::thread::Builder::new().name(format!("heliofs-tell-{name}"));
            thread.spawn(move || {
                notices(&this).run(|ino, outdated| this.tell((&notifier, &device), ino, &outdated));
            })
        };
        let files = (0..FILE_NOTIFIERS).map(|number| start(format!("f{number}"), |it| &it.files));
        let names = (0..NAME_NOTIFIERS).map(|number| start(format!("n{number}"), |it| &it.names));
        files.chain(names).collect()
    }

    /// Ends the notifier threads; later notices are dropped.
    pub fn close(&self) {
        self.device.store(None);
        self.files.close();
        self.names.close();
    }

    /// The kernel forgets attributes, and pages from `offset` on unless that is negative. Of an inode that it was told of for the first
    /// time it knows nothing until the thread that asked has taken the answer in, and goes by that answer then: it is told again until
    /// it knows the inode.
    fn tell_inode(&self, device: &Device, ino: u64, offset: i64) -> std::io::Result<()> {
        loop {
            match self.notify_outdated(device, self.translate(ino), offset) {
                Err(error)
                    if error.kind() == ErrorKind::NotFound
                        && self.told.lock().has(ino, Instant::now()) =>
                {
                    std::thread::sleep(UNTIL_TAKEN_IN);
                }
                told => return told.inspect(|()| self.views.invalidated(ino)),
            }
        }
    }

    fn tell(
        &self,
        (notifier, device): (&impl EntryNotifier, &Device),
        ino: u64,
        outdated: &Outdated,
    ) {
        // Answers that were checked before the cache was corrected are written now; see the module.
        drop(self.gate.write());
        if Bug::DroppedNotices.is_planted() {
            return;
        }
        let of_inode = match (outdated.pages, outdated.attr) {
            (true, _) => self.tell_inode(device, ino, 0),
            (false, true) => self.tell_inode(device, ino, -1),
            (false, false) => Ok(()),
        };
        if let Err(error) = of_inode {
            // The kernel has forgotten the inode, or the mount is going.
            tracing::debug!(ino, %error, "the kernel rejected an invalidation");
        }
        if !outdated.names.is_empty() {
            self.tell_names(notifier, ino, &outdated.names);
        }
    }
}

impl Watcher for Coherence {
    fn invalidated(&self, invalidation: &v1::Invalidation) {
        let at = position_of(invalidation.position);
        let ino = invalidation.ino;
        if invalidation.attr
            && let Some((attr, _)) = self.cache.attr(ino)
        {
            self.nameless.remember(attr);
        }
        self.cache.invalidate(invalidation);
        if let Some(attr) = &invalidation.current {
            self.cache.put_attr(self.cache.generation(), attr, at);
        }
        self.delegated().inspect(|it| it.outdated(ino));
        let mut drops_pages = invalidation.content && !invalidation.untracked;
        let is_about_it = invalidation.content || invalidation.attr;
        if is_about_it && let Some(inode) = self.inodes.get(ino) {
            if invalidation.untracked {
                inode.suspend_content();
            }
            let mut state = inode.state();
            if invalidation.content {
                state.invalidate_content(at);
            }
            if invalidation.attr {
                // The server reports a change of content only once, until this mount reads again.
                // Such a read may be under way, and only an invalidation of pages waits for it.
                drops_pages |= state.content.is_none() && !invalidation.untracked;
                state.privileges = Privileges::Unknown;
                // If it was refused, perhaps nobody needs it any more.
                if state.data.health.is_refused() {
                    state.data.health.stop_waiting();
                }
            }
            drop(state);
            if invalidation.untracked {
                self.revalidate_later(ino);
            }
        }
        if invalidation.all_names {
            self.name_changed(ino, None, at);
            self.names_changed(ino, None, false);
        }
        for name in &invalidation.names {
            self.name_changed(ino, Some(name), at);
            self.names_changed(ino, Some(std::slice::from_ref(name)), invalidation.exact);
        }
        if drops_pages {
            if invalidation.content
                && self.inodes.get(ino).is_some()
                && let Some(mut view) = self.views.get(ino)
            {
                view.share(Instant::now());
            }
            // The holder of a range lock may be writing while another host changes other ranges.
            self.outdate(ino, |view| {
                if view.is_locked {
                    Pages::Stale
                } else {
                    Pages::Suspect
                }
            });
        } else if invalidation.attr || invalidation.xattr || invalidation.all_names {
            // Also makes the kernel forget cached ACLs.
            self.tell_attr(ino);
        }
    }

    fn names_dropped(&self, directory: u64) -> BoxFuture<'static, ()> {
        match self.has_kernel.load(Ordering::Acquire) {
            true => Box::pin(self.dentries.clone().until_fresh(directory)),
            false => Box::pin(std::future::ready(())),
        }
    }

    fn permissions_dropped(&self, ino: u64) -> BoxFuture<'static, ()> {
        if !self.has_kernel.load(Ordering::Acquire) {
            return Box::pin(std::future::ready(()));
        }
        Box::pin(self.files.told(ino))
    }

    fn recalled(&self, recall: Recalled) {
        // Without a receiver the mount is going, and the lease goes with the session.
        let _: Result<(), _> = self.recalled.send(recall);
    }

    fn notified(&self, notice: HolderNotice) -> bool {
        self.notified.send(notice).is_ok()
    }

    fn accepts_unflushed(&self) -> bool {
        true
    }

    fn flushes_files(&self) -> bool {
        true
    }

    fn leases_names(&self) -> bool {
        self.mode.get().is_some_and(|it| *it != Mode::DefersNames)
    }

    fn store_all(&self, call: u64) -> bool {
        self.calls.send_replace(call);
        true
    }

    fn forget_all(&self) {
        self.forget();
        for inode in self.inodes.all() {
            self.revalidate_later(inode.ino);
        }
        self.kernel_forgets_metadata();
    }

    fn lease_lost(&self) {
        // What the kernel was told runs out with the lease. Its pages don't: if the lease stays away they go, too.
        self.cache.lease_lost();
        self.suspend();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, name};

    /// Inodes whose attributes, and names by directory, that the kernel is to forget.
    fn waiting(coherence: &Coherence) -> (HashSet<u64>, HashSet<(u64, Bytes)>) {
        let names = coherence.names.waiting().into_iter();
        (
            coherence.files.waiting().into_keys().collect(),
            names
                .flat_map(|(parent, outdated)| outdated.names.into_iter().map(move |n| (parent, n)))
                .collect(),
        )
    }

    #[test]
    fn cached_attributes_outlast_a_lease_but_not_a_stream() {
        let coherence = Coherence::new(10, 10, 1 << 20);
        let (cache, before) = (&coherence.cache, coherence.cache.generation());
        let put = |ino| {
            let attr = v1::Attr {
                ino,
                ..Default::default()
            };
            cache.put_attr(before, &attr, at(3));
        };
        let cached = || Vec::from_iter((5..9).filter(|ino| cache.attr(*ino).is_some()));
        put(5);
        put(6);
        coherence.lease_lost();
        for ino in [6, 8] {
            coherence.invalidated(&v1::Invalidation {
                ino,
                attr: true,
                position: Some(at(4).into()),
                ..Default::default()
            });
        }
        // These responses were under way.
        put(7);
        put(8);
        assert_eq!(cached(), [5, 7]);
        coherence.forget_all();
        coherence.lease_lost();
        put(7);
        assert!(cached().is_empty());
    }

    #[test]
    fn a_broken_stream_makes_the_kernel_forget_what_it_was_told() {
        let coherence = Coherence::new(10, 10, 1 << 20);
        coherence.kernel_told(7, Some((1, b"a")));
        coherence.kernel_told(8, None);
        coherence.forget_all();
        let expected = (HashSet::from([7, 8]), HashSet::from([(1, name("a"))]));
        assert_eq!(waiting(&coherence), expected);
    }

    #[test]
    fn a_broken_stream_expires_entries_under_their_current_names() {
        let coherence = Coherence::new(10, 10, 1 << 20);
        coherence.kernel_told(6, Some((1, b"made")));
        // A directory has taken the file's place, and is moved.
        coherence.kernel_told_directory(7, Some((1, b"made")));
        coherence.kernel_renamed((1, b"made"), (1, b"away"), false);
        coherence.kernel_told(8, Some((1, b"part")));
        coherence.kernel_renamed((1, b"part"), (1, b"file"), false);
        coherence.forget_all();
        let expected = (
            HashSet::from([6, 7, 8]),
            HashSet::from([(1, name("away")), (1, name("file"))]),
        );
        assert_eq!(waiting(&coherence), expected);
    }

    #[test]
    fn what_ran_out_in_the_kernel_is_not_kept() {
        let base = Instant::now();
        let at = |ms| base + Duration::from_millis(ms);
        let mut told = Told::new(base);
        let attrs = |span: &Span| span.attrs.iter().copied().collect::<Vec<_>>();
        told.push(1, at(100));
        told.push(2, at(1100));
        assert_eq!(attrs(&told.before), [1], "it may last until 1100");
        told.push(3, at(2200));
        assert_eq!(attrs(&told.before), [2]);
        told.push(4, at(9000));
        let left = told.take(at(9100));
        assert_eq!(left.iter().flat_map(attrs).collect::<Vec<_>>(), [4]);
        told.push(5, at(9200));
        assert_eq!(told.take(at(12_000)).iter().flat_map(attrs).count(), 0);
    }

    #[test]
    fn the_kernel_is_about_to_know_what_it_was_told_and_has_not_dropped() {
        let coherence = Coherence::new(10, 10, 1 << 20);
        let has = |ino| coherence.told.lock().has(ino, Instant::now());
        let give = || {
            coherence.kernel_given(7);
            coherence.kernel_told(7, None);
        };
        give();
        assert!(has(7) && !has(8));
        // It had dropped it, and was given it anew before it said so.
        give();
        coherence.kernel_dropped(7, 1);
        assert!(has(7));
        coherence.kernel_dropped(7, 1);
        assert!(!has(7));
    }

    #[test]
    fn a_file_whose_name_was_taken_away_is_known() {
        let coherence = Coherence::new(10, 10, 1 << 20);
        coherence.kernel_told(7, Some((1, b"log")));
        coherence.kernel_told(8, Some((1, b"other")));
        coherence.kernel_told(9, Some((2, b"log")));
        coherence.invalidated(&v1::Invalidation {
            ino: 1,
            names: vec![name("log"), name("unknown")],
            ..Default::default()
        });
        assert!(coherence.lost_name(7));
        assert!(!coherence.lost_name(8) && !coherence.lost_name(9));
        coherence.invalidated(&v1::Invalidation {
            ino: 1,
            all_names: true,
            ..Default::default()
        });
        assert!(coherence.lost_name(8) && !coherence.lost_name(9));
        let names = ["log", "other"].map(|known| (1, name(known)));
        assert_eq!(
            waiting(&coherence),
            (HashSet::from([1]), HashSet::from(names))
        );
    }
}
