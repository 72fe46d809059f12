//! Copying objects of a mirror into its own bucket, in a mount or in a worker.

use std::sync::Arc;
use std::time::Duration;

use blockstore::object::backend::layout::lacks_directory;
use blockstore::{Bucket, CopyNews, SegmentStore, StoreOptions};
use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::lineage::Relation;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{StorageConfig, Welcome};
use heliofs_vfs::fs::Fs;
use meta_client::Session;
use mirror_sync::check::Checker;
use mirror_sync::copy::{Buckets, Copier, CopyProgress, Host, report_demand, report_reads};
use parking_lot::Mutex;
use prometheus::{IntGauge, Opts, Registry};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result};
use crate::internal::health::Probe;

/// Objects that a mount copies at once, beside what it is for.
pub const MOUNT_PARALLEL: usize = 8;

/// Counters of a copier: `heliofs_mirror_copy_…`.
#[derive(Clone)]
pub struct CopyMetrics {
    segments: IntGauge,
    bytes: IntGauge,
    pulled: IntGauge,
    bad: IntGauge,
    waiting: IntGauge,
}

impl CopyMetrics {
    /// In `registry`, for one volume.
    pub fn new(registry: &Registry, volume: &str) -> Self {
        let gauge = |name: &str, help: &str| {
            let opts = Opts::new(format!("heliofs_mirror_copy_{name}"), help)
                .const_label("volume", volume);
            let gauge =
                IntGauge::with_opts(opts).expect("names are literals that prometheus accepts");
            if let Err(error) = registry.register(Box::new(gauge.clone())) {
                tracing::warn!(name, %error, "cannot register a metric");
            }
            gauge
        };
        Self {
            segments: gauge("segments_total", "Segments copied to the replica bucket"),
            bytes: gauge("bytes_total", "Bytes copied to the replica bucket"),
            pulled: gauge("pulled_bytes_total", "Bytes read from the source region"),
            bad: gauge(
                "bad_segments_total",
                "Segments that could not be read from the source bucket",
            ),
            waiting: gauge(
                "waiting_segments",
                "Missing segments that are queued or being copied by another client",
            ),
        }
    }

    /// As it is now.
    pub fn show(&self, progress: &CopyProgress) {
        let set =
            |gauge: &IntGauge, value: u64| gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        set(&self.segments, progress.copied_segments);
        set(&self.bytes, progress.copied_bytes);
        set(&self.pulled, progress.pulled_bytes);
        set(&self.bad, progress.bad_segments);
        set(&self.waiting, progress.waiting);
    }
}

/// A mount that copies.
struct MountHost {
    fs: Arc<Fs>,
    store: Arc<SegmentStore>,
    metrics: CopyMetrics,
}

impl MountHost {
    /// Also reports what its reads need from the source region, until `stop`.
    fn start(
        fs: Arc<Fs>,
        store: Arc<SegmentStore>,
        metrics: CopyMetrics,
        stop: &CancellationToken,
    ) -> Arc<Self> {
        let host = Arc::new(Self { fs, store, metrics });
        if let Some(demand) = host.store.demand() {
            spawn_boxed(report_demand(demand, host.clone(), stop.clone()));
        }
        host
    }
}

impl Host for MountHost {
    fn session(&self) -> Session {
        self.fs.session()
    }

    fn copied(&self, segment: SegmentId) {
        self.store.note_here(segment);
    }

    fn progress(&self, progress: &CopyProgress) {
        self.metrics.show(progress);
    }

    fn read_bytes(&self) -> u64 {
        self.store.second_read_bytes()
    }
}

/// Both buckets, opened for copying: apart from those that reads wait for.
pub fn open(
    welcome: &Welcome,
    storage: &StorageConfig,
    second: &StorageConfig,
    options: &StoreOptions,
) -> Result<Buckets> {
    let prefix = &welcome.prefix;
    let options = StoreOptions {
        registry: None,
        hedge_after: None,
        ..options.clone()
    };
    if lacks_directory(second) {
        let why = format!("the source bucket {} is missing", second.bucket);
        return Err(Error::new(why).hint(LOST_DIRECTORY));
    }
    Ok(Buckets {
        volume: VolumeId(welcome.volume_id),
        own: Bucket::open(storage, prefix, &options)?,
        second: Bucket::open(second, prefix, &options)?,
        own_uuid: storage.uuid.clone(),
        second_uuid: second.uuid.clone(),
        second_recorded: is_recorded(welcome, second),
    })
}

/// Copiers can then find out what the replica bucket has.
pub(crate) const LOST_DIRECTORY: &str = "if it is lost for good, create an empty directory there";

/// Whoever is to be served does not wait longer than this for a source region that may be gone.
const SECOND_WITHIN: Duration = Duration::from_secs(3);

/// Catches a wrong address of the source bucket. One that can't be asked now, or was emptied, may be
/// right: copiers ask again before they believe that it lacks something.
///
/// The recorded address of a former source's bucket is not checked, because its owner is free to
/// reuse it once it is retired. Reads verify that each object is of this volume.
///
/// Errors: it is another volume's.
pub async fn check_source_bucket(
    welcome: &Welcome,
    bucket: &Bucket,
    second: &StorageConfig,
) -> Result {
    if !needs_check(welcome, second) {
        return Ok(());
    }
    check_second(bucket, &second.uuid).await
}

/// See [`check_source_bucket`].
pub(crate) fn needs_check(welcome: &Welcome, second: &StorageConfig) -> bool {
    welcome.mirror || !is_recorded(welcome, second)
}

/// Whether this is the address that the cluster has for the source bucket.
pub(crate) fn is_recorded(welcome: &Welcome, second: &StorageConfig) -> bool {
    (welcome.second.as_ref()).is_some_and(|it| it.bucket == second.bucket)
}

/// Like [`check_source_bucket`], whatever the address is.
///
/// Errors: it is not the bucket of the volume `uuid`.
pub async fn check_second(bucket: &Bucket, uuid: &str) -> Result {
    match tokio::time::timeout(SECOND_WITHIN, bucket.owner()).await {
        Ok(Ok(owner)) => return expect_owner(owner, uuid),
        Ok(Err(error)) => tracing::warn!(%error, "cannot read the source bucket at the moment"),
        Err(_) => tracing::warn!("the source bucket does not respond at the moment"),
    }
    Ok(())
}

/// Fails if `owner`, the uuid in the source bucket's marker, is not of the volume `uuid`.
pub(crate) fn expect_owner(owner: Option<String>, uuid: &str) -> Result {
    match owner {
        Some(owner) if Relation::of(&owner, uuid) != Relation::Data => {
            return Err(Error::new(format!(
                "the source bucket belongs to another volume, which has the uuid {owner}"
            ))
            .hint("--bucket2 sets the address of the source bucket from this machine"));
        }
        Some(_) => {}
        None => tracing::warn!("the source bucket has no marker of the volume"),
    }
    Ok(())
}

/// Starts the copier of a mount, and its checks of both buckets every `interval` unless that is 0, until `stop`.
pub fn start(
    (buckets, checked): (Buckets, Buckets),
    interval: Duration,
    fs: Arc<Fs>,
    store: Arc<SegmentStore>,
    news: mpsc::Receiver<CopyNews>,
    metrics: CopyMetrics,
    stop: CancellationToken,
) {
    let host = MountHost::start(fs, store, metrics, &stop);
    let copier = Copier::new(buckets, host.clone(), MOUNT_PARALLEL).beside(&host.store);
    spawn_boxed(copier.run(Some(news), stop.clone()));
    if !interval.is_zero() {
        let checker = Checker::new(checked, host, interval);
        spawn_boxed(checker.run(stop));
    }
}

/// A mount that copies nothing counts what its reads bring from the source region nevertheless, until `stop`. `bucket`: the uuid of
/// this region's.
pub fn count(
    bucket: String,
    fs: Arc<Fs>,
    store: Arc<SegmentStore>,
    metrics: CopyMetrics,
    stop: CancellationToken,
) {
    let host = MountHost::start(fs, store, metrics, &stop);
    spawn_boxed(report_reads(bucket, host, stop));
}

/// A worker: a session, renewed when it ends, and what was done.
pub struct WorkerHost {
    /// The session now.
    pub session: Mutex<Session>,
    /// The buckets in use, for health checks.
    pub probe: Mutex<Option<Arc<Probe>>>,
    /// What was done last.
    pub progress: Mutex<CopyProgress>,
    /// The same, for /metrics.
    pub metrics: CopyMetrics,
}

impl Host for WorkerHost {
    fn session(&self) -> Session {
        self.session.lock().clone()
    }

    fn copied(&self, _: SegmentId) {}

    fn read_bytes(&self) -> u64 {
        // Its reads are copies, which count themselves.
        0
    }

    fn progress(&self, progress: &CopyProgress) {
        self.metrics.show(progress);
        *self.progress.lock() = progress.clone();
    }
}
