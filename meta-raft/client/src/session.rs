//! One client's session with the leader of a volume: a long-lived stream that survives reconnects and failovers.
//!
//! - this file: [`Session`], its options and events
//! - `calls`: reads, opens and locks, typed; mutations; `holder`: calls that protect unflushed data
//! - `writing`: flushes that other clients wait for; `keeping`: removals that leave their file open
//! - `overdue`: replies that arrive after their deadline
//! - `state`: what is unanswered, queued, open and locked, under one mutex; pure but for the clock it is handed
//! - `outgoing`: the outgoing frames, built from everything queued at the moment they are polled
//! - `driver`: reads frames, reconnects; `clock`: pings, deadlines, lost leases; `rest`: fewer pings while idle
//! - `transfer`: moves the session to another process; `recovery`: continues it after a crash
//! - [`window`], [`lease`], [`locks`], `opens`, `holds`, `read_leases`, `allowance`, `pulse` (pings): pure parts
//!
//! **Order.** Frames are taken in the order of the wire by one task. Of one frame, invalidations come before responses. A
//! response that follows an invalidation on the wire is completed after [`Watcher::invalidated`] returned. The other way
//! round nothing is promised: a caller may wake up with a response after later invalidations were delivered, which is why
//! it asks [`Session::cacheable`] under its cache's lock before it caches.

mod allowance;
mod calls;
mod clock;
mod confirmations;
mod driver;
mod handshake;
mod holder;
mod holds;
mod keeping;
pub mod lease;
pub mod locks;
mod opens;
pub(crate) mod outgoing;
mod overdue;
mod pulse;
mod read_leases;
mod recovery;
mod rest;
mod shared;
mod state;
#[cfg(test)]
mod tests;
mod transfer;
pub mod window;
mod writing;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::ids::{Ino, MountId, Position, SessionId, VolumeId};
use heliofs_proto::v1;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::error::{AttachError, ClusterError};
use crate::regions::{Region, RegionSet, Reign};
pub use calls::position_of;
use driver::Driver;
pub use holder::HolderNotice;
#[doc(hidden)]
pub use overdue::OverdueReply;
#[doc(hidden)]
pub use recovery::{CommandRecorder, Recorder};
use shared::Shared;
#[doc(hidden)]
pub use transfer::SessionState;
#[doc(hidden)]
pub use writing::FlushRequest;

/// How a session presents itself, and how long its operations wait.
#[derive(Clone)]
pub struct SessionOptions {
    /// The volume's name.
    pub volume: String,
    /// This machine's name, for `heliofs status`.
    pub host: String,
    /// Where the volume is mounted; empty for commands.
    pub mount_point: String,
    /// The build, for `heliofs status`.
    pub build: String,
    /// The process.
    pub pid: u32,
    /// The session never mutates.
    pub read_only: bool,
    /// A command's session, not a mount's.
    pub short_lived: bool,
    /// An operation without an answer for this long fails. A blocking lock waits without bound.
    pub op_deadline: Duration,
    /// For tokens per volume; empty.
    pub volume_token: Bytes,
    /// Told of invalidations before later responses are completed. With a watcher, [`Event::Invalidate`] is not sent.
    pub watcher: Option<Arc<dyn Watcher>>,
    /// Ask for write leases with opens for writing and creates. Recalls go to the watcher.
    pub takes_leases: bool,
    /// Take write leases of directories: with their making, and by [`Session::hold_page`]. Recalls go to the watcher, too.
    pub takes_directories: bool,
    /// At a mirror with a bucket of its own: read only what that bucket has all of.
    pub complete: bool,
    /// Other clusters that may write the volume, and its names there. The session begins where it is written in the highest epoch,
    /// and goes on there, as itself, when that changes.
    pub others: Vec<Region>,
    /// See [`Arrival`].
    pub arrival: Option<Arc<dyn Arrival>>,
    /// Which proxies the mount reads through now, for `heliofs status`.
    pub proxies: Option<watch::Receiver<v1::ProxyUse>>,
    /// The directory that is shown already, as `Welcome::directory` said: a token for another one is refused.
    pub directory: Option<u64>,
}

impl Default for SessionOptions {
    /// Operations wait for up to 30 s, everything else is empty.
    fn default() -> Self {
        Self {
            volume: String::new(),
            host: String::new(),
            mount_point: String::new(),
            build: String::new(),
            pid: std::process::id(),
            read_only: false,
            short_lived: false,
            op_deadline: Duration::from_secs(30),
            volume_token: Bytes::new(),
            watcher: None,
            takes_leases: false,
            takes_directories: false,
            complete: false,
            others: Vec::new(),
            arrival: None,
            proxies: None,
            directory: None,
        }
    }
}

/// Told where the volume's data is: when a session has begun, and whenever it has resumed, in either case before any
/// operation is sent there. May block.
pub trait Arrival: Send + Sync {
    /// What a cluster said at first. An error ends the session, and says why.
    fn arrived(&self, welcome: &v1::Welcome) -> Result<(), String>;
}

/// A write lease that the server wants back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Recalled {
    /// The file.
    pub ino: u64,
    /// Which of its grants.
    pub grant: u64,
}

impl From<v1::WriteLease> for Recalled {
    fn from(lease: v1::WriteLease) -> Self {
        Self {
            ino: lease.ino,
            grant: lease.grant,
        }
    }
}

/// A cache that must not outlive what the server said. Called on the task that reads the stream: must not block, must not
/// call the session, and hands notifications of the kernel to another thread.
pub trait Watcher: Send + Sync {
    /// Another session changed something. [`Session::cacheable`] already knows of it when this is called.
    fn invalidated(&self, invalidation: &v1::Invalidation);

    /// Ends when nothing uses the names in `directory` that were invalidated before this call.
    /// Another session's rename or unlink waits for that, at most until this session's lease ends.
    /// The future must not call the session.
    fn names_dropped(&self, directory: u64) -> BoxFuture<'static, ()> {
        let _ = directory;
        Box::pin(std::future::ready(()))
    }

    /// Like [`Watcher::names_dropped`], for the mode, owner and ACL of `ino`.
    fn permissions_dropped(&self, ino: u64) -> BoxFuture<'static, ()> {
        let _ = ino;
        Box::pin(std::future::ready(()))
    }

    /// Forget everything: the server no longer remembers what this session was told (the stream was resumed, perhaps with
    /// another leader), or the session is gone. Comes before any later response or renewed lease.
    fn forget_all(&self);

    /// The lease ran out. Changes by others are still pushed on this stream, if it lives: they come before the lease is renewed.
    /// Otherwise [`Watcher::forget_all`] does. A cache that is used only while [`Session::lease_valid`] may thus keep its entries.
    fn lease_lost(&self) {
        self.forget_all();
    }

    /// The write lease of a file is wanted back: commit what was written under it, then call [`Session::return_lease`].
    /// Somebody waits.
    fn recalled(&self, recall: Recalled);

    /// Returns whether the watcher acts on the notice. If not, a query is treated as a recall.
    fn notified(&self, notice: HolderNotice) -> bool {
        let _ = notice;
        false
    }

    /// Whether the watcher's owner never caches attributes that have `AttrFlag::Unflushed`. Its
    /// lookups and attribute reads then do not wait for writers that cannot flush.
    fn accepts_unflushed(&self) -> bool {
        false
    }

    /// Whether the watcher responds to [`HolderNotice::Flush`]. Other clients' opens then wait for
    /// the files that this session has open for writing.
    #[doc(hidden)]
    fn flushes_files(&self) -> bool {
        false
    }

    /// Whether the watcher's owner wants read leases of the directories that it changes, instead of
    /// write delegations. It is asked before each command.
    #[doc(hidden)]
    fn leases_names(&self) -> bool {
        false
    }

    /// Everything that programs were told is written is to be stored: then call [`Session::stored`] with this number. `false`:
    /// nothing is ever held back here.
    fn store_all(&self, call: u64) -> bool {
        let _ = call;
        false
    }
}

/// What happens to a session besides answers. Events are for acting on, not for ordering: see [`Watcher`].
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Another session changed something (only without a [`Watcher`]).
    Invalidate(v1::Invalidation),
    /// The stream broke; it is being resumed, and operations wait.
    Disconnected,
    /// The lease ran out: cached answers can't be trusted. Comes once per loss.
    LeaseLost,
    /// The lease is live: for the first time, or again after a loss.
    LeaseRegained,
    /// The stream was resumed. What was cached before may have changed without notice.
    Reattached,
    /// The session ended for the reason given; all operations fail from now on. The last event.
    Gone(String),
}

/// Taken before a request; tells later whether its answer may be cached. See [`Session::cacheable`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CacheTicket {
    generation: u64,
}

/// A cheap handle on one session. When the last one is dropped the stream ends without a farewell, and the server ends the
/// session after its time-out; [`Session::detach`] is the graceful way.
#[derive(Clone)]
pub struct Session {
    handle: Arc<Handle>,
}

/// Ends the tasks when the last handle is gone; the tasks themselves hold only [`Shared`].
struct Handle {
    shared: Arc<Shared>,
    stop: CancellationToken,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Session {
    /// Begins a session on the volume's leader, waiting for one through elections as long as the cluster's options say.
    ///
    /// Errors: no node, no leader, refused token, no such volume. Needs a tokio runtime, which also runs its tasks.
    pub async fn attach(cluster: Cluster, options: SessionOptions) -> Result<Self, AttachError> {
        let volume = options.volume.clone();
        let regions = RegionSet::new(Region { cluster, volume }, options.others.clone());
        Self::attach_in(regions, options).await
    }

    /// Like [`Session::attach`], in whichever of `regions` writes the volume, now and later.
    /// `options.volume` and `options.others` are not used.
    pub async fn attach_in(
        regions: RegionSet,
        options: SessionOptions,
    ) -> Result<Self, AttachError> {
        Self::begin(regions, options, Reign::default()).await
    }

    fn begin(
        regions: RegionSet,
        options: SessionOptions,
        least: Reign,
    ) -> BoxFuture<'static, Result<Self, AttachError>> {
        Box::pin(async move {
            let stop = CancellationToken::new();
            let shared = Driver::start(regions, options, least, stop.clone()).await?;
            Ok(Self {
                handle: Arc::new(Handle { shared, stop }),
            })
        })
    }

    /// A new session with the same clusters and options: for the owner of one that is gone. The old one's opens and locks are
    /// not carried over. Never where the volume is in an earlier epoch, and of one that could write never where only an older state
    /// of it may be.
    pub async fn renew(&self) -> Result<Self, AttachError> {
        let shared = self.shared();
        let options = SessionOptions {
            directory: Some(self.welcome().directory),
            ..shared.options.clone()
        };
        let renewed = Self::begin(shared.regions.clone(), options, shared.reign()).await?;
        if shared.reign() == Reign::default() && !shared.regions.has_several() {
            // After a read-only session in epoch 0, this one began like a first one. The volume may
            // have been writable before, and rolled back since.
            let standing = Box::pin(crate::regions::standing(&renewed.region())).await;
            renewed.shared().home.lock().1 = standing;
        }
        renewed.act_as(self.mount());
        renewed.set_inline_max(self.inline_max());
        Ok(renewed)
    }

    /// The latest position that the session was told of; its epoch from the beginning, if there are several clusters.
    pub fn seen(&self) -> Position {
        self.shared().state.lock().seen
    }

    /// Whether everything up to `position` is a part of the volume's history where this session began or came to: a forced
    /// promotion, or the recovery of a cluster, may have lost it. Always so of the first session with a single cluster.
    pub fn has(&self, position: Position) -> bool {
        self.shared().home.lock().1.has(position)
    }

    /// Ends the session: what is queued is sent, the server releases opens and locks and ends the stream. Waits for that, a
    /// second at most; operations of other handles fail from now on.
    pub async fn detach(&self) {
        self.shared().begin_detach();
        let ended = self.shared().ended.cancelled();
        if tokio::time::timeout(Duration::from_secs(1), ended)
            .await
            .is_err()
        {
            tracing::debug!("the server did not close the stream in time; the session will expire");
        }
        self.handle.stop.cancel();
        self.shared().end("detached");
    }

    /// Resumes the session on a new stream, as after a change of leader. This updates
    /// [`Session::welcome`] and tells the [`Arrival`] of the volume's current buckets.
    pub fn reconnect(&self) {
        self.shared().reconnect.notify_one();
    }

    /// Sends `activity` to the leader with the next ping, for operators to see.
    pub fn report_activity(&self, activity: v1::ClientActivity) {
        self.shared().state.lock().activity = Some(activity);
    }

    /// What the server said when the stream was last attached: lease, time-out, peers, storage, settings.
    pub fn welcome(&self) -> Arc<v1::Welcome> {
        self.shared().state.lock().welcome.clone()
    }

    /// Waits until [`Session::welcome`] is no longer `known`, or the session has ended. The future
    /// does not keep the session alive.
    pub fn welcome_outdated(&self, known: &Arc<v1::Welcome>) -> BoxFuture<'static, ()> {
        let (shared, known) = (Arc::clone(self.shared()), Arc::clone(known));
        Box::pin(async move {
            loop {
                let welcomed = shared.welcomed.notified();
                let is_current = Arc::ptr_eq(&shared.state.lock().welcome, &known);
                if !is_current || shared.ended.run_until_cancelled(welcomed).await.is_none() {
                    return;
                }
            }
        })
    }

    /// The session's id; does not change on reconnect.
    pub fn id(&self) -> SessionId {
        SessionId(self.welcome().session)
    }

    /// The volume's id.
    pub fn volume_id(&self) -> VolumeId {
        VolumeId(self.welcome().volume_id)
    }

    /// Where the volume's objects are, with the keys that open the bucket.
    pub fn storage(&self) -> v1::StorageConfig {
        self.welcome().storage.clone().unwrap_or_default()
    }

    /// The volume's settings as of the last attach.
    pub fn settings(&self) -> v1::VolumeSettings {
        self.welcome().settings.unwrap_or_default()
    }

    /// The cluster that the session talks to.
    pub fn cluster(&self) -> Cluster {
        self.shared().region().cluster.clone()
    }

    /// That cluster, and what the volume is called there.
    pub fn region(&self) -> Region {
        Region::clone(&self.shared().region())
    }

    /// The volume as the cluster knows it now, with the secrets of its buckets.
    ///
    /// Errors: as of [`Cluster::get_volume`].
    pub async fn volume(&self) -> Result<v1::Volume, ClusterError> {
        let region = self.shared().region();
        region.cluster.get_volume(&region.volume).await
    }

    /// Whose commands these are. The same in the sessions that follow by [`Session::renew`].
    pub fn mount(&self) -> MountId {
        self.shared().state.lock().mount
    }

    /// From now on commands are those of an earlier mount, whose staged data is taken over.
    pub fn act_as(&self, mount: MountId) {
        self.shared().state.lock().mount = mount;
    }

    /// Whether cached answers may be used: a ping that was answered after a quorum confirmed the leader was sent less than
    /// one lease ago. False until the first pong after attach. Cheap: one atomic load and one look at the clock.
    pub fn lease_valid(&self) -> bool {
        !self.lease_left().is_zero()
    }

    /// A time that the leader's clock has reached, in nanoseconds since 1970. Nodes of earlier
    /// releases do not tell.
    #[doc(hidden)]
    pub fn leader_time(&self) -> Option<i64> {
        let (time, at) = (*self.shared().leader_time.lock())?;
        Some(time.saturating_add(at.elapsed().as_nanos() as i64))
    }

    /// Whether namespace operations may be acknowledged before they commit. This ends with the
    /// session's lease, or earlier with the cluster's lease on the volume's fence marker.
    pub fn may_defer(&self) -> bool {
        self.lease_valid() && self.shared().deferral.valid()
    }

    /// How much longer [`Session::lease_valid`] holds without another pong: what a cached answer may be passed on for.
    pub fn lease_left(&self) -> Duration {
        self.shared().rest.want_lease();
        self.shared().lease.take_left()
    }

    /// Whether the session has ended; why, when it has.
    pub fn gone(&self) -> Option<String> {
        self.shared().state.lock().gone().map(str::to_owned)
    }

    /// Waits until the session has ended; why it has.
    pub async fn ended(&self) -> String {
        self.shared().ended.cancelled().await;
        self.gone().unwrap_or_default()
    }

    /// Events from now on. Taken once; a second call returns `None`. Unbounded: without a [`Watcher`] whoever takes it must
    /// keep reading.
    pub fn events(&self) -> Option<mpsc::UnboundedReceiver<Event>> {
        let mut events = self.shared().events.lock();
        if events.is_some() {
            return None;
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        *events = Some(sender);
        Some(receiver)
    }

    /// The greatest `seq` of the invalidations delivered so far. A reply whose position is below it must not be cached.
    pub fn last_invalidation_seq(&self) -> u64 {
        self.shared().invalidated_seq.load(Ordering::Acquire)
    }

    /// Take before a request whose answer is to be cached.
    pub fn cache_ticket(&self) -> CacheTicket {
        CacheTicket {
            generation: self.shared().generation.load(Ordering::Acquire),
        }
    }

    /// Whether an answer at `position`, to a request made after `ticket` was taken, may be cached: no later invalidation was
    /// delivered and nothing made the session forget what it knew.
    ///
    /// Call it while holding the lock that [`Watcher::invalidated`] and [`Watcher::forget_all`] take: both move what this
    /// looks at *before* they are called, so that either this says no, or they find the new entry.
    pub fn cacheable(&self, ticket: CacheTicket, position: Position) -> bool {
        ticket == self.cache_ticket() && position.seq >= self.last_invalidation_seq()
    }

    /// Whether this session holds the file's write lease, so that whoever wants to see what was written asks here first. False
    /// while the leader has not been heard for a lease.
    pub fn holds_write_lease(&self, ino: Ino) -> bool {
        self.lease_valid() && self.hold(ino).is_some_and(|hold| !hold.is_recalled)
    }

    /// Whether this session was granted a file's write lease and has not returned it: also when it is wanted back, or was cut off
    /// since, so that others may have been let in.
    pub fn owes_write_lease(&self, ino: Ino) -> bool {
        self.hold(ino).is_some()
    }

    /// Whether this session holds the write lease of a directory, and nobody wants it back. For as long as the lease of the
    /// session is valid ([`Session::lease_valid`]), nobody else sees what is in it.
    pub fn holds_directory(&self, ino: Ino) -> bool {
        self.hold(ino).is_some_and(|hold| !hold.is_recalled)
    }

    /// As [`Session::owes_write_lease`], of a directory.
    pub fn owes_directory(&self, ino: Ino) -> bool {
        self.hold(ino).is_some_and(|hold| hold.is_directory)
    }

    /// Returns the write lease of a directory, wanted back or not: all changes that were answered under it have taken effect, or
    /// can't.
    pub fn return_directory(&self, ino: Ino) {
        self.shared().return_directory(ino.0);
    }

    /// Directories are about to be returned: the files that are held only with them are to be before, as if they were recalled.
    pub fn recall_covered(&self) -> Vec<Recalled> {
        self.shared().state.lock().holds.recall_covered()
    }

    /// The inodes that somebody here has locked; of a session that is gone, had locked then. Nobody may go on as if he still had.
    pub fn locked(&self) -> Vec<Ino> {
        let locked = self.shared().state.lock().locked();
        locked.into_iter().map(Ino).collect()
    }

    /// The write locks on the inodes of [`Session::locked`].
    #[doc(hidden)]
    pub fn write_locks(&self) -> Vec<v1::Lock> {
        self.shared().state.lock().write_locks()
    }

    /// Answers a recall: everything that was written under the lease is committed, or can't be.
    pub fn return_lease(&self, recall: Recalled) {
        self.shared().return_lease(recall);
    }

    /// Answers [`Watcher::store_all`]: what was held back then is stored and committed, but for so many `files`, and why.
    pub fn stored(&self, call: u64, files: u64, why: String) {
        self.shared().stored(v1::Stored { call, files, why });
    }

    fn hold(&self, ino: Ino) -> Option<holds::Hold> {
        self.shared().state.lock().holds.get(ino.0)
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.handle.shared
    }
}
