//! What all parts of the file system use: the session, the caches that its answers go into, the options and the log.

pub(crate) mod paths;
pub(crate) mod storage;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use heliofs_proto::ids::{Ino, Position, VolumeId};
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1;
use meta_client::{ClientError, Session, Watcher};
use tokio::sync::mpsc::Sender;
use tokio_util::sync::CancellationToken;

use crate::cache::coherence::Coherence;
use crate::cache::meta_cache::Generation;
use crate::clock::Clock;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::shared::facts::Stamp;
use crate::file::space::Space;
use crate::metrics::Metrics;
use crate::options::FsOptions;
use crate::types::Entry;

/// A question that the end of a session left without an answer waits this long for the next one: less than programs wait for a
/// leader.
const RENEWED_WITHIN: Duration = Duration::from_secs(10);

/// See the module.
pub(crate) struct Context {
    pub(crate) session: ArcSwap<Session>,
    /// The session in use, or the next one while that takes over.
    pub(crate) newest: tokio::sync::watch::Sender<Session>,
    /// Rung when a new session has taken over.
    pub(crate) renewals: tokio::sync::Notify,
    pub(crate) volume: VolumeId,
    pub(crate) coherence: Arc<Coherence>,
    pub(crate) options: FsOptions,
    pub(crate) metrics: Metrics,
    pub(crate) clock: Clock,
    pub(crate) space: Space,
    pub(crate) runtime: tokio::runtime::Handle,
    /// Ends the background.
    pub(crate) stop: CancellationToken,
    /// The mount ends while programs use it: they can't change anything any more.
    is_ending: AtomicBool,
    /// A hand-off is near, so the kernel may not cache names and attributes.
    pub(crate) is_uncached: AtomicBool,
    /// Lines of the log that wait for a file's path.
    lines: Sender<(u64, paths::Line)>,
}

impl Context {
    pub(crate) fn start(
        runtime: &tokio::runtime::Handle,
        session: Session,
        coherence: Arc<Coherence>,
        options: FsOptions,
        metrics: Metrics,
    ) -> Arc<Self> {
        let (lines, written) = tokio::sync::mpsc::channel(paths::LINES_MAX);
        let cx = Arc::new(Self {
            volume: session.volume_id(),
            newest: tokio::sync::watch::Sender::new(session.clone()),
            session: ArcSwap::from_pointee(session),
            renewals: tokio::sync::Notify::new(),
            coherence,
            options,
            metrics,
            clock: Clock::default(),
            space: Space::default(),
            runtime: runtime.clone(),
            stop: CancellationToken::new(),
            is_ending: AtomicBool::new(false),
            is_uncached: AtomicBool::new(false),
            lines,
        });
        runtime.spawn_boxed(cx.clone().run_lines(written));
        cx
    }

    pub(crate) fn session(&self) -> Session {
        Session::clone(&self.session.load())
    }

    /// The session in which recalls are handled.
    pub(crate) fn newest_session(&self) -> Session {
        self.newest.borrow().clone()
    }

    /// The time of a change that is made now.
    pub(crate) fn now(&self) -> i64 {
        if let Some(time) = self.session.load().leader_time() {
            self.clock.follow(time);
        }
        self.clock.now()
    }

    /// Runs `task` in the background, until it ends or the mount does.
    pub(crate) fn spawn_until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task: BoxFuture<'static, ()> = Box::pin(task);
        self.runtime
            .spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Cached answers may be used. Ask before reading the cache: without a lease it keeps its
    /// entries, but they are only hints.
    pub(crate) fn trusted(&self) -> bool {
        self.session.load().lease_valid()
    }

    /// Nobody else can look at the file without asking this mount.
    pub(crate) fn holds_write_lease(&self, ino: u64) -> bool {
        self.session.load().holds_write_lease(Ino(ino))
    }

    /// Whether the attributes of a new file commit with its data. A mount that defers operations
    /// has its own way to save those commits, and staged records have no room for attributes.
    pub(crate) fn buffers_attributes(&self) -> bool {
        let options = &self.options;
        let stages = options.staging.as_ref().is_some_and(|it| it.active);
        !options.defer_close && !options.defer_names && !stages && self.coherence.serves_programs()
    }

    /// The cache's; to be taken before a question is sent.
    pub(crate) fn generation(&self) -> Generation {
        self.coherence.cache.generation()
    }

    /// Keeps attributes that the server told, wherever they are of use.
    pub(crate) fn saw(&self, generation: Generation, attr: &v1::Attr, at: Position) {
        self.saw_as(generation, attr, at, false);
    }

    pub(crate) fn saw_as(
        &self,
        generation: Generation,
        attr: &v1::Attr,
        at: Position,
        own_content: bool,
    ) {
        if attr.is_unflushed() {
            // No invalidation follows the holder's next write.
            return;
        }
        self.clock.saw(attr.ctime);
        self.coherence.cache.put_attr(generation, attr, at);
        if attr.nlink == 0 {
            self.coherence.nameless.remember(*attr);
        }
        if attr.kind() == v1::FileKind::File
            && let Some(inode) = self.coherence.inodes.get(attr.ino)
        {
            inode.state().saw(attr, at, own_content);
        }
    }

    /// Whether what others have changed since this answer is told to this mount. Ask under the inode's lock.
    pub(crate) fn is_current(&self, changed: &Changed) -> bool {
        changed.generation == self.generation()
    }

    /// Attributes as this mount shows them: with uncommitted data, and with deferred operations.
    pub(crate) fn show(&self, attr: v1::Attr) -> v1::Attr {
        let known = || self.coherence.local(attr.ino).attr;
        let mut shown = known().unwrap_or(attr);
        if shown.kind() != v1::FileKind::File {
            return shown;
        }
        if let Some(inode) = self.coherence.inodes.get(attr.ino) {
            inode.state().overlay(&mut shown);
            // Any hole may have data in a mapping, which `tar -S` would leave out.
            if shown.allocated < shown.size && self.coherence.views.may_be_mapped(attr.ino) {
                shown.allocated = shown.size;
            }
        }
        if shown.size == 0 {
            // A batch may have taken the file's first data out of the buffer between the two looks.
            return known().unwrap_or(shown);
        }
        shown
    }

    /// [`Context::show`], with what it is as of. A commit of this mount may have come since: then its data is in no buffer any more,
    /// and only the cache has the file's length.
    pub(crate) fn entry(&self, mut attr: v1::Attr, at: Position, generation: Generation) -> Entry {
        let attr = loop {
            // In this order: a commit fills the cache before it empties the buffer.
            let shown = self.show(attr);
            let has_left_buffer = |newer: &v1::Attr| {
                newer.data_seq > attr.data_seq
                    || newer.ctime > attr.ctime && self.buffers_attributes()
            };
            match self.coherence.cache.newer_attr(attr.ino, at) {
                Ok(Some(newer)) if has_left_buffer(&newer) => attr = newer,
                _ => break shown,
            }
        };
        Entry {
            attr,
            at,
            generation,
        }
    }

    /// What a change did beside what its reply says is as if somebody else had changed it.
    pub(crate) fn forget_told(&self, reply: &v1::Reply) {
        for &ino in &reply.forget {
            self.coherence.invalidated(&all_of(ino, reply.position));
        }
    }

    pub(crate) fn writable(&self) -> FsResult<()> {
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

    /// Asks what changes nothing, once more in the session that follows when one ends meanwhile: a mirror's sessions end when it
    /// is promoted, and those who read there should not notice.
    pub(crate) async fn ask<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        question: impl Fn(Session) -> F,
    ) -> Result<T, ClientError> {
        loop {
            let session = self.session();
            match question(session.clone()).await {
                Err(ClientError::SessionGone(_)) if self.renewed(&session).await => {}
                answer => return answer,
            }
        }
    }

    /// Waits until another session goes on instead of `last`, which has ended; `false`: it has not, or none did in time.
    pub(crate) async fn renewed(&self, last: &Session) -> bool {
        if last.gone().is_none() {
            return false;
        }
        let another = async {
            loop {
                let mut renewal = std::pin::pin!(self.renewals.notified());
                renewal.as_mut().enable();
                if self.session().id() != last.id() {
                    return;
                }
                renewal.await;
            }
        };
        tokio::time::timeout(RENEWED_WITHIN, another).await.is_ok()
    }

    /// Keeps what a page of a directory told.
    pub(crate) fn keep_page(
        &self,
        generation: Generation,
        parent: u64,
        page: &v1::DirPage,
        at: Position,
    ) {
        if let Some(dir) = &page.dir {
            self.saw(generation, dir, at);
        }
        for entry in &page.entries {
            if let Some(attr) = &entry.attr {
                self.saw(generation, attr, at);
            }
            self.coherence
                .cache
                .put_name(generation, parent, &entry.name, entry.ino, at);
        }
    }

    /// The volume's epoch, as far as the session in use has seen: what is written now belongs to it.
    pub(crate) fn epoch(&self) -> u64 {
        self.session.load().seen().epoch.0.into()
    }

    /// For data that is written or committed now.
    pub(crate) fn stamp(&self) -> Stamp {
        let welcome = self.session.load().welcome();
        Stamp {
            epoch: self.epoch(),
            session: welcome.session,
            revoked_to: welcome.passed_over,
        }
    }
}

/// Says that the attributes of `ino` and all names in it have changed.
pub(crate) fn all_of(ino: u64, position: Option<v1::Position>) -> v1::Invalidation {
    v1::Invalidation {
        position,
        ino,
        attr: true,
        all_names: true,
        ..v1::Invalidation::default()
    }
}

/// The cookie that the next page is asked for after; `None`: this is the last one.
pub(crate) fn next_cookie(page: &v1::DirPage) -> Option<u64> {
    let last = page.entries.last().filter(|_| !page.end);
    last.map(|last| last.cookie)
}

/// A change that took effect.
pub(crate) struct Changed {
    pub(crate) reply: v1::Reply,
    pub(crate) at: Position,
    pub(crate) generation: Generation,
}

impl Changed {
    /// The inode that the change was about, as this mount shows it.
    pub(crate) fn entry(&self, cx: &Context) -> FsResult<Entry> {
        let attr = self.reply.attr.ok_or_else(|| {
            tracing::error!(reply = ?self.reply, "a reply from the cluster lacks attributes");
            Errno::IO
        })?;
        Ok(cx.entry(attr, self.at, self.generation))
    }
}
