//! [`Bucket`]: the objects below one volume's prefix, every operation bounded in time and number.

use std::collections::HashSet;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use heliofs_proto::v1::StorageConfig;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode, PutPayload};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::attempts::Patience;
use super::backend::{self, Backend, layout};
use super::fault::{Fault, as_error, classify};
use super::lanes::{Lanes, Turn};
use super::link::Link;
use super::marker::ShardPosition;
use super::rate::RateLimit;
use crate::metrics::Metrics;
use crate::{Kind, StoreError, StoreOptions};

/// A request that is slow may be hedged this much later for its length.
const HEDGE_BYTES_PER_SECOND: u64 = 4 << 20;
/// One request of so many may be hedged.
const HEDGE_EVERY: u64 = 10;
/// A listing that breaks off is begun anew so often, all in all.
const LISTS_MAX: u32 = 4;
/// An object that differs each time is read so often before it counts as another's.
const SETTLE_READS_MAX: u32 = 8;

/// The objects below `<prefix>/<volume name>/` of a bucket.
///
/// Every operation is tried again, with backoff and jitter, until `StoreOptions::deadline` (plus one second per MiB that it
/// moves) has passed, and waits at most as long for its turn before that.
pub struct Bucket {
    reach: Reach,
    volume_name: String,
    uuid: String,
    /// Set if this is one of [`Bucket::shards`] of a sharded volume.
    pub(super) position: Option<ShardPosition>,
    patience: Patience,
    uploads: Lanes,
    downloads: Semaphore,
    upload_limit: Option<RateLimit>,
    download_limit: Option<Arc<RateLimit>>,
    hedge_after: Option<Duration>,
    link: Mutex<Link>,
    /// `file` only: directories whose own names are durable up to the bucket's.
    durable_directories: Mutex<HashSet<PathBuf>>,
    metrics: Arc<Metrics>,
}

/// One of the buckets that share a volume's objects.
#[derive(Clone)]
struct Shard {
    backend: Backend,
    /// What it was opened from; `None`: it was given open.
    config: Option<StorageConfig>,
    prefix: Path,
}

impl Shard {
    fn new(backend: Backend, config: Option<StorageConfig>, volume_name: &str) -> Self {
        Self {
            prefix: backend.prefix.clone().join(volume_name),
            backend,
            config,
        }
    }

    fn open(
        config: StorageConfig,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let backend = backend::open(&config, options)?;
        Ok(Self::new(backend, Some(config), volume_name))
    }

    fn path(&self, name: &str) -> Path {
        name.split('/')
            .fold(self.prefix.clone(), |path, part| path.join(part))
    }
}

/// How the objects are reached now. Each attempt of a request goes by one of these as a whole.
struct Way {
    /// At least one.
    shards: Vec<Shard>,
    /// The server has said that it does not know conditional puts.
    unconditional: AtomicBool,
    /// It was said that the key may not list.
    listless: AtomicBool,
    /// Why nothing is stored or deleted this way any more.
    over: OnceLock<String>,
}

impl Way {
    fn open(
        config: &StorageConfig,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let shards = layout::shards(config)?.into_iter();
        let shards = shards.map(|shard| Shard::open(shard, volume_name, options));
        Ok(Self::new(shards.collect::<Result<_, _>>()?))
    }

    fn new(shards: Vec<Shard>) -> Self {
        Self {
            shards,
            unconditional: AtomicBool::new(false),
            listless: AtomicBool::new(false),
            over: OnceLock::new(),
        }
    }

    /// `Retry` once nothing is changed this way any more: what was under way is done again, the next way.
    fn changes(&self, operation: &'static str, path: &Path) -> Result<(), StoreError> {
        match self.over.get() {
            None => Ok(()),
            Some(why) => Err(StoreError::Retry {
                operation,
                key: path.to_string(),
                detail: why.clone(),
            }),
        }
    }

    fn shard(&self, name: &str) -> &Shard {
        &self.shards[layout::shard_of(name, self.shards.len())]
    }

    /// The store of the object `name`.
    fn backend(&self, name: &str) -> &Backend {
        &self.shard(name).backend
    }

    fn path(&self, name: &str) -> Path {
        self.shard(name).path(name)
    }
}

/// Says where an opened bucket is from now on, whoever has it.
#[derive(Clone)]
pub struct Reach {
    way: Arc<ArcSwap<Way>>,
    volume_name: String,
    options: StoreOptions,
}

impl Reach {
    /// The same objects have another address, or are reached with other keys. Requests that are tried again are tried there.
    ///
    /// Errors: `Invalid`, `Denied` (no keys); nothing has changed then.
    pub fn change(&self, config: &StorageConfig) -> Result<(), StoreError> {
        let way = Arc::new(Way::open(config, &self.volume_name, &self.options)?);
        let before = self.way.swap(way);
        // What is just being stored may have come too late to be copied.
        before
            .over
            .get_or_init(|| "the bucket's address has changed".to_owned());
        Ok(())
    }

    /// The same way, but that each put has a checksum with it.
    fn add_checksums(&self, way: &Arc<Way>) -> Result<(), StoreError> {
        let options = StoreOptions {
            put_checksums: true,
            ..self.options.clone()
        };
        let reopen = |shard: &Shard| match shard.config.clone() {
            Some(config) => Shard::open(config, &self.volume_name, &options),
            None => Ok(shard.clone()),
        };
        let shards = way.shards.iter().map(reopen).collect::<Result<_, _>>()?;
        // Others that were refused may have been faster.
        self.way.compare_and_swap(way, Arc::new(Way::new(shards)));
        Ok(())
    }

    /// What is there can still be read, but nothing is stored or deleted until [`Reach::change`]: such requests wait for it, and fail
    /// because of `why`.
    pub fn leave(&self, why: &str) {
        self.way.load().over.get_or_init(|| why.to_owned());
    }
}

/// A request for bytes; given up, it has brought none.
struct Sent<'a> {
    link: &'a Mutex<Link>,
    at: Instant,
    bytes: u64,
}

impl<'a> Sent<'a> {
    fn now(link: &'a Mutex<Link>) -> Self {
        let at = Instant::now();
        link.lock().begin(at);
        Self { link, at, bytes: 0 }
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        self.link.lock().end(self.at, Instant::now(), self.bytes);
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = &self.way().shards[0];
        write!(f, "Bucket({} {})", first.backend.store, first.prefix)
    }
}

impl Bucket {
    /// Opens the bucket of `config` for volume `volume_name`. Sends nothing.
    ///
    /// Errors: `Invalid`.
    pub fn open(
        config: &StorageConfig,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let metrics = Arc::new(Metrics::new(volume_name, options.registry.as_ref()));
        let way = Way::open(config, volume_name, options)?;
        let bucket = Self::over(way, volume_name, options, metrics)?;
        Ok(Self {
            uuid: config.uuid.clone(),
            ..bucket
        })
    }

    /// Opens one of [`Bucket::shards`], which works even if another one is lost. Shard 0 stores the
    /// epoch, and is the whole bucket of a volume without shards. Sends nothing.
    ///
    /// Errors: `Invalid`.
    pub fn open_shard(
        config: &StorageConfig,
        index: usize,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let shards = layout::shards(config)?;
        let count = shards.len();
        let missing = || StoreError::Invalid(format!("the volume has no shard {index}"));
        let shard = shards.get(index).ok_or_else(missing)?;
        Ok(Self {
            position: (count > 1).then_some(ShardPosition { index, count }),
            ..Self::open(shard, volume_name, options)?
        })
    }

    /// As [`Bucket::open`], of another region: counted apart from the volume's own.
    pub fn open_second(
        config: &StorageConfig,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let counted_as = format!("{volume_name} (second bucket)");
        let metrics = Arc::new(Metrics::new(&counted_as, options.registry.as_ref()));
        let way = Way::open(config, volume_name, options)?;
        let bucket = Self::over(way, volume_name, options, metrics)?;
        Ok(Self {
            uuid: config.uuid.clone(),
            ..bucket
        })
    }

    /// As [`Bucket::open`], over any object store; for tests and for decorators.
    pub fn over_store(
        store: Arc<dyn ObjectStore>,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let backend = Backend::over(store);
        let metrics = Arc::new(Metrics::new(volume_name, options.registry.as_ref()));
        let way = Way::new(vec![Shard::new(backend, None, volume_name)]);
        Self::over(way, volume_name, options, metrics)
    }

    fn over(
        way: Way,
        volume_name: &str,
        options: &StoreOptions,
        metrics: Arc<Metrics>,
    ) -> Result<Self, StoreError> {
        if volume_name.is_empty() || volume_name.contains('/') {
            return Err(StoreError::Invalid(format!(
                "`{volume_name}` is not a valid volume name"
            )));
        }
        Ok(Self {
            reach: Reach {
                way: Arc::new(ArcSwap::from_pointee(way)),
                volume_name: volume_name.to_owned(),
                options: options.clone(),
            },
            volume_name: volume_name.to_owned(),
            uuid: String::new(),
            position: None,
            patience: Patience::new(options),
            uploads: Lanes::new(options.uploads_max.max(1)),
            downloads: Semaphore::new(options.downloads_max.max(1)),
            upload_limit: RateLimit::new(options.upload_bytes_per_second),
            download_limit: match &options.download_budget {
                Some(budget) => Some(Arc::clone(budget)),
                None => RateLimit::new(options.download_bytes_per_second).map(Arc::new),
            },
            hedge_after: options.hedge_after,
            link: Mutex::default(),
            durable_directories: Mutex::default(),
            metrics,
        })
    }

    pub(super) fn is_sharded(&self) -> bool {
        self.way().shards.len() > 1
    }

    /// Each of the volume's buckets by itself, as it is reached now. They show every object below
    /// their prefix, including those that belong to another shard.
    pub fn shards(&self) -> Vec<Self> {
        let way = self.way();
        let count = way.shards.len();
        let alone = |(index, shard): (usize, &Shard)| {
            let (way, metrics) = (Way::new(vec![shard.clone()]), Arc::clone(&self.metrics));
            let bucket = Self::over(way, &self.volume_name, &self.reach.options, metrics);
            let position = (count > 1).then_some(ShardPosition { index, count });
            Self {
                uuid: self.uuid.clone(),
                position: position.or(self.position),
                ..bucket.expect("the volume's name was accepted before")
            }
        };
        way.shards.iter().enumerate().map(alone).collect()
    }

    fn way(&self) -> Arc<Way> {
        self.reach.way.load_full()
    }

    /// Says, once, why errors of this bucket may mislead.
    pub(super) fn warn_of_listing(&self) {
        let way = self.way();
        if !way.listless.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                store = %way.shards[0].backend.store,
                "the bucket credentials may not list objects (s3:ListBucket), so a missing object \
                 looks like a denied request"
            );
        }
    }

    /// For whoever learns that the bucket's address or keys change.
    pub fn reach(&self) -> Reach {
        self.reach.clone()
    }

    /// The name of the volume whose prefix it is.
    pub fn volume_name(&self) -> &str {
        &self.volume_name
    }

    /// `StorageConfig.uuid`; empty if it was opened without.
    pub fn uuid(&self) -> &str {
        &self.uuid
    }

    /// What has been counted.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// The whole key of object `name`.
    pub fn key(&self, name: &str) -> String {
        self.path(name).to_string()
    }

    fn path(&self, name: &str) -> Path {
        self.way().path(name)
    }

    /// Stores an object that must not exist yet. Durable once it returns `Ok`. If an object lies there already, it is compared:
    /// the same length and CRC32 mean that an earlier attempt succeeded whose acknowledgement was lost.
    ///
    /// Errors: `AlreadyExists` (other bytes), `Denied`, `Unavailable` (may or may not be stored).
    pub async fn put_new(
        &self,
        name: &str,
        payload: PutPayload,
        checksum: u32,
    ) -> Result<(), StoreError> {
        let path = self.path(name);
        let length = payload.content_length() as u64;
        let _turn = self.upload_turn("put", path.as_ref(), length).await?;
        if let Some(limit) = &self.upload_limit {
            limit.admit(length).await;
        }
        let stored = self
            .attempts("put", path.as_ref(), length, || {
                self.put_once(name, payload.clone(), true)
            })
            .await;
        match stored {
            Err(error) if error.kind() == Kind::AlreadyExists => {
                self.settle(name, length, checksum, error).await?
            }
            other => other?,
        }
        self.sync_directories(name).await?;
        self.metrics.puts.inc();
        self.metrics.put_bytes.inc_by(length);
        Ok(())
    }

    /// `new`: no object may be there, as far as the store can see to that.
    async fn put_once(&self, name: &str, payload: PutPayload, new: bool) -> Result<(), StoreError> {
        let way = self.way();
        let path = way.path(name);
        way.changes("put", &path)?;
        let conditional = new && !way.unconditional.load(Ordering::Relaxed);
        let mode = match conditional {
            true => PutMode::Create,
            false => PutMode::Overwrite,
        };
        let put = way.backend(name).put(&path, payload, mode);
        let Err(error) = put.await else {
            return way.changes("put", &path);
        };
        match classify("put", path.as_ref(), error) {
            Fault::NoConditions if conditional => {
                if !way.unconditional.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        store = %way.backend(name).store,
                        "the object store does not support conditional puts; continuing without \
                         overwrite protection"
                    );
                }
                Err(StoreError::Retry {
                    operation: "put",
                    key: path.to_string(),
                    detail: "the object store does not support conditional puts".to_owned(),
                })
            }
            Fault::NoChecksum => {
                self.reach.add_checksums(&way)?;
                Err(StoreError::Retry {
                    operation: "put",
                    key: path.to_string(),
                    detail: "the bucket's Object Lock requires a checksum with each put".to_owned(),
                })
            }
            Fault::Error(error) => Err(error),
            Fault::NoConditions => Err(StoreError::Invalid(
                "the object store reports that it does not implement puts".to_owned(),
            )),
            Fault::OutOfRange => Err(StoreError::Invalid(
                "the server responded to a put with status 416".to_owned(),
            )),
        }
    }

    /// An object lies there already: ours, of an earlier attempt, or another's?
    async fn settle(
        &self,
        name: &str,
        length: u64,
        checksum: u32,
        exists: StoreError,
    ) -> Result<(), StoreError> {
        let mut before = None;
        for _ in 0..SETTLE_READS_MAX {
            let found = self.get(name).await?;
            let found = (found.len() as u64, crc32fast::hash(&found));
            if found == (length, checksum) {
                // The earlier attempt may have failed between link and fsync.
                return self.sync_file(name).await;
            }
            // Bytes that were damaged on their way don't come twice.
            if before.replace(found) == Some(found) {
                break;
            }
        }
        self.metrics.failures.inc();
        Err(exists)
    }

    /// `file` only: makes an object durable that another attempt has linked.
    async fn sync_file(&self, name: &str) -> Result<(), StoreError> {
        let way = self.way();
        let Some(directory) = &way.backend(name).directory else {
            return Ok(());
        };
        let path = directory.join(self.key(name));
        let parent = path.parent().unwrap_or(directory).to_owned();
        self.sync(name, vec![path, parent]).await
    }

    /// `file` only: makes the names of the directories above an object durable. Of two puts that need the same new directory one
    /// creates it, and the other must not be acknowledged before the directory's name is on disk.
    async fn sync_directories(&self, name: &str) -> Result<(), StoreError> {
        let way = self.way();
        let Some(directory) = &way.backend(name).directory else {
            return Ok(());
        };
        let path = directory.join(self.key(name));
        let Some(parent) = path.parent().map(std::path::Path::to_owned) else {
            return Ok(());
        };
        if self.durable_directories.lock().contains(&parent) {
            return Ok(());
        }
        let above = parent.ancestors().skip(1);
        let above = above
            .take_while(|path| path.starts_with(directory))
            .map(Into::into)
            .collect();
        self.sync(name, above).await?;
        self.durable_directories.lock().insert(parent);
        Ok(())
    }

    async fn sync(&self, name: &str, paths: Vec<PathBuf>) -> Result<(), StoreError> {
        let synced = tokio::task::spawn_blocking(move || {
            paths
                .iter()
                .try_for_each(|path| std::fs::File::open(path)?.sync_all())
        })
        .await;
        synced
            .map_err(std::io::Error::other)
            .flatten()
            .map_err(|error| StoreError::Unavailable {
                operation: "put",
                key: self.key(name),
                waited: Duration::ZERO,
                attempts: 1,
                detail: format!("fsync: {error}"),
            })
    }

    /// Stores an object, replacing what lies there. Durable once it returns `Ok`.
    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        let path = self.path(name);
        let _turn = self.upload_turn("put", path.as_ref(), 0).await?;
        let payload = PutPayload::from_bytes(bytes);
        let length = payload.content_length() as u64;
        self.attempts("put", path.as_ref(), length, || {
            self.put_once(name, payload.clone(), false)
        })
        .await?;
        self.sync_directories(name).await
    }

    /// Bytes `range` of an object; fewer when it ends before, none when it ends before the range begins.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let expected = range.end - range.start;
        self.fetch(name, Some(GetRange::Bounded(range)), expected)
            .await
    }

    /// The last `length` bytes of an object; all of it when it is shorter.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn get_tail(&self, name: &str, length: u64) -> Result<Bytes, StoreError> {
        self.fetch(name, Some(GetRange::Suffix(length)), length)
            .await
    }

    /// A whole object.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn get(&self, name: &str) -> Result<Bytes, StoreError> {
        self.fetch(name, None, 64 << 20).await
    }

    /// A whole object of about `length` bytes, which say how long it may take.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn get_about(&self, name: &str, length: u64) -> Result<Bytes, StoreError> {
        self.fetch(name, None, length).await
    }

    async fn fetch(
        &self,
        name: &str,
        range: Option<GetRange>,
        length: u64,
    ) -> Result<Bytes, StoreError> {
        let path = self.path(name);
        let _turn = self.turn("get", path.as_ref(), &self.downloads).await?;
        if let Some(limit) = &self.download_limit {
            // How much it is, the answer tells: what came before is waited for.
            limit.admit(0).await;
        }
        let bytes = self
            .attempts("get", path.as_ref(), length, || {
                self.hedged(length, || {
                    self.get_once(
                        name,
                        GetOptions {
                            range: range.clone(),
                            ..Default::default()
                        },
                    )
                })
            })
            .await?;
        self.metrics.gets.inc();
        self.metrics.get_bytes.inc_by(bytes.len() as u64);
        if let Some(limit) = &self.download_limit {
            limit.charge(bytes.len() as u64);
        }
        Ok(bytes)
    }

    /// Hands over bytes `range` of an object while they arrive, each piece with the object's length; none when it ends before the
    /// range begins. What breaks off is continued, so no piece comes twice.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn pass_on(
        &self,
        name: &str,
        range: Range<u64>,
        take: &(dyn Fn(u64, Bytes) + Send + Sync),
    ) -> Result<(), StoreError> {
        let path = self.path(name);
        let _turn = self.turn("get", path.as_ref(), &self.downloads).await?;
        let next = AtomicU64::new(range.start);
        let length = range.end - range.start;
        self.attempts("get", path.as_ref(), length, || {
            self.pass_on_from(name, &next, range.end, take)
        })
        .await?;
        self.metrics.gets.inc();
        let passed = next.load(Ordering::Relaxed) - range.start;
        self.metrics.get_bytes.inc_by(passed);
        Ok(())
    }

    async fn pass_on_from(
        &self,
        name: &str,
        next: &AtomicU64,
        end: u64,
        take: &(dyn Fn(u64, Bytes) + Send + Sync),
    ) -> Result<(), StoreError> {
        let way = self.way();
        let path = &way.path(name);
        let options = GetOptions {
            range: Some(GetRange::Bounded(next.load(Ordering::Relaxed)..end)),
            ..Default::default()
        };
        let found = match way.backend(name).store.get_opts(path, options).await {
            Ok(found) => found,
            Err(error) => {
                return match classify("get", path.as_ref(), error) {
                    Fault::OutOfRange => Ok(()),
                    Fault::Error(error) => Err(error),
                    Fault::NoConditions | Fault::NoChecksum => {
                        Err(StoreError::Invalid("get is not implemented".to_owned()))
                    }
                };
            }
        };
        let (object_bytes, promised) = (found.meta.size, found.range.end);
        let mut pieces = found.into_stream();
        while let Some(piece) = pieces
            .try_next()
            .await
            .map_err(|error| as_error("get", path.as_ref(), error))?
        {
            next.fetch_add(piece.len() as u64, Ordering::Relaxed);
            take(object_bytes, piece);
        }
        let got = next.load(Ordering::Relaxed);
        if got < promised {
            return Err(StoreError::Retry {
                operation: "get",
                key: path.to_string(),
                detail: format!("the body ended {} bytes early", promised - got),
            });
        }
        Ok(())
    }

    /// Asks a second time when the first request takes long, and takes what comes first. At most one in
    /// [`HEDGE_EVERY`] requests: a store that is slow for all must not get twice the load.
    async fn hedged<F>(&self, length: u64, request: impl Fn() -> F) -> Result<Bytes, StoreError>
    where
        F: Future<Output = Result<Bytes, StoreError>>,
    {
        let Some(after) = self.hedge_after else {
            return request().await;
        };
        let after = after + Duration::from_secs(length / HEDGE_BYTES_PER_SECOND);
        let first = request();
        tokio::pin!(first);
        tokio::select! {
            answer = &mut first => return answer,
            () = tokio::time::sleep(after) => {}
        }
        let metrics = &self.metrics;
        if metrics.hedged_gets.get() * HEDGE_EVERY > metrics.gets.get() + HEDGE_EVERY {
            return first.await;
        }
        metrics.hedged_gets.inc();
        let second = request();
        tokio::pin!(second);
        // An error of one leaves the other to be waited for.
        tokio::select! {
            answer = &mut first => match answer {
                Ok(bytes) => Ok(bytes),
                Err(_) => second.await,
            },
            answer = &mut second => match answer {
                Ok(bytes) => Ok(bytes),
                Err(_) => first.await,
            },
        }
    }

    /// Bytes that are under way when the link to the bucket is used to the full, as far as reads have shown.
    pub fn link_holds(&self) -> Option<u64> {
        self.link.lock().holds()
    }

    async fn get_once(&self, name: &str, options: GetOptions) -> Result<Bytes, StoreError> {
        let way = self.way();
        let path = &way.path(name);
        let mut sent = Sent::now(&self.link);
        let bytes = match way.backend(name).store.get_opts(path, options).await {
            Ok(found) => {
                let promised = found.range.end - found.range.start;
                self.link.lock().answered(sent.at.elapsed());
                let bytes = super::body::collect(found).await;
                sent.bytes = bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
                // A body cut short by the connection is not always an error of the client's.
                match bytes {
                    Ok(bytes) if (bytes.len() as u64) < promised => {
                        return Err(StoreError::Retry {
                            operation: "get",
                            key: path.to_string(),
                            detail: format!(
                                "the body ended after {} of {promised} bytes",
                                bytes.len()
                            ),
                        });
                    }
                    other => other,
                }
            }
            Err(error) => Err(error),
        };
        match bytes.map_err(|error| classify("get", path.as_ref(), error)) {
            Ok(bytes) => Ok(bytes),
            Err(Fault::OutOfRange) => Ok(Bytes::new()),
            Err(Fault::Error(error)) => Err(error),
            Err(Fault::NoConditions | Fault::NoChecksum) => {
                Err(StoreError::Invalid("get is not implemented".to_owned()))
            }
        }
    }

    /// Deletes an object; one that does not exist is deleted already.
    pub async fn delete(&self, name: &str) -> Result<(), StoreError> {
        let path = self.path(name);
        let _turn = self.upload_turn("delete", path.as_ref(), 0).await?;
        let deleted = self
            .attempts("delete", path.as_ref(), 0, || async {
                let way = self.way();
                way.changes("delete", &path)?;
                match way.backend(name).store.delete(&way.path(name)).await {
                    Ok(()) => way.changes("delete", &path),
                    Err(error) => Err(as_error("delete", path.as_ref(), error)),
                }
            })
            .await;
        match deleted {
            Err(StoreError::NotFound { .. }) => Ok(()),
            other => {
                self.metrics.deletes.inc_by(u64::from(other.is_ok()));
                other
            }
        }
    }

    /// Names and lengths of all objects below the volume's prefix that lie below `directory` (`""`: all). For `destroy` and
    /// fsck; never the truth about what is alive.
    pub async fn list(&self, directory: &str) -> Result<Vec<(String, u64)>, StoreError> {
        let mut lists = 1;
        loop {
            match self.list_once(directory).await {
                Err(StoreError::Retry { .. }) if lists < LISTS_MAX => lists += 1,
                Err(StoreError::Retry {
                    operation,
                    key,
                    detail,
                }) => {
                    return Err(StoreError::Unavailable {
                        operation,
                        key,
                        waited: self.patience.attempt_timeout,
                        attempts: lists,
                        detail,
                    });
                }
                listed => return listed,
            }
        }
    }

    /// Whether a listing shows the object `name` directly below the prefix.
    pub(super) async fn lists_at_top(&self, name: &str) -> Result<bool, StoreError> {
        let way = self.way();
        let shard = way.shard(name);
        let prefix = shard.prefix.as_ref();
        let listed = self.attempts("list", prefix, 0, || async {
            let listed = shard.backend.store.list_with_delimiter(Some(&shard.prefix));
            listed
                .await
                .map_err(|error| as_error("list", prefix, error))
        });
        let (objects, path) = (listed.await?.objects, way.path(name));
        Ok(objects.iter().any(|object| object.location == path))
    }

    async fn list_once(&self, directory: &str) -> Result<Vec<(String, u64)>, StoreError> {
        let way = self.way();
        let shards = way.shards.iter();
        let listings: Vec<_> = shards.map(|it| self.list_shard(it, directory)).collect();
        let mut found = Vec::new();
        for (index, mut listed) in try_join_all(listings).await?.into_iter().enumerate() {
            // No read would find an object in another shard, so it must not count as present.
            listed.retain(|(name, _)| layout::shard_of(name, way.shards.len()) == index);
            found.append(&mut listed);
        }
        Ok(found)
    }

    /// Lists from the beginning, however many there are, as long as more come in time. `Retry`: it broke off.
    async fn list_shard(
        &self,
        shard: &Shard,
        directory: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let below = &match directory {
            "" => shard.prefix.clone(),
            directory => shard.path(directory),
        };
        let strip = shard.prefix.as_ref().len() + 1;
        let failed = |error| as_error("list", below.as_ref(), error);
        let (mut next, mut listing) = self
            .attempts("list", below.as_ref(), 0, || async {
                let mut listing = shard.backend.store.list(Some(below));
                let first = listing.try_next().await.map_err(failed)?;
                Ok((first, listing))
            })
            .await?;
        let mut found = Vec::new();
        while let Some(meta) = next {
            let name = meta.location.as_ref().get(strip..).unwrap_or("").to_owned();
            found.push((name, meta.size));
            let more = tokio::time::timeout(self.patience.attempt_timeout, listing.try_next());
            next = match more.await {
                Ok(more) => more.map_err(failed)?,
                Err(_) => {
                    return Err(StoreError::Retry {
                        operation: "list",
                        key: below.to_string(),
                        detail: format!("the listing stalled after {} objects", found.len()),
                    });
                }
            };
        }
        Ok(found)
    }

    /// Deletes every object below the volume's prefix, the marker last; returns how many there were. For `destroy`.
    pub async fn delete_all(&self) -> Result<u64, StoreError> {
        if !self.is_sharded() {
            let (objects, markers) = self.list_for_deletion().await?;
            return Ok(self.delete_each(objects).await? + self.delete_each(markers).await?);
        }
        // Every marker stays until all shards are empty, so an interruption frees none of them.
        let (mut deleted, mut last) = (0, Vec::new());
        for shard in self.shards() {
            let (objects, markers) = shard.list_for_deletion().await?;
            deleted += shard.delete_each(objects).await?;
            last.push((shard, markers));
        }
        while let Some((shard, markers)) = last.pop() {
            deleted += shard.delete_each(markers).await?;
        }
        Ok(deleted)
    }

    /// The names of the objects, and those of the markers.
    async fn list_for_deletion(&self) -> Result<(Vec<String>, Vec<String>), StoreError> {
        let names = self.list("").await?.into_iter().map(|(name, _)| name);
        Ok(names.partition(|name| !super::marker::is_about_the_bucket(name)))
    }

    async fn delete_each(&self, names: Vec<String>) -> Result<u64, StoreError> {
        let count = names.len() as u64;
        let deletions = futures::stream::iter(names)
            .map(|name| async move { self.delete(&name).await })
            .buffer_unordered(16);
        deletions.try_collect::<()>().await?;
        Ok(count)
    }

    async fn upload_turn(
        &self,
        operation: &'static str,
        key: &str,
        bytes: u64,
    ) -> Result<Turn<'_>, StoreError> {
        let permit = self.turn(operation, key, &self.uploads.turns).await?;
        Ok(self.uploads.begin(permit, bytes))
    }

    /// Waits as long as those before it get anywhere.
    pub(crate) async fn turn<'a>(
        &self,
        operation: &'static str,
        key: &str,
        turns: &'a Semaphore,
    ) -> Result<SemaphorePermit<'a>, StoreError> {
        let mut turn = std::pin::pin!(turns.acquire());
        let moved = || self.taken_bytes() + self.metrics.get_bytes.get();
        let mut before = moved();
        loop {
            match tokio::time::timeout(self.patience.deadline, &mut turn).await {
                Ok(permit) => return Ok(permit.expect("nobody closes this semaphore")),
                Err(_) if moved() > before => before = moved(),
                Err(_) => {
                    self.metrics.failures.inc();
                    return Err(StoreError::Unavailable {
                        operation,
                        key: key.to_owned(),
                        waited: self.patience.deadline,
                        attempts: 0,
                        detail: "earlier requests are still waiting for the object store"
                            .to_owned(),
                    });
                }
            }
        }
    }

    /// Bytes of objects that the store has taken, and of those that it is taking: they count no more if it fails. It is alive as long
    /// as this rises above what it ever was.
    pub fn taken_bytes(&self) -> u64 {
        self.metrics.put_bytes.get() + self.patience.under_way.bytes()
    }

    /// How long the limit of uploads may keep an object of so many bytes back, while nothing goes out.
    pub fn held_back(&self, bytes: u64) -> Duration {
        let limit = self.upload_limit.as_ref();
        limit.map_or(Duration::ZERO, |limit| limit.lasts(bytes))
    }

    /// See [`Patience::attempts`].
    async fn attempts<T, F, Fut>(
        &self,
        operation: &'static str,
        key: &str,
        bytes: u64,
        attempt: F,
    ) -> Result<T, StoreError>
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<T, StoreError>>,
    {
        self.patience
            .attempts(&self.metrics, operation, key, bytes, attempt)
            .await
    }
}
