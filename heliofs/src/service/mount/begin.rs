//! From settings to a volume that is served: a session, the buckets, the mount.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blockstore::object::RateLimit;
use blockstore::{DiskCacheOptions, StoreOptions};
use fuse_client::{
    Coherence, CompactionOptions, Fs, FsOptions, MountOptions, Mounted, StagingOptions,
};
use heliofs_proto::v1::{StorageConfig, Welcome};
use meta_client::{Region, Session, SessionOptions};
use prometheus::Registry;
use tokio_util::sync::CancellationToken;

use super::home::{Home, Opened};
use super::options::{MirrorRead, Serving};
use crate::service::copying;
use crate::service::serve_metrics::{self, Exposed};
use crate::show::build;
use crate::show::failure::{Failure, Outcome, While};
use crate::target::connect::host_name;
use crate::target::control::Counts;
use crate::target::mounts::MountNote;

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
        let mut regions = regions.into_iter();
        let first = regions.next().expect("a META-URL names a cluster");
        let others: Vec<Region> = regions.collect();
        if !others.is_empty() && self.writeback {
            return Err(
                Failure::usage("--writeback does not follow a volume to another cluster")
                    .hint("leave it out, or name one cluster only"),
            );
        }
        let registry = Registry::new();
        let group = self.group(&first, others.is_empty(), &registry)?;
        let proxies = group.serves();
        let home = Home::new(self.clone(), &first.volume, registry.clone(), group);
        let coherence = Coherence::new(META_CACHE_ENTRIES, META_CACHE_ENTRIES, self.buffer_size);
        let follow_promotion = (self.follow_promotion || !others.is_empty()) && !self.read_only;
        let session = Session::attach(
            first.cluster,
            SessionOptions {
                volume: first.volume.clone(),
                host: host_name(),
                mount_point: note.mount_point.to_string_lossy().into_owned(),
                build: build::BUILD.to_owned(),
                read_only: self.read_only,
                watcher: Some(coherence.clone()),
                takes_leases: !self.read_only && (!self.close_sync || self.writeback),
                // Changes that were answered ahead would not go along to another cluster.
                takes_directories: !self.read_only && others.is_empty(),
                complete: self.mirror_read == MirrorRead::Complete,
                others,
                arrival: Some(home.clone()),
                proxies: Some(proxies),
                ..SessionOptions::default()
            },
        )
        .await?;
        let flags = session.welcome().flags.unwrap_or_default();
        let options = MountOptions {
            volume: first.volume,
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
    ) -> Outcome<StoreOptions> {
        Ok(StoreOptions {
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
            opener: match storage.encryption {
                Some(_) => Some(self.passphrase.required()?),
                None => None,
            },
            registry: Some(registry.clone()),
            ..StoreOptions::default()
        })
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
        home.mounted(mounted.fs(), &ready.welcome, ready.known, ready.opened)?;
        self.show_metrics(home, session).await?;
        Ok(mounted)
    }

    /// A volume without a mount, for a program that serves its files in another way. `place` is where, for `heliofs status`.
    pub(crate) async fn open(&self, region: Region, place: String) -> Outcome<(Arc<Fs>, Registry)> {
        let registry = Registry::new();
        let group = self.group(&region, true, &registry)?;
        let proxies = group.serves();
        let home = Home::new(self.clone(), &region.volume, registry.clone(), group);
        let coherence = Coherence::new(ENTRIES_UNMOUNTED, ENTRIES_UNMOUNTED, self.buffer_size);
        // There is no kernel that could know anything.
        coherence.close();
        let session = Session::attach(
            region.cluster,
            SessionOptions {
                volume: region.volume.clone(),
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
        let fs = FsOptions {
            follow_promotion: self.follow_promotion && !self.read_only,
            ..FsOptions::default()
        };
        let ready = match self.reach(&session, &home, &region.volume, fs).await {
            Ok(ready) => ready,
            Err(failure) => {
                session.detach().await;
                return Err(failure);
            }
        };
        let metrics = fuse_client::metrics::Metrics::new(&region.volume, Some(&registry));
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
        home.mounted(&fs, &ready.welcome, ready.known, ready.opened)?;
        self.show_metrics(&home, session).await?;
        Ok((fs, registry))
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
        let (storage, second) = self
            .buckets
            .apply(session.storage(), welcome.second.clone())?;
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
        let opened = Opened::new(self, &welcome, &storage, second.as_ref(), &home.group)?;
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
                    recall_wait: self.recall_wait,
                }),
                ..fs
            },
            opened,
            known: std::iter::once(storage).chain(second).collect(),
            welcome,
        })
    }

    async fn show_metrics(&self, home: &Arc<Home>, session: Session) -> Outcome {
        if let Some(listen) = self.metrics {
            let home = home.clone();
            let exposed = Exposed {
                metrics: Box::new(move || home.metrics()),
                unready: Box::new(move || {
                    let cut_off =
                        || "the lease is not live: cut off from the metadata cluster".to_owned();
                    session
                        .gone()
                        .or_else(|| (!session.lease_valid()).then(cut_off))
                }),
            };
            // Lives as long as the process, which lives as long as the mount.
            serve_metrics::start(listen, None, exposed, CancellationToken::new()).await?;
        }
        Ok(())
    }
}

/// Buckets that answer, and what is over them.
struct Ready {
    fs: FsOptions,
    opened: Opened,
    /// How the buckets are reached from here.
    known: Vec<StorageConfig>,
    welcome: Arc<Welcome>,
}
