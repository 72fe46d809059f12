//! Gives the kernel the current size, permissions and content of a file, and proves that it has them.
//!
//! Only a reply can set them, and the thread that gets a different size then clears the last page
//! without holding any lock. So the mount lets the kernel ignore such replies to programs, and asks
//! for the attributes itself with a *probe*. docs/design/kernel.md has the reasons.

mod child;
mod growth;
mod handles;
mod probes;
mod reads;
mod replies;

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

use self::child::Seen;
pub use self::handles::Caching;
pub use self::probes::{PROBE_DIRECTORY, Probe};
use self::probes::{Probed, Probes, Purpose};
pub use self::reads::Read;
pub use self::replies::{Query, Recipient};
use crate::cache::coherence::refills;
use crate::cache::coherence::view::{Pages, Version, View, Writer};
use crate::context::Context;
use crate::errno::{Errno, FsResult};
use crate::names::Names;
use crate::types::Entry;

/// How long a write waits for the drop of its pages, which a slow read may have locked.
const REPAIR_WAIT: Duration = Duration::from_millis(500);

/// The same if the write itself may have locked one, so that the drop ends only after the reply.
const LOCKED_REPAIR_WAIT: Duration = Duration::from_millis(5);

/// How long a refresh keeps trying while other changes overtake it.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a probe keeps writers waiting for slow reads, before it gives them a turn.
const LOCKED_WAIT: Duration = Duration::from_secs(1);

/// A probe takes a thread of the runtime's blocking pool, and its requests need further ones.
const PROBES_MAX: usize = 64;

/// Ends a probe whose offer is outdated. No path walk fails with it.
const OUTDATED: Errno = Errno::RANGE;

/// Attributes that are on their way to the kernel.
#[derive(Clone, Copy)]
struct Offer {
    entry: Entry,
    /// The view's version from before they were read.
    since: Version,
    /// The outdated pages were dropped, if there were any.
    is_complete: bool,
}

/// Why a probe has failed.
enum Failure {
    /// Something else has changed the file meanwhile.
    Overtaken,
    /// The file's attributes or data are not available.
    File(Errno),
    /// The mount cannot make this call, for example because it has left its mount point.
    Impossible(io::Error),
}

/// Orders the work on one file.
#[derive(Default)]
struct Turns {
    /// How many refreshes have begun.
    begun: AtomicU64,
    /// Held by a refresh. It has the number of the last one that succeeded.
    refreshed: tokio::sync::Mutex<u64>,
    /// Held while the size is raised by a notification.
    raising: tokio::sync::Mutex<()>,
    /// Held by a probe from its offer until the kernel has applied it.
    offering: Arc<tokio::sync::Mutex<()>>,
    /// The changes of the size that run beside a refresh, because it may be waiting for them.
    resizing: watch::Sender<usize>,
    /// A read keeps its pages locked until the kernel has a smaller size.
    read_waits: Notify,
}

impl Turns {
    /// Take it before reading the size.
    fn resize(self: &Arc<Self>) -> impl Drop + Send + use<> {
        self.resizing.send_modify(|count| *count += 1);
        scopeguard::guard(self.clone(), |it| {
            it.resizing.send_modify(|count| *count -= 1)
        })
    }

    async fn resized(&self) {
        let mut resizing = self.resizing.subscribe();
        let idle = resizing.wait_for(|count| *count == 0).await;
        idle.expect("the sender is borrowed");
    }
}

/// See the module. It does nothing in a file system without a mount.
pub struct Refresher {
    cx: Arc<Context>,
    names: Arc<Names>,
    probes: Probes,
    turns: Mutex<HashMap<u64, Weak<Turns>>>,
    /// The permits of probes that change or flush something.
    permits: Semaphore,
    warned: Once,
}

impl Refresher {
    pub(crate) fn new(names: &Arc<Names>) -> Arc<Self> {
        Arc::new(Self {
            cx: names.cx.clone(),
            names: names.clone(),
            probes: Probes::default(),
            turns: Mutex::default(),
            permits: Semaphore::new(PROBES_MAX),
            warned: Once::new(),
        })
    }

    /// Begins to serve the kernel that has the file system at `mount_point`.
    pub fn start(self: &Arc<Self>, mount_point: &Path) {
        self.probes
            .mount_point
            .get_or_init(|| mount_point.to_owned());
        self.cx.coherence.is_taking_over.send_replace(false);
        let this = self.clone();
        self.cx.spawn_until_stop(async move {
            loop {
                for ino in this.cx.coherence.followed.next().await {
                    this.cx.spawn_until_stop(this.clone().follow(ino));
                }
            }
        });
        let sweeper = super::bind_mounts::run_sweeper(self.cx.coherence.clone());
        self.cx.spawn_until_stop(sweeper);
    }

    pub(super) fn is_mounted(&self) -> bool {
        self.probes.mount_point.get().is_some()
    }

    /// The probe that the process `pid` is making.
    pub fn probe_of(&self, pid: u32) -> Option<Arc<Probe>> {
        self.probes.of(pid)
    }

    /// Whether the mount needs replies from itself.
    pub fn is_probing(&self) -> bool {
        !self.probes.is_empty()
    }

    fn view<T>(&self, ino: u64, change: impl FnOnce(&mut View) -> T) -> T {
        change(&mut self.cx.coherence.views.of(ino))
    }

    fn turns(&self, ino: u64) -> Arc<Turns> {
        let mut all = self.turns.lock();
        all.get(&ino).and_then(Weak::upgrade).unwrap_or_else(|| {
            if all.len() == all.capacity() {
                all.retain(|_, it| it.strong_count() > 0);
            }
            let turns = Arc::default();
            all.insert(ino, Arc::downgrade(&turns));
            turns
        })
    }

    /// Runs a call that may wait inside the kernel, on a thread that no other file needs.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        call: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> FsResult<T> {
        let this = self.clone();
        let called = self.cx.runtime.spawn_blocking(move || call(&this));
        called.await.map_err(|_| Errno::IO)
    }

    /// Drops the pages from `offset` on. It waits for those that are being read.
    pub async fn drop_pages(self: &Arc<Self>, ino: u64, offset: u64) -> FsResult<()> {
        let dropped = self.blocking(move |it| it.cx.coherence.invalidate_now(ino, Some(offset)));
        dropped.await.map(drop)
    }

    /// Whether the pages of a buffered write are sure to have its data. Otherwise
    /// [`Self::repair_pages`] has to come before the reply.
    pub fn confirm_pages(&self, ino: u64, write: &Range<u64>) -> bool {
        self.view(ino, |view| {
            let is_right = view.refills.overtaken(write).is_none();
            if is_right {
                view.refills.written();
            }
            is_right
        })
    }

    /// Drops the pages of a buffered write that a read may have filled with older data.
    pub async fn repair_pages(self: &Arc<Self>, ino: u64, write: Range<u64>) {
        if let Some(range) = self.view(ino, |view| view.refills.overtaken(&write)) {
            crate::cancel::too_late();
            let page = rustix::param::page_size() as u64;
            let wait = match refills::may_be_locked(&write, page) {
                Some(locked) if range.end > locked => LOCKED_REPAIR_WAIT,
                _ => REPAIR_WAIT,
            };
            let dropped = self.blocking(move |it| it.cx.coherence.drop_range_now(ino, range));
            let outcome = tokio::time::timeout(wait, dropped).await;
            tracing::trace!(ino, ?outcome, "dropped the pages of a write");
        }
        self.view(ino, |view| view.refills.written());
    }

    /// Keeps a file that is open for writing up to date. Its programs cannot wait for a refresh,
    /// because `lseek` asks for the size while it holds the inode lock.
    async fn follow(self: Arc<Self>, ino: u64) {
        let coherence = &self.cx.coherence;
        while coherence.followed.again(ino) {
            let followed = async {
                let attr = self.names.get_attr(ino).await?.attr;
                if coherence.views.get(ino).is_some_and(|it| {
                    it.needs_refresh(&attr)
                        && (it.has_writer(Writer::Direct) || it.pages == Pages::Stale)
                }) {
                    self.clone().refresh(ino).await?;
                }
                // A page fault asks for no size, and the kernel cuts a mapped page off at its own.
                if (coherence.views.get(ino))
                    .is_some_and(|it| it.has_writer(Writer::Mappable) && attr.size > it.most())
                {
                    self.raise_size(ino).await?;
                }
                FsResult::Ok(())
            };
            if let Err(error) = followed.await {
                tracing::debug!(ino, %error, "cannot refresh a file before its next open or lock");
            }
        }
    }

    /// Returns when the kernel has a state of the file that is no older than this call. The work
    /// goes on if the result is dropped. It needs the inode lock if the file is open for writing.
    fn refresh(self: Arc<Self>, ino: u64) -> BoxFuture<'static, FsResult<()>> {
        let turns = self.turns(ino);
        let before = turns.begun.load(Ordering::SeqCst);
        let task = self.cx.runtime.clone().spawn_boxed(async move {
            let mut refreshed = turns.refreshed.lock().await;
            let deadline = Instant::now() + REFRESH_TIMEOUT;
            while *refreshed <= before {
                let number = turns.begun.fetch_add(1, Ordering::SeqCst) + 1;
                turns.resized().await;
                match self.try_refresh(ino).await {
                    Ok(()) => {}
                    Err(Failure::Overtaken) if Instant::now() < deadline => continue,
                    Err(Failure::Overtaken) => {
                        tracing::warn!(ino, "the kernel did not take a file's attributes in time");
                        return Err(Errno::IO);
                    }
                    Err(Failure::File(error)) => return Err(error),
                    Err(Failure::Impossible(error)) => self.notify_instead(ino, &error).await?,
                }
                turns.resized().await;
                *refreshed = number;
            }
            Ok(())
        });
        Box::pin(async { task.await.map_err(|_| Errno::IO)? })
    }

    async fn try_refresh(self: &Arc<Self>, ino: u64) -> Result<(), Failure> {
        let _permit = self.permits.acquire().await;
        // A writer that opens the file from now on waits for a refresh of its own.
        let has_writer = self.view(ino, |view| {
            view.doubt();
            view.has_writer(Writer::Direct)
        });
        let (seen, offer) = if has_writer {
            self.probe(ino, Purpose::OfferLocked, None).await?
        } else {
            let offer = self
                .prepare_offer(ino, false)
                .await
                .map_err(Failure::File)?;
            self.probe(ino, Purpose::Offer, Some(offer)).await?
        };
        let is_taken = |it: &Offer| seen.is_none_or(|seen| is_same(&seen, &it.entry.attr));
        let offer = offer.filter(is_taken).ok_or(Failure::Overtaken)?;
        self.view(ino, |view| view.confirm(&offer.entry.attr, offer.since));
        offer.is_complete.then_some(()).ok_or(Failure::Overtaken)
    }

    /// Reads the attributes, and drops the pages that must be gone before the kernel gets them.
    async fn prepare_offer(self: &Arc<Self>, ino: u64, is_locked: bool) -> FsResult<Offer> {
        let (since, turns) = (self.view(ino, |view| view.version()), self.turns(ino));
        let mut entry = self.names.get_attr(ino).await?;
        let (pages, least) = self.view(ino, |it| (std::mem::take(&mut it.pages), it.least()));
        let dropped = async {
            self.cx.coherence.kernel_knows(ino).await;
            // A larger size would uncover the zeros at the end of the old last page.
            if pages != Pages::Good || entry.attr.size > least {
                self.drop_pages(ino, 0).await?;
            }
            FsResult::Ok(())
        };
        let is_complete = tokio::select! {
            biased;
            dropped = dropped => dropped.is_ok(),
            // The drop waits for that read, so the smaller size has to come first.
            () = turns.read_waits.notified() => false,
            () = tokio::time::sleep(LOCKED_WAIT), if is_locked => false,
        };
        if !is_complete {
            self.view(ino, |view| view.pages = Pages::Stale);
            entry = self.names.get_attr(ino).await?;
        }
        Ok(Offer {
            entry,
            since,
            is_complete,
        })
    }

    async fn probe(
        self: &Arc<Self>,
        ino: u64,
        purpose: Purpose,
        offer: Option<Offer>,
    ) -> Result<(Option<Seen>, Option<Offer>), Failure> {
        outcome(
            self.blocking(move |it| it.run_probe(ino, purpose, offer))
                .await,
        )
    }

    /// Blocks until the call has returned.
    fn run_probe(&self, ino: u64, purpose: Purpose, offer: Option<Offer>) -> Probed {
        self.cx.metrics.probes.inc();
        self.probes.run(ino, purpose, offer)
    }

    /// The attributes for a probe's LOOKUP or, if it `is_locked`, for its SETATTR.
    pub fn answer_probe(
        self: Arc<Self>,
        probe: Arc<Probe>,
        is_locked: bool,
    ) -> BoxFuture<'static, FsResult<(Entry, Recipient)>> {
        Box::pin(async move {
            let failed = |error: &Errno| *probe.offer.lock() = Some(Err(*error));
            let mut offer = match probe.purpose {
                Purpose::OfferLocked if is_locked => self
                    .prepare_offer(probe.ino, true)
                    .await
                    .inspect_err(failed)?,
                Purpose::Offer => probe.offer.lock().take().ok_or(OUTDATED)??,
                _ => {
                    let entry = self.names.get_attr(probe.ino).await.inspect_err(failed)?;
                    return Ok((entry, Recipient::Unlocked));
                }
            };
            if is_locked {
                let turn = self.turns(probe.ino).offering.clone().lock_owned().await;
                *probe.turn.lock() = Some(turn);
            }
            let attr = &mut offer.entry.attr;
            let may_grow = self.view(probe.ino, |view| {
                if is_locked && offer.is_complete {
                    // An older size would make the kernel clear bytes that programs are reading.
                    attr.size = attr.size.max(view.raised_since(offer.since));
                }
                let may_grow = attr.size > view.least();
                let is_safe = (offer.is_complete || attr.size <= view.most())
                    && view.offer(attr, offer.since, is_locked);
                is_safe.then_some(may_grow).ok_or(OUTDATED)
            })?;
            if is_locked && may_grow {
                self.grow_before_reply(offer).await;
            }
            if is_locked {
                let coherence = &self.cx.coherence;
                coherence.dentries.lock().replace_attr(&offer.entry.attr);
            }
            *probe.offer.lock() = Some(Ok(offer));
            Ok((offer.entry, Recipient::Probe))
        })
    }

    fn warn_once(&self, error: &io::Error) {
        self.warned.call_once(|| {
            tracing::warn!(
                %error,
                "cannot reach a file through the mount point: the mount was unmounted lazily, moved \
                 or covered, its user may not search its root or read the file, or a sandbox \
                 forbids the call; programs must close and reopen the files that other hosts \
                 truncate, and call msync before they unmap a locked file"
            );
        });
    }

    /// Does as much of a refresh as notifications can. They cannot lower the size, and a reply that
    /// did so could erase a write in the page cache.
    async fn notify_instead(self: &Arc<Self>, ino: u64, error: &io::Error) -> FsResult<()> {
        self.warn_once(error);
        self.raise_size(ino).await?;
        let offer = self.prepare_offer(ino, false).await?;
        self.view(ino, |view| {
            if view.has_changed_locally(offer.since) {
                return Ok(());
            }
            if offer.entry.attr.size < view.most() && view.has_writer(Writer::Cached) {
                return Err(Errno::STALE);
            }
            view.assume(&offer.entry.attr);
            Ok(())
        })
    }
}

/// Whether a probe has failed because its process was killed or could not be started.
fn lacks_process(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, OutOfMemory, WouldBlock};
    matches!(error.kind(), Interrupted | WouldBlock | OutOfMemory)
}

/// Tells the failures of a probe apart.
fn outcome(probed: FsResult<Probed>) -> Result<(Option<Seen>, Option<Offer>), Failure> {
    let (result, offer) = probed.map_err(Failure::File)?;
    let offer = offer.transpose().map_err(Failure::File)?;
    let seen = result.map_err(
        |error| match error.raw_os_error().and_then(Errno::from_number) {
            Some(OUTDATED | Errno::INTR) => Failure::Overtaken,
            Some(errno @ (Errno::IO | Errno::NOSPC)) => Failure::File(errno),
            _ if lacks_process(&error) => {
                tracing::warn!(%error, "cannot start a process; raise the mount's limits");
                Failure::File(Errno::IO)
            }
            _ => Failure::Impossible(error),
        },
    )?;
    Ok((seen, offer))
}

/// The change time stands for the owner, which a user namespace may show differently.
fn is_same(seen: &Seen, attr: &v1::Attr) -> bool {
    seen.size == attr.size
        && seen.mode & 0o7777 == attr.mode & 0o7777
        && seen.ctime == i128::from(attr.ctime)
}
