//! The file system on a session and a segment store, without FUSE.
//!
//! - this file: [`Fs`], its parts, and how answers reach the caches
//! - [`attr`]: getattr, setattr; [`namespace`]: lookup and everything that makes, moves or removes names; [`dir`]: listings
//! - [`file`]: open, close; [`data`]: read, write, sync, truncate, fallocate, copy, seek
//! - `reopen`: opens by a path that another mount has changed meanwhile; `vanished`: paths through directories that it removes
//! - [`xattr`]: extended attributes and ACLs; [`lock`]: fcntl and flock locks
//! - `ahead`: changes that are answered before the cluster has them; `holding`: asks for directories where that pays
//! - `paths`: log lines that name files
//! - [`background`]: what runs beside: session events, deletion of dead segments
//!
//! Operations wait through failovers within the session's deadline.

mod adopt;
mod ahead;
pub mod attr;
pub mod background;
pub mod data;
pub mod dir;
pub mod file;
mod holding;
pub mod lock;
pub mod namespace;
mod paths;
mod reopen;
mod vanished;
pub mod xattr;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use blockstore::SegmentStore;
use heliofs_proto::ids::{Position, SegmentId, VolumeId};
use heliofs_proto::v1;
use meta_client::{ClientError, Session, Watcher};
use parking_lot::Mutex;
use tokio::sync::mpsc::{Sender, UnboundedSender};
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::coherence::Coherence;
use crate::errno::{Errno, FsResult};
use crate::handles::Handles;
use crate::inode::Inode;
use crate::meta_cache::Generation;
use crate::metrics::Metrics;
use crate::options::FsOptions;
use crate::write::pack::Packer;
use crate::write::segment_ids::SegmentIds;
use crate::write::staging::Staging;
use dir::DirHandle;
use file::FileHandle;
use reopen::SentBack;
use vanished::LookingAgain;

/// How long the kernel may keep attributes and names at most: the lease.
pub const KERNEL_LIFETIME_MAX: Duration = Duration::from_secs(1);

/// Full segments built and uploaded at once; more wait with their bytes where they are.
const UPLOADS_MAX: usize = 16;

/// Who asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    /// Effective user.
    pub uid: u32,
    /// Effective group.
    pub gid: u32,
    /// Thread, in the mount's process name space; 0 if it lies outside.
    pub pid: u32,
}

impl From<Caller> for v1::Caller {
    fn from(caller: Caller) -> Self {
        Self {
            uid: caller.uid,
            gid: caller.gid,
            pid: caller.pid,
            snapshot: false,
        }
    }
}

/// Attributes as an operation answers them.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// With uncommitted data shown.
    pub attr: v1::Attr,
    /// The volume's position that they reflect.
    pub at: Position,
    /// The cache's generation when they were asked for.
    pub generation: Generation,
}

/// See the module. Shared by `Arc`.
pub struct Fs {
    pub(crate) session: ArcSwap<Session>,
    /// The same, or the next one while that takes over: changes that were answered are sent in it.
    newest: tokio::sync::watch::Sender<Session>,
    pub(crate) volume: VolumeId,
    /// Another one when the volume has moved to a region with another bucket.
    store: ArcSwap<SegmentStore>,
    coherence: Arc<Coherence>,
    options: FsOptions,
    metrics: Metrics,
    clock: Clock,
    segment_ids: SegmentIds,
    /// Takes segments that were stored and that no commit will name.
    abandoned: UnboundedSender<SegmentId>,
    packer: Packer,
    /// Segments that are built and uploaded at once.
    upload_turns: tokio::sync::Semaphore,
    /// Not while a new session takes over: what is open then must be counted exactly.
    adoption: tokio::sync::RwLock<()>,
    /// Rung when a new session has taken over.
    renewals: tokio::sync::Notify,
    /// Bytes that the volume's limit leaves, when last asked; 0 before.
    room: AtomicU64,
    files: Handles<FileHandle>,
    sent_back: SentBack,
    looking_again: LookingAgain,
    dirs: Handles<DirHandle>,
    locks: lock::FileLocks,
    /// Inodes with uncommitted data.
    dirty: Mutex<HashMap<u64, Arc<Inode>>>,
    runtime: tokio::runtime::Handle,
    /// With writeback, or when an earlier mount has left something there.
    pub(crate) staging: Option<Arc<Staging>>,
    /// The volume's, as far as known.
    pub(crate) epoch: AtomicU64,
    /// Ends the background.
    stop: CancellationToken,
    /// The mount ends while programs use it: they can't change anything any more.
    is_ending: AtomicBool,
    /// Lines of the log that wait for a file's path.
    lines: Sender<(u64, paths::Line)>,
}

impl std::fmt::Debug for Fs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fs")
            .field("volume", &self.volume)
            .finish_non_exhaustive()
    }
}

impl Fs {
    /// A file system on `session`, which must have `coherence` as its watcher, and `store`. Its background runs on `runtime`.
    pub fn start(
        runtime: &tokio::runtime::Handle,
        session: Session,
        coherence: Arc<Coherence>,
        store: Arc<SegmentStore>,
        staging: Option<Arc<Staging>>,
        options: FsOptions,
        metrics: Metrics,
    ) -> Arc<Self> {
        if let Some(staging) = &staging {
            session.act_as(staging.mount());
        }
        let (abandoned, unnamed) = tokio::sync::mpsc::unbounded_channel();
        let (lines, written) = tokio::sync::mpsc::channel(paths::LINES_MAX);
        let fs = Arc::new(Self {
            abandoned,
            volume: session.volume_id(),
            newest: tokio::sync::watch::Sender::new(session.clone()),
            session: ArcSwap::from_pointee(session),
            store: ArcSwap::new(store),
            coherence,
            options,
            metrics,
            clock: Clock::default(),
            segment_ids: SegmentIds::default(),
            packer: Packer::default(),
            upload_turns: tokio::sync::Semaphore::new(UPLOADS_MAX),
            adoption: tokio::sync::RwLock::new(()),
            renewals: tokio::sync::Notify::new(),
            room: AtomicU64::new(0),
            files: Handles::default(),
            sent_back: SentBack::default(),
            looking_again: LookingAgain::default(),
            dirs: Handles::default(),
            locks: lock::FileLocks::default(),
            dirty: Mutex::default(),
            staging,
            epoch: AtomicU64::new(0),
            runtime: runtime.clone(),
            stop: CancellationToken::new(),
            is_ending: AtomicBool::new(false),
            lines,
        });
        fs.start_background(unnamed);
        fs.runtime.spawn(fs.clone().run_lines(written));
        fs
    }

    /// The session in use; another one after it was lost.
    pub fn session(&self) -> Session {
        Session::clone(&self.session.load())
    }

    /// The session that recalls are answered in: also the next one, while that takes over.
    pub(crate) fn newest(&self) -> Session {
        self.newest.borrow().clone()
    }

    /// The volume's data is in `store` from now on. What is on its way into the one before is committed nevertheless.
    pub fn move_to(&self, store: Arc<SegmentStore>) {
        self.store.store(store);
    }

    /// What is counted.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Caches and notices.
    pub fn coherence(&self) -> &Arc<Coherence> {
        &self.coherence
    }

    /// Where tasks run.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.runtime
    }

    /// Cached answers may be used.
    fn trusted(&self) -> bool {
        self.session.load().lease_valid()
    }

    /// How long the kernel may keep an entry's attributes, and that `name` in a parent names it. Call it under [`Coherence::gate`], and
    /// answer the kernel under it.
    pub fn kernel_lifetime(&self, entry: &Entry, name: Option<(u64, &[u8])>) -> Duration {
        let ino = entry.attr.ino;
        let cache = &self.coherence.cache;
        let session = self.session.load();
        if session.lease_left().is_zero() {
            return Duration::ZERO;
        }
        // Before the lease is read, and the cache: whoever takes the one back or corrects the other sees what is noted by then.
        match entry.attr.kind() {
            v1::FileKind::Directory => self.coherence.kernel_told_directory(ino, name),
            _ => self.coherence.kernel_told(ino, name),
        }
        if entry.generation == cache.generation() && cache.is_fresh(ino, entry.at, name) {
            session.lease_left().min(KERNEL_LIFETIME_MAX)
        } else {
            Duration::ZERO
        }
    }

    /// Keeps attributes that the server told, wherever they are of use.
    fn saw(&self, generation: Generation, attr: &v1::Attr, at: Position) {
        self.saw_as(generation, attr, at, false);
    }

    fn saw_as(&self, generation: Generation, attr: &v1::Attr, at: Position, own_content: bool) {
        self.clock.saw(attr.ctime);
        self.coherence.cache.put_attr(generation, attr, at);
        if attr.nlink == 0 {
            self.coherence.nameless.remember(*attr);
        }
        if attr.kind() == v1::FileKind::File
            && let Some(inode) = self.coherence.inodes.get(attr.ino)
        {
            inode.lock().saw(attr, at, own_content);
        }
    }

    /// Whether what others have changed since this answer is told to this mount. Ask under the inode's lock.
    fn is_current(&self, changed: &Changed) -> bool {
        changed.generation == self.coherence.cache.generation()
    }

    /// What a change that was asked for at `begun` has made has the server's time.
    fn saw_made(&self, reply: &v1::Reply, begun: Instant) {
        if let Some(made) = reply.attr.as_ref().filter(|_| reply.created) {
            self.clock.saw_now(made.ctime, begun.elapsed());
        }
    }

    /// Attributes as this mount shows them: with uncommitted data, and with what was answered ahead.
    fn show(&self, mut attr: v1::Attr) -> v1::Attr {
        if let Some(ahead) = self.coherence.ahead.lock().known(attr.ino) {
            attr = ahead;
        }
        if attr.kind() == v1::FileKind::File
            && let Some(inode) = self.coherence.inodes.get(attr.ino)
        {
            inode.lock().overlay(&mut attr);
        }
        attr
    }

    /// Proposes a change and keeps every attribute that the reply tells.
    async fn mutate(&self, caller: Caller, op: v1::command::Op) -> FsResult<Changed> {
        use v1::command::Op;
        self.writable()?;
        let generation = self.coherence.cache.generation();
        let own_content = match &op {
            Op::Fallocate(change) => Some(change.ino),
            Op::CopyRange(change) => Some(change.target),
            Op::SetAttr(change) => change.size.map(|_| change.ino),
            _ => None,
        };
        let _proposing = self.make_way(&op).await?;
        let begun = Instant::now();
        let answer = self.session().mutate(caller.into(), op).await;
        if let Err(ClientError::Unknown { .. } | ClientError::SessionGone(_)) = &answer
            && let Some(inode) = own_content.and_then(|ino| self.coherence.inodes.get(ino))
        {
            inode.lock().forget();
        }
        let reply = answer?;
        self.saw_made(&reply, begun);
        self.made_way(&reply).await;
        Ok(self.absorb(generation, reply, own_content.is_some()))
    }

    /// Proposes a commit. What it says about each file is in the reply, unless it is refused as a whole.
    pub(crate) async fn commit(
        &self,
        op: v1::command::Op,
    ) -> Result<(v1::Reply, Position), ClientError> {
        let generation = self.coherence.cache.generation();
        let caller = Caller::default().into();
        let _proposing = self.make_way(&op).await.map_err(unsettled)?;
        let reply = self.session().mutate_raw(caller, op).await?;
        let at = reply.position.map(Position::from).unwrap_or_default();
        self.saw_epoch(at);
        for attr in reply.files.iter().filter_map(|file| file.attr.as_ref()) {
            self.saw_as(generation, attr, at, true);
        }
        Ok((reply, at))
    }

    /// Keeps every attribute that a reply tells.
    fn absorb(&self, generation: Generation, reply: v1::Reply, own_content: bool) -> Changed {
        let at = reply.position.map(Position::from).unwrap_or_default();
        for attr in [
            &reply.attr,
            &reply.parent,
            &reply.new_parent,
            &reply.replaced,
        ]
        .into_iter()
        .flatten()
        {
            self.saw_as(generation, attr, at, own_content);
        }
        self.coherence.ahead.lock().saw(at);
        self.forget_told(&reply);
        Changed {
            reply,
            at,
            generation,
        }
    }

    /// What a change did beside what its reply says is as if somebody else had changed it.
    fn forget_told(&self, reply: &v1::Reply) {
        for ino in &reply.forget {
            self.coherence.invalidated(&v1::Invalidation {
                position: reply.position,
                ino: *ino,
                attr: true,
                all_names: true,
                ..v1::Invalidation::default()
            });
        }
    }

    fn writable(&self) -> FsResult<()> {
        let waits = self.options.follow_promotion && self.session().welcome().mirror;
        if self.options.read_only || waits || self.is_ending.load(Ordering::Acquire) {
            return Err(Errno::ROFS);
        }
        Ok(())
    }

    /// From here on every change is refused: what was answered before can be stored, and nothing comes after it.
    pub(crate) fn refuse_changes(&self) {
        self.is_ending.store(true, Ordering::Release);
    }
}

/// A change that took effect.
pub(crate) struct Changed {
    pub(crate) reply: v1::Reply,
    pub(crate) at: Position,
    generation: Generation,
}

impl Changed {
    /// The inode that the change was about, as this mount shows it.
    fn entry(&self, fs: &Fs) -> FsResult<Entry> {
        let attr = self.reply.attr.ok_or_else(|| {
            tracing::error!(reply = ?self.reply, "a reply without attributes");
            Errno::IO
        })?;
        Ok(Entry {
            attr: fs.show(attr),
            at: self.at,
            generation: self.generation,
        })
    }
}

/// Why a commit is not proposed; the next flush tries again.
pub(crate) fn unsettled(errno: Errno) -> ClientError {
    ClientError::Unavailable {
        waited: ahead::WAIT_MAX,
        detail: format!("what was answered before has not taken effect: {errno}"),
    }
}
