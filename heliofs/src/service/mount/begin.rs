//! From settings to a volume that is served: a session, the buckets, the mount.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use blockstore::object::RateLimit;
use blockstore::{DiskCacheOptions, StoreOptions};
use fuse_client::{
    Coherence, CompactionOptions, Fs, FsOptions, MountOptions, Mounted, StagingOptions,
};
use heliofs_proto::v1::{StorageConfig, Welcome};
use heliofs_proxy::readiness::Readiness;
use meta_client::regions::RegionSet;
use meta_client::{Region, Session, SessionOptions};
use prometheus::Registry;
use tokio_util::sync::CancellationToken;

use super::home::{Home, Opened};
use super::near::Location;
use super::options::{MirrorRead, Serving};
use crate::service::copying;
use crate::service::serve_metrics::{self, Exposed};
use crate::show::build;
use crate::show::failure::{Failure, Outcome, While};
use crate::target::connect::host_name;
use crate::target::control::Counts;
use crate::target::health::SessionHealth;
use crate::target::mounts::MountNote;
use crate::target::regions;

/// A read that takes longer is asked for once more: stores that answer in milliseconds have moments like this.
const HEDGE_AFTER: Duration = Duration::from_secs(1);

/// Inodes and names that a mount remembers; about 300 bytes each.
const META_CACHE_ENTRIES: usize = 300_000;

/// … and where there is no mount.
const ENTRIES_UNMOUNTED: usize = 1000;

impl Serving {
    /// Attaches a session, opens the bucket and mounts. Of several `regions` the one that writes the volume, now and later.
    pub(crate) async fn mount(
        &self,
        regions: Vec<Region>,
        note: &MountNote,
    ) -> Outcome<(Mounted, Counts)> {
        let regions = regions::collect(regions);
        let volume = regions.first().volume;
        if regions.has_several() && self.writeback {
            return Err(
                Failure::usage("--writeback does not follow a volume to another cluster")
                    .hint("leave it out, or name one cluster only"),
            );
        }
        let registry = Registry::new();
        let follows = self.follow_promotion || regions.has_several();
        // Staged data belongs to one bucket.
        let moves = follows && !self.writeback;
        regions.set_discovery(moves);
        let location = Location {
            regions: regions.clone(),
            fs: OnceLock::new(),
            must_follow: moves,
        };
        let home = Home::new(self.clone(), location, registry.clone(), false)?;
        let proxies = home.group.serves();
        let coherence = Coherence::new(META_CACHE_ENTRIES, META_CACHE_ENTRIES, self.buffer_size);
        let follow_promotion = follows && !self.read_only;
        let session = Session::attach_in(
            regions,
            SessionOptions {
                host: host_name(),
                mount_point: note.mount_point.to_string_lossy().into_owned(),
                build: build::BUILD.to_owned(),
                read_only: self.read_only,
                watcher: Some(coherence.clone()),
                takes_leases: !self.read_only && (!self.close_sync || self.writeback),
                // Changes that were answered ahead would not go along to another cluster.
                takes_directories: !self.read_only && !moves,
                complete: self.mirror_read == MirrorRead::Complete,
                arrival: Some(home.clone()),
                proxies: Some(proxies),
                ..SessionOptions::default()
            },
        )
        .await?;
        let flags = session.welcome().flags.unwrap_or_default();
        let options = MountOptions {
            volume,
            fs: FsOptions {
                follow_promotion,
                ..FsOptions::default()
            },
            allow_other: self.allow_other || nix::unistd::geteuid().is_root(),
            threads: self.threads.unwrap_or(0),
            dev: !(self.no_dev || flags.no_dev),
            suid: !(self.no_suid || flags.no_suid),
            exec: !(self.no_exec || flags.no_exec),
            symfollow: !self.no_symfollow,
            registry: Some(registry),
            flush_marker: Some(note.flush_marker()),
            guard: Some(std::env::current_exe().while_("find this program")?),
            ..MountOptions::default()
        };
        let mounted = self
            .over(
                session.clone(),
                coherence,
                &home,
                &note.mount_point,
                options,
            )
            .await;
        if mounted.is_err() {
            session.detach().await;
        }
        Ok((mounted?, Box::new(move || home.metrics())))
    }

    /// How the store of a bucket behaves.
    pub(super) fn store_options(
        &self,
        storage: &StorageConfig,
        registry: &Registry,
    ) -> StoreOptions {
        StoreOptions {
            deadline: self.io_timeout,
            // Three attempts at least, so that one lost answer is no error.
            attempt_timeout: StoreOptions::default()
                .attempt_timeout
                .min(self.io_timeout / 3),
            memory_cache_bytes: self.buffer_size,
            disk_cache: (self.cache_size > 0).then(|| {
                let directories = self.cache_directories();
                let mut own = directories.iter().map(|it| it.join(&storage.uuid));
                DiskCacheOptions {
                    free_space_ratio: self.free_space_ratio,
                    ..DiskCacheOptions::new(own.next().unwrap_or_default(), self.cache_size)
                }
                .and(own.collect())
            }),
            upload_bytes_per_second: self.upload_limit,
            // One for reads and copies, and for both buckets.
            download_budget: RateLimit::new(self.download_limit).map(Arc::new),
            hedge_after: Some(HEDGE_AFTER),
            registry: Some(registry.clone()),
            ..StoreOptions::default()
        }
    }

    /// Mounts over the buckets that the session names. `options`: but for what depends on those.
    async fn over(
        &self,
        session: Session,
        coherence: Arc<Coherence>,
        home: &Arc<Home>,
        mount_point: &Path,
        options: MountOptions,
    ) -> Outcome<Mounted> {
        let ready = self
            .reach(&session, home, &options.volume, options.fs.clone())
            .await?;
        let options = MountOptions {
            fs: ready.fs,
            ..options
        };
        let runtime = tokio::runtime::Handle::current();
        let mounted = fuse_client::mount(
            &runtime,
            session.clone(),
            coherence,
            ready.opened.store.clone(),
            mount_point,
            options,
        )
        .await
        .map_err(|error| {
            Failure::new(format!(
                "cannot mount at {}: {error}",
                mount_point.display()
            ))
        })?;
        home.mounted(mounted.fs(), &ready.welcome, ready.opened)?;
        self.monitor(home, mounted.fs()).await?;
        Ok(mounted)
    }

    /// A volume without a mount, for a program that serves its files in another way. `place` is where, for `heliofs status`.
    pub(crate) async fn open(&self, regions: RegionSet, place: String) -> Outcome<Unmounted> {
        let (registry, volume) = (Registry::new(), regions.first().volume);
        // Nothing is acknowledged before it commits, so moving to another cluster costs nothing.
        regions.set_discovery(true);
        let location = Location {
            regions: regions.clone(),
            fs: OnceLock::new(),
            must_follow: self.follow_promotion,
        };
        let home = Home::new(self.clone(), location, registry.clone(), true)?;
        let proxies = home.group.serves();
        let coherence = Coherence::new(ENTRIES_UNMOUNTED, ENTRIES_UNMOUNTED, self.buffer_size);
        // There is no kernel that could know anything.
        coherence.close();
        let session = Session::attach_in(
            regions.clone(),
            SessionOptions {
                host: host_name(),
                mount_point: place,
                build: build::BUILD.to_owned(),
                read_only: self.read_only,
                watcher: Some(coherence.clone()),
                complete: self.mirror_read == MirrorRead::Complete,
                arrival: Some(home.clone()),
                proxies: Some(proxies),
                ..SessionOptions::default()
            },
        )
        .await?;
        // Only a client of an ordinary mirror stays read-only after a promotion.
        let follows = self.follow_promotion
            || regions.has_several()
            || !session.welcome().mirror
            || regions::is_handed_over(&session.volume().await?);
        let fs = FsOptions {
            follow_promotion: follows && !self.read_only,
            ..FsOptions::default()
        };
        let ready = match self.reach(&session, &home, &volume, fs).await {
            Ok(ready) => ready,
            Err(failure) => {
                session.detach().await;
                return Err(failure);
            }
        };
        let metrics = fuse_client::metrics::Metrics::new(&volume, Some(&registry));
        let read_only = ready.fs.read_only;
        let fs = Fs::start(
            &tokio::runtime::Handle::current(),
            session.clone(),
            coherence,
            ready.opened.store.clone(),
            None,
            FsOptions {
                staging: None,
                ..ready.fs
            },
            metrics.while_("count what is done")?,
        );
        home.mounted(&fs, &ready.welcome, ready.opened)?;
        Ok(Unmounted {
            health: self.monitor(&home, &fs).await?,
            fs,
            registry,
            read_only,
        })
    }

    /// Opens the buckets that the session names, and says how a file system over them behaves. `fs`: but for what depends on them.
    async fn reach(
        &self,
        session: &Session,
        home: &Arc<Home>,
        volume: &str,
        fs: FsOptions,
    ) -> Outcome<Ready> {
        let welcome = session.welcome();
        let (storage, second) = home.buckets(&welcome)?;
        // The server refuses changes of a mirror, or with a read-only token; the kernel says so at once.
        let read_only =
            self.read_only || welcome.read_only || (welcome.mirror && !fs.follow_promotion);
        let prefix = welcome.prefix.as_str();
        // A bucket that is gone or another's must be noticed now, not at the first read.
        let quick = StoreOptions {
            deadline: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(5),
            ..StoreOptions::default()
        };
        let bucket = blockstore::Bucket::open(&storage, prefix, &quick)?;
        bucket.check_marker(&storage.uuid).await.map_err(|error| match error {
            blockstore::StoreError::NotFound { .. } => Failure::new(format!(
                "the bucket {} does not hold the volume {}: its marker object is missing",
                storage.bucket, volume
            ))
            .hint("was the bucket emptied, or is it another server's? `heliofs config` shows where it should be"),
            another @ blockstore::StoreError::AlreadyExists { .. } => Failure::new(another)
                .hint("was the bucket restored or copied from elsewhere? `heliofs config` shows where it should be"),
            other => other.into(),
        })?;
        if let Some(second) = &second {
            let bucket = blockstore::Bucket::open(second, prefix, &quick)?;
            copying::check_second(&bucket, &second.uuid).await?;
        }
        let opened = Opened::new(home, &welcome, &storage, second.as_ref())?;
        let staging = self.staging_directory(&storage.uuid);
        Ok(Ready {
            fs: FsOptions {
                read_only,
                atime: self.atime.into(),
                segment_bytes: storage.segment_bytes,
                delete_segments: !self.no_bgjob && !welcome.read_only,
                // At a mirror nothing is to be compacted, until it is promoted.
                compaction: (!self.no_bgjob && !read_only).then(|| CompactionOptions {
                    pause: self.compact_interval,
                    ..CompactionOptions::default()
                }),
                flush_age: self.flush_age,
                defer_close: !self.close_sync,
                defer_names: !self.dir_sync,
                staging: (!read_only).then(|| StagingOptions {
                    directory: staging,
                    active: self.writeback,
                    // The cache gives way earlier.
                    free_ratio: self.free_space_ratio / 2.0,
                    upload_delay: self.upload_delay,
                    recall_wait: self.recall_wait.unwrap_or(std::time::Duration::MAX),
                }),
                ..fs
            },
            opened,
            welcome,
        })
    }

    /// Starts the health checks, and serves `/metrics` and `/ready` if that was requested.
    async fn monitor(&self, home: &Arc<Home>, fs: &Arc<Fs>) -> Outcome<Arc<SessionHealth>> {
        let health = home.watch(fs).await;
        if let Some(listen) = self.metrics {
            let (home, health, fs) = (home.clone(), health.clone(), Arc::downgrade(fs));
            let exposed = Exposed {
                metrics: Box::new(move || home.metrics()),
                unready: Box::new(move || {
                    let cut_off =
                        || "the lease is not live: cut off from the metadata cluster".to_owned();
                    let has_lease = fs.upgrade().is_some_and(|fs| fs.session().lease_valid());
                    let unready = health.unready().map(str::to_owned);
                    unready.or_else(|| (!has_lease).then(cut_off))
                }),
            };
            // Lives as long as the process, which lives as long as the mount.
            serve_metrics::start(listen, None, exposed, CancellationToken::new()).await?;
        }
        Ok(health)
    }
}

/// A volume that is open without a mount.
pub(crate) struct Unmounted {
    pub(crate) fs: Arc<Fs>,
    pub(crate) registry: Registry,
    pub(crate) health: Arc<SessionHealth>,
    /// It stays read-only even if its cluster is promoted.
    pub(crate) read_only: bool,
}

/// Buckets that answer, and what is over them.
struct Ready {
    fs: FsOptions,
    opened: Opened,
    welcome: Arc<Welcome>,
}
