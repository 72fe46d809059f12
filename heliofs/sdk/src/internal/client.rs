//! The one way to open a volume, for mounts, gateways and the library: a session, the buckets,
//! the proxies, and the tasks that keep all of them current.

mod check;
mod epochs;
mod home;
mod near;
mod replica;
mod staged;
mod volume_key;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use blockstore::object::RateLimit;
use blockstore::{DiskCacheOptions, SegmentStore, StoreOptions};
use futures::future::BoxFuture;
use heliofs_proto::v1::{StorageConfig, Welcome};
use heliofs_vfs::metrics::Metrics;
use heliofs_vfs::{Coherence, CompactionOptions, Fs, FsOptions, StagingOptions};
use meta_client::regions::RegionSet;
use meta_client::{Session, SessionOptions};
use prometheus::Registry;

use self::home::{Home, Opened};
use self::near::Location;
pub use self::volume_key::UnlockedKey;
use super::health::SessionHealth;
use super::{BUILD, BucketAccess, KeySource, host_name, regions};
use crate::config::{Config, MirrorRead};
use crate::error::{Error, ErrorKind, Result, While};
use crate::internal::buckets::Decisions;
use crate::internal::readdress;

/// A read that takes longer is asked for once more: stores that answer in milliseconds have moments like this.
const HEDGE_AFTER: Duration = Duration::from_secs(1);

/// Inodes and names that a client remembers; about 300 bytes each.
const META_CACHE_ENTRIES: usize = 300_000;

/// The same for a gateway, whose keys the cluster resolves.
const GATEWAY_CACHE_ENTRIES: usize = 1000;

/// What a volume is opened for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// Only a mount can take write delegations and acknowledge changes before they commit.
    Mount,
    /// Only a gateway includes the bucket in its readiness.
    Gateway,
    Library,
}

/// What a mount may acknowledge before it commits. The fields are the flags of the same names.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deferral {
    pub deferred: bool,
    pub close_sync: bool,
    pub dir_sync: bool,
    pub writeback: bool,
    pub upload_delay: Duration,
    pub recall_wait: Option<Duration>,
}

impl Deferral {
    fn defers_close(self) -> bool {
        (self.deferred || self.writeback) && !self.close_sync
    }

    fn defers_names(self) -> bool {
        (self.deferred || self.writeback) && !self.dir_sync
    }
}

/// A [`Config`], with what only the command sets.
pub struct Setup {
    /// Its tokens, CA, key and bucket overrides are not used.
    pub config: Config,
    pub buckets: BucketAccess,
    pub key: KeySource,
    pub deferral: Deferral,
}

impl Setup {
    pub fn new(config: Config) -> Self {
        let key = config.key.clone().map(|key| key.0);
        let missing = || {
            Error::new("the volume is encrypted, and no key was given")
                .with_kind(ErrorKind::PermissionDenied)
                .hint("set Config::key")
        };
        Self {
            buckets: BucketAccess::new(config.bucket.clone(), config.source_bucket.clone()),
            key: KeySource::new(move || key.clone().ok_or_else(missing)),
            deferral: Deferral::default(),
            config,
        }
    }
}

/// What differs for a process that serves a mount on behalf of a keeper.
pub struct Worker {
    /// The process that `heliofs status` shows.
    pub pid: u32,
    /// From the previous worker.
    pub key: Option<UnlockedKey>,
    /// Whether the buckets must respond. A mount has to recover from a crash during an outage, too.
    pub checks_buckets: bool,
    /// From the previous worker.
    pub buckets: Decisions,
}

impl Default for Worker {
    fn default() -> Self {
        Self {
            pid: std::process::id(),
            key: None,
            checks_buckets: true,
            buckets: Decisions::default(),
        }
    }
}

/// A session and buckets that respond, ready for a file system on top. If that cannot be started,
/// the caller must detach the session.
pub struct Attached {
    pub volume: String,
    pub session: Session,
    pub coherence: Arc<Coherence>,
    pub options: FsOptions,
    pub registry: Registry,
    home: Arc<Home>,
    opened: Opened,
    welcome: Arc<Welcome>,
}

/// A running file system.
pub struct Client {
    pub fs: Arc<Fs>,
    pub registry: Registry,
    pub health: Arc<SessionHealth>,
    /// It stays read-only even if its cluster is promoted.
    pub read_only: bool,
    home: Arc<Home>,
}

/// Attaches a session in whichever of `regions` writes the volume, now and later, and opens the
/// buckets. `place` is shown by `heliofs status`.
pub fn attach(
    setup: Setup,
    regions: RegionSet,
    role: Role,
    place: String,
) -> BoxFuture<'static, Result<Attached>> {
    attach_as(setup, regions, role, place, Worker::default())
}

/// Like [`attach`], for the worker of a mount.
pub fn attach_as(
    setup: Setup,
    regions: RegionSet,
    role: Role,
    place: String,
    worker: Worker,
) -> BoxFuture<'static, Result<Attached>> {
    Box::pin(async move {
        let (config, deferral) = (setup.config.clone(), setup.deferral);
        let is_mount = role == Role::Mount;
        let is_staged = is_mount && deferral.writeback;
        if regions.has_several() && is_staged {
            return Err(
                Error::usage("--writeback does not follow a volume to another cluster")
                    .hint("leave it out, or name one cluster only"),
            );
        }
        let asks_to_follow = config.follow_promotion || regions.has_several();
        // Staged data belongs to one bucket.
        let moves = asks_to_follow && !is_staged;
        // A client that acknowledges nothing before it commits can always move to another cluster.
        regions.set_discovery(moves || !is_mount);
        let location = Location {
            regions: regions.clone(),
            fs: OnceLock::new(),
            must_follow: if is_mount {
                moves
            } else {
                config.follow_promotion
            },
        };
        let (registry, volume) = (Registry::new(), regions.first().volume);
        let setup = Setup {
            buckets: setup.buckets.continuing(&worker.buckets),
            ..setup
        };
        let home = Home::new(
            setup,
            location,
            registry.clone(),
            role == Role::Gateway,
            worker.key,
        )?;
        let entries = match role {
            Role::Mount | Role::Library => META_CACHE_ENTRIES,
            Role::Gateway => GATEWAY_CACHE_ENTRIES,
        };
        let coherence = Coherence::new(entries, entries, config.buffer_size);
        if !is_mount {
            // There is no kernel that could know anything.
            coherence.close();
        }
        let defers = is_mount && !config.read_only;
        let options = SessionOptions {
            host: host_name(),
            mount_point: place,
            build: BUILD.to_owned(),
            pid: worker.pid,
            read_only: config.read_only,
            watcher: Some(coherence.clone()),
            takes_leases: defers && (deferral.defers_close() || deferral.writeback),
            takes_directories: defers,
            complete: config.mirror_read == MirrorRead::Complete,
            arrival: Some(home.clone()),
            proxies: Some(home.group.serves()),
            ..SessionOptions::default()
        };
        let session = Session::attach_in(regions, options).await?;
        session.set_inline_max(config.inline_max);
        let ready = async {
            // Without a mount, only a client of an ordinary mirror stays read-only after a promotion.
            let follows = asks_to_follow
                || !is_mount
                    && (!session.welcome().mirror
                        || regions::is_handed_over(&session.volume().await?));
            let welcome = session.welcome();
            let is_complete = config.mirror_read == MirrorRead::Complete;
            if is_complete && welcome.mirror && welcome.second.is_none() {
                tracing::warn!(
                    "--mirror-read complete has no effect, because this mirror has no replica \
                     bucket; give it one with `heliofs mirror bucket`"
                );
            }
            let opened = open_buckets(&home, &welcome, &volume, worker.checks_buckets).await?;
            let options = fs_options(&config, deferral, &welcome, follows, is_mount);
            // After a crash, the cache disk may hang.
            if let Some((staging, cache)) = options.staging.as_ref().zip(config.cache_dirs.first())
                && worker.checks_buckets
            {
                staged::adopt(cache, &staging.directory, &welcome)
                    .while_("take over the data that was staged before the promotion")?;
            }
            Ok(Attached {
                options,
                session: session.clone(),
                volume,
                coherence,
                registry,
                home,
                opened,
                welcome,
            })
        };
        let ready = ready.await;
        if ready.is_err() {
            session.detach().await;
        }
        ready
    })
}

/// Opens the buckets that `welcome` names.
async fn open_buckets(
    home: &Home,
    welcome: &Welcome,
    volume: &str,
    checks: bool,
) -> Result<Opened> {
    let (storage, second) = home.buckets(welcome)?;
    if !checks {
        let opened = Opened::again(home, welcome, &storage, second.as_ref())?;
        if storage.bucket != readdress::of(welcome).0.bucket {
            readdress::stop_if_foreign(&opened.reaches(), &storage, &welcome.prefix).await;
        }
        return Ok(opened);
    }
    if let Some(mirror) = &home.mirror {
        mirror.check(welcome).await?;
    }
    let opened = Opened::new(home, welcome, &storage, second.as_ref())?;
    // A bucket that is gone or another's must be noticed now, not at the first read.
    check::buckets(&opened.store, &(storage, second), welcome, volume).await?;
    Ok(opened)
}

/// How the file system behaves. `follows`: it becomes writable when its mirror is promoted.
fn fs_options(
    config: &Config,
    deferral: Deferral,
    welcome: &Welcome,
    follows: bool,
    may_stage: bool,
) -> FsOptions {
    let follow_promotion = follows && !config.read_only;
    // The server rejects changes to a mirror, or with a read-only token; the client says so at once.
    let read_only = config.read_only || welcome.read_only || (welcome.mirror && !follow_promotion);
    let storage = welcome.storage.clone().unwrap_or_default();
    let staging = config
        .cache_dirs
        .first()
        .filter(|_| may_stage && !read_only);
    FsOptions {
        read_only,
        follow_promotion,
        atime: config.atime,
        segment_bytes: config.segment_size.unwrap_or(storage.segment_bytes),
        read_ahead_bytes_max: config.max_readahead,
        delete_segments: config.background_jobs && !welcome.read_only,
        // At a mirror nothing is to be compacted, until it is promoted.
        compaction: (config.background_jobs && !read_only).then(|| CompactionOptions {
            pause: config.compact_interval,
            ..CompactionOptions::default()
        }),
        flush_age: config.flush_age,
        defer_close: deferral.defers_close(),
        defer_names: deferral.defers_names(),
        staging: staging.map(|cache| StagingOptions {
            directory: staged::directory(cache, &storage.uuid),
            active: deferral.writeback,
            // The cache gives way earlier.
            free_ratio: config.free_space_ratio / 2.0,
            upload_delay: deferral.upload_delay,
            recall_wait: deferral.recall_wait.unwrap_or(Duration::MAX),
        }),
        ..FsOptions::default()
    }
}

impl Config {
    /// How the store of a bucket behaves.
    fn store_options(&self, storage: &StorageConfig, registry: &Registry) -> StoreOptions {
        StoreOptions {
            deadline: self.io_timeout,
            // Three attempts at least, so that one lost answer is no error.
            attempt_timeout: StoreOptions::default()
                .attempt_timeout
                .min(self.io_timeout / 3),
            uploads_max: self.max_uploads,
            downloads_max: self.max_downloads,
            // Downloads borrow from it, and leave the rest to pages that are used again.
            memory_cache_bytes: download_bytes_max(self.buffer_size) / 8 * 9,
            prefetch_bytes_max: download_bytes_max(self.buffer_size),
            disk_cache: self.disk_cache().split_first().map(|(first, others)| {
                let own = |directory: &PathBuf| directory.join(&storage.uuid);
                DiskCacheOptions {
                    free_space_ratio: self.free_space_ratio,
                    ..DiskCacheOptions::new(own(first), self.cache_size)
                }
                .and(others.iter().map(own).collect())
            }),
            cache_uploads: self.cache_writes,
            upload_bytes_per_second: self.upload_limit,
            // One for reads and copies, and for both buckets.
            download_budget: RateLimit::new(self.download_limit).map(Arc::new),
            hedge_after: Some(HEDGE_AFTER),
            registry: Some(registry.clone()),
            ..StoreOptions::default()
        }
    }
}

impl Attached {
    /// What files are read from and written to.
    pub fn store(&self) -> Arc<SegmentStore> {
        self.opened.store.clone()
    }

    /// The key of an encrypted volume, for the next worker.
    pub fn unlocked_key(&self) -> Option<UnlockedKey> {
        self.home.unlocked.get()
    }

    /// What the options for the buckets mean, for the next worker.
    pub fn bucket_decisions(&self) -> Decisions {
        self.home.access.decisions()
    }

    /// Starts a file system without a mount. On failure the session is detached.
    pub fn start(self) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let session = self.session.clone();
            let started = async {
                let metrics = Metrics::new(&self.volume, Some(&self.registry));
                let fs = Fs::start(
                    &tokio::runtime::Handle::current(),
                    session.clone(),
                    self.coherence.clone(),
                    self.store(),
                    None,
                    self.options.clone(),
                    metrics.while_("register the metrics")?,
                );
                self.serve(&fs).await.inspect_err(|_| fs.stop())
            };
            let started = started.await;
            if started.is_err() {
                session.detach().await;
            }
            started
        })
    }

    /// Starts the tasks beside `fs`, which was built from these parts.
    ///
    /// Errors: the volume has moved to another region meanwhile.
    pub async fn serve(self, fs: &Arc<Fs>) -> Result<Client> {
        self.home.mounted(fs, &self.welcome, self.opened)?;
        Ok(Client {
            health: self.home.watch(fs).await,
            fs: Arc::clone(fs),
            registry: self.registry,
            read_only: self.options.read_only,
            home: self.home,
        })
    }
}

impl Client {
    /// All metrics, in the Prometheus text format.
    pub fn metrics(&self) -> String {
        self.home.metrics()
    }

    /// [`Client::metrics`] for a server, which must not keep the file system alive.
    pub fn metrics_source(&self) -> impl Fn() -> String + Send + Sync + 'static + use<> {
        let home = Arc::clone(&self.home);
        move || home.metrics()
    }

    /// Ends the tasks beside the file system.
    pub fn stop(&self) {
        self.home.stop.cancel();
    }
}

/// A registry in the Prometheus text format.
pub fn encode_metrics(registry: &Registry) -> String {
    prometheus::TextEncoder::new()
        .encode_to_string(&registry.gather())
        .unwrap_or_else(|error| format!("# {error}\n"))
}

/// How many bytes may be downloading or waiting for a reader. The rest of the buffer is for what
/// the store does not count: the allocator rounds each response up by as much as a quarter, reads
/// and the disk cache's queue may exceed this for a moment, and idle connections keep their buffers.
fn download_bytes_max(buffer_size: u64) -> u64 {
    (buffer_size.saturating_sub(40 << 20) / 5 * 3).max(buffer_size / 4)
}
