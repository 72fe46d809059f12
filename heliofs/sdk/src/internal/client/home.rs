//! Where a mounted volume's data is: the bucket of the region where it is written, and the other region's if there is one. Both
//! change when the volume moves.

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use blockstore::{Bucket, CopyNews, SegmentStore, StoreOptions};
use heliofs_cache::Group;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::lineage::origin;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{StorageConfig, Welcome};
use heliofs_vfs::Fs;
use meta_client::Arrival;
use mirror_sync::copy::Buckets;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use prometheus::{IntGauge, Opts, Registry};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::near::Location;
use super::replica::{Follower, Mirror};
use super::volume_key::{Unlocked, UnlockedKey};
use super::{Setup, encode_metrics, epochs, near};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::internal::copying::{self, CopyMetrics};
use crate::internal::health::{self, Health, Probe, SessionHealth};
use crate::internal::readdress::{self, Open};
use crate::internal::{BucketAccess, KeySource};

/// The uuids of a region's bucket and of the other one's, as a cluster names them.
type Named = (String, String);

fn named(welcome: &Welcome) -> Named {
    let uuid = |storage: &Option<StorageConfig>| {
        storage
            .as_ref()
            .map_or_else(String::new, |storage| storage.uuid.clone())
    };
    (uuid(&welcome.storage), uuid(&welcome.second))
}

/// Opened buckets.
pub(super) struct Opened {
    /// What files are read from and written to.
    pub(super) store: Arc<SegmentStore>,
    /// What reads find out about the second bucket.
    news: Option<mpsc::Receiver<CopyNews>>,
    /// For a copier and a checker of both buckets.
    copies: Option<(Buckets, Buckets)>,
    registry: Registry,
    welcome: Arc<Welcome>,
    /// How the buckets are reached from here.
    reached: readdress::Buckets,
    replica: Option<Follower>,
    probe: Option<Arc<Probe>>,
}

impl Opened {
    /// Opens them, as they are reached from here.
    pub(super) fn new(
        home: &Home,
        welcome: &Welcome,
        storage: &StorageConfig,
        second: Option<&StorageConfig>,
    ) -> Result<Self> {
        Self::with(home, welcome, storage, second, true)
    }

    /// Like [`Self::new`], for a client that programs already depend on. It goes on without a disk
    /// cache that has become unusable.
    pub(super) fn again(
        home: &Home,
        welcome: &Welcome,
        storage: &StorageConfig,
        second: Option<&StorageConfig>,
    ) -> Result<Self> {
        Self::new(home, welcome, storage, second).or_else(|failure| {
            let opened = Self::with(home, welcome, storage, second, false)?;
            let error = failure.message();
            tracing::error!(error, "cannot use the disk cache; continuing without it");
            Ok(opened)
        })
    }

    fn with(
        home: &Home,
        welcome: &Welcome,
        storage: &StorageConfig,
        second: Option<&StorageConfig>,
        has_disk_cache: bool,
    ) -> Result<Self> {
        if let (Some(lost), None) = (&welcome.second, second) {
            tracing::warn!(
                bucket = lost.bucket,
                hint = copying::LOST_DIRECTORY,
                "the former source's bucket directory is missing; data that was not copied from it is unreadable until it is back"
            );
        }
        let config = &home.config;
        let (storage, opener) = home.unlocked.apply(storage, &home.key)?;
        let storage = &storage;
        // Of its own: the counters of the store before can't be registered twice.
        let registry = Registry::new();
        let mut options = StoreOptions {
            nearby: Some(home.group.of(&storage.uuid)),
            opener,
            ..config.store_options(storage, &registry)
        };
        options.disk_cache = options.disk_cache.filter(|_| has_disk_cache);
        let copies = match second {
            Some(second) if config.background_jobs && !welcome.read_only => Some((
                copying::open(welcome, storage, second, &options)?,
                copying::open(welcome, storage, second, &options)?,
            )),
            _ => None,
        };
        let (prefix, volume) = (&welcome.prefix, VolumeId(welcome.volume_id));
        let mirror = home.mirror.clone().map(|mirror| (mirror, options.clone()));
        let (store, news) = match second {
            None => (SegmentStore::open(storage, prefix, volume, options)?, None),
            Some(second) => {
                let (store, news) =
                    SegmentStore::open_with_second(storage, second, prefix, volume, options)?;
                (store, Some(news))
            }
        };
        if config.cache_large_writes {
            store.cache_large_writes();
        }
        let probe = home
            .probes_bucket
            .then(|| health::open_probe(storage, prefix));
        let written = (!config.read_only).then(|| store.bucket());
        Ok(Self {
            probe: probe.transpose()?.map(|own| Probe::new(own, None, written)),
            reached: (storage.clone(), second.cloned()),
            replica: mirror
                .map(|(mirror, options)| Follower::new(mirror, &store, options, welcome)),
            store,
            news,
            copies,
            registry,
            welcome: Arc::new(welcome.clone()),
        })
    }

    /// All that is open of the buckets.
    pub(super) fn reaches(&self) -> Open {
        let copies = self
            .copies
            .iter()
            .flat_map(|(copied, checked)| [copied, checked]);
        let copies: Vec<_> = copies.collect();
        let own = std::iter::once(self.store.bucket()).chain(copies.iter().map(|it| &it.own));
        let second = self.store.second_bucket().into_iter();
        let second = second.chain(copies.iter().map(|it| &it.second));
        Open {
            own: own
                .chain(self.probe.as_ref().map(|probe| &*probe.own))
                .map(Bucket::reach)
                .collect(),
            second: second.map(Bucket::reach).collect(),
        }
    }
}

/// See the module.
pub(super) struct Home {
    config: Config,
    key: KeySource,
    pub(super) access: BucketAccess,
    location: Arc<Location>,
    pub(super) unlocked: Unlocked,
    /// Whether readiness includes the bucket. Mounts are too many to poll it.
    probes_bucket: bool,
    volume: String,
    /// The mount's; stores have their own.
    registry: Registry,
    /// Proxies that are asked before the bucket, wherever that is.
    pub(super) group: Arc<Group>,
    /// See [`Config::read_from`].
    pub(super) mirror: Option<Arc<Mirror>>,
    /// `None`: nothing is cached on disk.
    cache_free: Option<CacheFree>,
    now: Mutex<Now>,
    /// Ends all tasks that were started here.
    pub(super) stop: CancellationToken,
}

impl Drop for Home {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Free space on the fullest cache disk, looked at when asked.
struct CacheFree {
    directories: Vec<PathBuf>,
    bytes: IntGauge,
}

impl CacheFree {
    fn new(directories: Vec<PathBuf>, registry: &Registry, volume: &str) -> Self {
        let opts = Opts::new(
            "heliofs_blockstore_disk_free_bytes",
            "Free space on the fullest cache disk",
        );
        let bytes = IntGauge::with_opts(opts.const_label("volume", volume))
            .expect("the name is a valid metric name");
        if let Err(error) = registry.register(Box::new(bytes.clone())) {
            tracing::warn!(%error, "cannot register the metric of free cache space");
        }
        Self { directories, bytes }
    }

    fn look(&self) {
        let free = self.directories.iter().filter_map(|directory| {
            let disk = statvfs(directory).ok()?;
            Some(disk.blocks_available().saturating_mul(disk.fragment_size()))
        });
        if let Some(least) = free.min() {
            self.bytes.set(i64::try_from(least).unwrap_or(i64::MAX));
        }
    }
}

#[derive(Default)]
struct Now {
    /// What the cluster said last that the session came to.
    named: Named,
    mounted: Option<InUse>,
}

struct InUse {
    /// It holds the session, which holds us.
    fs: Weak<Fs>,
    /// Of the store.
    registry: Registry,
    probe: Option<Arc<Probe>>,
    metrics: Option<CopyMetrics>,
    /// Ends what is at work between the buckets.
    leaving: CancellationToken,
}

impl Home {
    pub(super) fn new(
        setup: Setup,
        location: Location,
        registry: Registry,
        probes_bucket: bool,
        key: Option<UnlockedKey>,
    ) -> Result<Arc<Self>> {
        let (volume, location) = (location.regions.first().volume, Arc::new(location));
        let (config, stop) = (setup.config, CancellationToken::new());
        let directories = Some(config.disk_cache().to_vec()).filter(|all| !all.is_empty());
        Ok(Arc::new(Self {
            cache_free: directories.map(|all| CacheFree::new(all, &registry, &volume)),
            mirror: Mirror::of(&config, &location.regions)?,
            group: config.group(&location, &registry, &stop)?,
            access: setup.buckets,
            key: setup.key,
            config,
            stop,
            location,
            unlocked: Unlocked::new(key),
            probes_bucket,
            volume,
            registry,
            now: Mutex::default(),
        }))
    }

    /// The buckets that `welcome` names, as they are reached from here.
    pub(super) fn buckets(&self, welcome: &Welcome) -> Result<readdress::Buckets> {
        let (storage, second) = readdress::of(welcome);
        let buckets = self.access.reloaded().apply(storage, second)?;
        Ok(readdress::without_lost_source(buckets, welcome.mirror))
    }

    /// Starts checking whether `fs` can be served.
    pub(super) async fn watch(self: &Arc<Self>, fs: &Arc<Fs>) -> Arc<SessionHealth> {
        let (fs, home) = (Arc::downgrade(fs), Arc::clone(self));
        SessionHealth::start(
            Health::new(&self.volume, &self.registry),
            Box::new(move || Some(fs.upgrade()?.session())),
            Box::new(move || home.now.lock().mounted.as_ref()?.probe.clone()),
        )
        .await
    }

    /// The volume is mounted over what was `opened` of the buckets that `welcome` names.
    ///
    /// Errors: it has moved meanwhile.
    pub(super) fn mounted(&self, fs: &Arc<Fs>, welcome: &Welcome, opened: Opened) -> Result {
        let mut now = self.now.lock();
        if now.named != named(welcome) {
            return Err(Error::new(
                "the volume has moved to another region while it was being mounted",
            )
            .hint("mount it again"));
        }
        self.location.fs.get_or_init(|| Arc::downgrade(fs));
        let mut mounted = InUse {
            fs: Arc::downgrade(fs),
            registry: opened.registry.clone(),
            probe: opened.probe.clone(),
            metrics: None,
            leaving: self.stop.child_token(),
        };
        self.begin(&mut mounted, fs, &now.named.0, opened);
        now.mounted = Some(mounted);
        Ok(())
    }

    /// Has the buckets told of the volume's epoch, and the region's `own` one filled from the other, if there is one.
    fn begin(&self, mounted: &mut InUse, fs: &Arc<Fs>, own: &str, opened: Opened) {
        let stop = mounted.leaving.clone();
        if self.config.background_jobs {
            let settle = near::settle(Arc::downgrade(fs), opened.store.clone());
            spawn_boxed(stop.clone().run_until_cancelled_owned(settle));
        }
        spawn_boxed(epochs::tell(
            Arc::downgrade(fs),
            opened.store.clone(),
            stop.clone(),
        ));
        let served = Arc::downgrade(fs);
        spawn_boxed(readdress::follow(
            move || served.upgrade().map(|fs| fs.session()),
            self.access.clone(),
            opened.reaches(),
            opened.welcome.clone(),
            opened.reached.clone(),
            stop.clone(),
        ));
        if let Some(replica) = opened.replica {
            spawn_boxed(stop.run_until_cancelled_owned(replica.run()));
        }
        let Some(news) = opened.news else { return };
        if opened.welcome.read_only && opened.welcome.mirror && self.config.background_jobs {
            tracing::warn!(
                "a read-only token cannot copy objects into the replica bucket: nobody copies them unless `heliofs mirror worker` \
                 or another mount runs with a token that may write; see `heliofs mirror status`"
            );
        }
        let metrics = mounted
            .metrics
            .get_or_insert_with(|| CopyMetrics::new(&self.registry, &self.volume));
        let (fs, metrics, stop) = (fs.clone(), metrics.clone(), mounted.leaving.clone());
        match opened.copies {
            Some(buckets) => {
                let interval = self.config.sync_interval;
                copying::start(buckets, interval, fs, opened.store, news, metrics, stop);
            }
            None => copying::count(own.to_owned(), fs, opened.store, metrics, stop),
        }
    }

    /// What the mount counts, in Prometheus' text format.
    pub(super) fn metrics(&self) -> String {
        if let Some(free) = &self.cache_free {
            free.look();
        }
        let (fs, of_store) = match &self.now.lock().mounted {
            Some(mounted) => (mounted.fs.upgrade(), encode_metrics(&mounted.registry)),
            None => (None, String::new()),
        };
        if let Some(fs) = fs {
            fs.show_unsaved();
        }
        encode_metrics(&self.registry) + &of_store
    }
}

impl Arrival for Home {
    fn arrived(&self, welcome: &Welcome) -> Result<(), String> {
        let mut now = self.now.lock();
        let named = named(welcome);
        let fs = now
            .mounted
            .as_ref()
            .and_then(|mounted| mounted.fs.upgrade());
        let is_source_back = fs.is_some_and(|fs| fs.store().second_bucket().is_none())
            && self
                .buckets(welcome)
                .is_ok_and(|buckets| buckets.1.is_some());
        if now.named == named && !is_source_back {
            return Ok(());
        }
        let is_same_volume = origin(&now.named.0) == origin(&named.0);
        let Some(mounted) = &mut now.mounted else {
            now.named = named;
            return Ok(());
        };
        // Its inode numbers would name other files there.
        if !is_same_volume {
            return Err(
                "the cluster now has another volume of this name: unmount it, or start the \
                 program again"
                    .to_owned(),
            );
        }
        let Some(fs) = mounted.fs.upgrade() else {
            return Err("it is being unmounted".to_owned());
        };
        let opened = self
            .buckets(welcome)
            .and_then(|(storage, second)| Opened::again(self, welcome, &storage, second.as_ref()));
        let opened = opened.map_err(|failure| failure.message().to_owned())?;
        tracing::info!(
            bucket = opened.reached.0.bucket,
            "switched to another region's bucket"
        );
        mounted.leaving.cancel();
        mounted.leaving = self.stop.child_token();
        mounted.registry = opened.registry.clone();
        mounted.probe.clone_from(&opened.probe);
        fs.move_to(opened.store.clone());
        self.begin(mounted, &fs, &named.0, opened);
        now.named = named;
        Ok(())
    }
}
