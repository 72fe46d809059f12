//! [`Bucket`]: the objects below one volume's prefix, every operation bounded in time and number.

mod downloads;
mod durable;
mod names;
mod reach;
mod uploads;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use heliofs_proto::v1::StorageConfig;
use object_store::path::Path;
use object_store::{GetRange, ObjectStore, PutPayload};
use tokio::sync::{Semaphore, SemaphorePermit};

use self::downloads::Downloads;
pub(super) use self::names::Names;
pub use self::reach::Reach;
use self::reach::{Shard, clients};
use self::uploads::Uploads;
use super::backend::layout;
use super::marker::{MARKER_NAME, ShardPosition, is_about_the_bucket};
use super::requests::{Client, Cursor, Requests, Target, boxed};
use crate::metrics::Metrics;
use crate::{StoreError, StoreOptions};

/// The objects below `<prefix>/<volume name>/` of a bucket.
///
/// Every operation is tried again, with backoff and jitter, until `StoreOptions::deadline` (plus one second per MiB that it
/// moves) has passed, and waits at most as long for its turn before that.
pub struct Bucket {
    pub(super) reach: Reach,
    uuid: String,
    /// Set if this is one of [`Bucket::shards`] of a sharded volume.
    pub(super) position: Option<ShardPosition>,
    requests: Arc<Requests>,
    uploads: Uploads,
    downloads: Downloads,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = &self.reach.way().shards[0];
        write!(f, "Bucket({:?} {})", first.client, first.prefix)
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
        let reach = Reach::new(clients(config, options)?, volume_name, options)?;
        let metrics = Arc::new(Metrics::new(volume_name, options.registry.as_ref()));
        Ok(Self::new(reach, &config.uuid, metrics))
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
        Self::open_as("second bucket", config, volume_name, options)
    }

    /// As [`Bucket::open`], with `role` after the volume's name in the label of its metrics.
    #[doc(hidden)]
    pub fn open_as(
        role: &str,
        config: &StorageConfig,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let reach = Reach::new(clients(config, options)?, volume_name, options)?;
        let counted_as = format!("{volume_name} ({role})");
        let metrics = Arc::new(Metrics::new(&counted_as, options.registry.as_ref()));
        Ok(Self::new(reach, &config.uuid, metrics))
    }

    /// As [`Bucket::open`], over any object store; for tests and for decorators.
    pub fn over_store(
        store: Arc<dyn ObjectStore>,
        volume_name: &str,
        options: &StoreOptions,
    ) -> Result<Self, StoreError> {
        let reach = Reach::new(vec![Client::over(store)], volume_name, options)?;
        let metrics = Arc::new(Metrics::new(volume_name, options.registry.as_ref()));
        Ok(Self::new(reach, "", metrics))
    }

    fn new(reach: Reach, uuid: &str, metrics: Arc<Metrics>) -> Self {
        let requests = Arc::new(Requests::new(&reach.options, metrics));
        Self {
            uuid: uuid.to_owned(),
            position: None,
            uploads: Uploads::new(&requests, &reach.options),
            downloads: Downloads::new(&requests, &reach.options),
            requests,
            reach,
        }
    }

    /// The bucket with a short deadline, and without the limits and metrics of its other users.
    pub(super) fn for_probes(mut reach: Reach, uuid: &str) -> Self {
        reach.options = StoreOptions {
            deadline: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(5),
            ..StoreOptions::default()
        };
        Self::new(reach, uuid, Arc::new(Metrics::new("", None)))
    }

    /// What the store has said about the expiry of an object that was read, in its own words.
    #[doc(hidden)]
    pub fn announced_expiration(&self) -> Option<String> {
        let way = self.reach.way();
        way.shards
            .iter()
            .find_map(|it| it.client.expiration.get().cloned())
    }

    /// Each of the volume's buckets by itself, as it is reached now. They show every object below
    /// their prefix, including those that belong to another shard.
    pub fn shards(&self) -> Vec<Self> {
        let way = self.reach.way();
        let count = way.shards.len();
        let alone = |(index, shard): (usize, &Shard)| {
            let clients = vec![Arc::clone(&shard.client)];
            let reach = Reach::new(clients, self.volume_name(), &self.reach.options);
            let reach = reach.expect("the volume's name was accepted before");
            let position = (count > 1).then_some(ShardPosition { index, count });
            Self {
                position: position.or(self.position),
                ..Self::new(reach, &self.uuid, Arc::clone(self.metrics()))
            }
        };
        way.shards.iter().enumerate().map(alone).collect()
    }

    /// For whoever learns that the bucket's address or keys change.
    pub fn reach(&self) -> Reach {
        self.reach.clone()
    }

    /// The name of the volume whose prefix it is.
    pub fn volume_name(&self) -> &str {
        &self.reach.volume_name
    }

    /// `StorageConfig.uuid`; empty if it was opened without.
    pub fn uuid(&self) -> &str {
        &self.uuid
    }

    /// What has been counted.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.requests.metrics
    }

    /// The whole key of object `name`.
    pub fn key(&self, name: &str) -> String {
        self.reach.named(name).key()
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
        let (object, downloads) = (self.reach.named(name), &self.downloads);
        boxed(self.uploads.put_new(object, payload, checksum, downloads)).await
    }

    /// Stores an object, replacing what lies there. Durable once it returns `Ok`.
    pub async fn put(&self, name: &str, bytes: Bytes) -> Result<(), StoreError> {
        boxed(self.uploads.put(self.reach.named(name), bytes)).await
    }

    /// Bytes `range` of an object; fewer when it ends before, none when it ends before the range begins.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn get_range(&self, name: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        let length = range.end - range.start;
        let range = Some(GetRange::Bounded(range));
        boxed(self.downloads.get(self.reach.named(name), range, length)).await
    }

    /// The last `length` bytes of an object; all of it when it is shorter.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn get_tail(&self, name: &str, length: u64) -> Result<Bytes, StoreError> {
        let range = Some(GetRange::Suffix(length));
        boxed(self.downloads.get(self.reach.named(name), range, length)).await
    }

    /// A whole object.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn get(&self, name: &str) -> Result<Bytes, StoreError> {
        self.get_about(name, 64 << 20).await
    }

    /// A whole object of about `length` bytes, which say how long it may take.
    ///
    /// Errors: `NotFound`, `Denied`, `Unavailable`.
    pub async fn get_about(&self, name: &str, length: u64) -> Result<Bytes, StoreError> {
        boxed(self.downloads.get(self.reach.named(name), None, length)).await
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
        boxed(self.downloads.stream(self.reach.named(name), range, take)).await
    }

    /// Always `None`.
    #[deprecated(note = "read-ahead sizes its window by itself, so the link is no longer measured")]
    pub fn link_holds(&self) -> Option<u64> {
        None
    }

    /// Deletes an object; one that does not exist is deleted already.
    pub async fn delete(&self, name: &str) -> Result<(), StoreError> {
        boxed(self.uploads.delete(self.reach.named(name))).await
    }

    /// Names and lengths of all objects below the volume's prefix that lie below `directory` (`""`: all). For `destroy` and
    /// fsck; never the truth about what is alive.
    pub async fn list(&self, directory: &str) -> Result<Vec<(String, u64)>, StoreError> {
        boxed(async move {
            let prefix = Cursor::below(Path::from(directory).as_ref()).prefix;
            self.list_prefix(&prefix, "").await
        })
        .await
    }

    /// Names and lengths of the objects whose names begin with `prefix` and sort after the name
    /// `after` (`""`: all). Stores differ in where they sort a slash, so use `after` only among the
    /// objects of one directory.
    ///
    /// Errors: `Denied`, `Unavailable`, `Invalid`.
    pub async fn list_prefix(
        &self,
        prefix: &str,
        after: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        boxed(async move { Names::of(self).all(prefix, after).await }).await
    }

    /// Deletes every object below the volume's prefix, the marker last, except for those of nested volumes; returns how many there were. For `destroy`.
    pub async fn delete_all(&self) -> Result<u64, StoreError> {
        boxed(async move {
            if self.reach.is_sharded() {
                empty(&self.shards()).await
            } else {
                empty(std::slice::from_ref(self)).await
            }
        })
        .await
    }

    /// Waits as long as those before it get anywhere.
    pub(crate) async fn turn<'a>(
        &self,
        operation: &'static str,
        key: &str,
        turns: &'a Semaphore,
    ) -> Result<SemaphorePermit<'a>, StoreError> {
        self.requests.turn(operation, key, turns).await
    }

    /// Bytes of objects that the store has taken, and of those that it is taking: they count no more if it fails. It is alive as long
    /// as this rises above what it ever was.
    pub fn taken_bytes(&self) -> u64 {
        self.requests.taken_bytes()
    }

    /// How long the limit of uploads may keep an object of so many bytes back, while nothing goes out.
    pub fn held_back(&self, bytes: u64) -> Duration {
        self.uploads.held_back(bytes)
    }
}

/// Every marker stays until all shards are empty, so an interruption frees none of them.
async fn empty(shards: &[Bucket]) -> Result<u64, StoreError> {
    let (mut deleted, mut last) = (0, Vec::new());
    for shard in shards {
        let names = shard.list("").await?.into_iter().map(|(name, _)| name);
        let names = without_nested(names.collect()).into_iter();
        let (markers, objects): (Vec<_>, _) = names.partition(|name| is_about_the_bucket(name));
        deleted += delete_each(shard, objects).await?;
        last.push((shard, markers));
    }
    while let Some((shard, markers)) = last.pop() {
        deleted += delete_each(shard, markers).await?;
    }
    Ok(deleted)
}

/// Leaves out the objects of volumes whose bucket was given as a place below this one's prefix.
fn without_nested(mut names: Vec<String>) -> Vec<String> {
    let marked = names.iter().filter_map(|it| it.strip_suffix(MARKER_NAME));
    let nested: Vec<String> = marked
        .filter(|it| it.ends_with('/'))
        .map(str::to_owned)
        .collect();
    names.retain(|name| !nested.iter().any(|it| name.starts_with(it)));
    names
}

async fn delete_each(bucket: &Bucket, names: Vec<String>) -> Result<u64, StoreError> {
    let count = names.len() as u64;
    let deletions = futures::stream::iter(names)
        .map(|name| async move { bucket.delete(&name).await })
        .buffer_unordered(16);
    deletions.try_collect::<()>().await?;
    Ok(count)
}
