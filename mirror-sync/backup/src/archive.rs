//! [`Archive`]: the files of one backup in a bucket.

pub(crate) mod floor;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use blockstore::object::backend::layout;
use blockstore::{Bucket, StoreError, StoreOptions};
use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::Position;
use heliofs_proto::v1::StorageConfig;
use prost::Message;

use crate::codec::{decode_file, encode_file};
use crate::error::{Error, Result};
use crate::index::{DIRECTORY, Index, Name};
use crate::sets;

/// Requests in flight for one batch of files.
pub(crate) const PARALLEL: usize = 8;

/// The files of one backup. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Archive {
    bucket: Arc<Bucket>,
    /// The set of a mirror's backup that the files belong to, by when it began.
    set: Option<i64>,
}

impl Archive {
    /// Timeouts for the requests of a backup, without any cache.
    pub fn options() -> StoreOptions {
        StoreOptions {
            // After this, the writer reports a problem and starts over.
            deadline: Duration::from_secs(15),
            attempt_timeout: Duration::from_secs(5),
            memory_cache_bytes: 0,
            ..StoreOptions::default()
        }
    }

    /// The backup below the volume prefix `prefix`. Of a sharded volume, the first bucket has all
    /// of it. This sends no request.
    pub fn open(storage: &StorageConfig, prefix: &str) -> Result<Self> {
        // A directory that only the clients have is a common reason for a missing backup.
        if let Some(first) = layout::shards(storage)?.first()
            && layout::lacks_directory(first)
        {
            return Err(Error::Local(format!(
                "the bucket directory {} does not exist on this machine",
                first.bucket
            )));
        }
        let bucket = Bucket::open_shard(storage, 0, prefix, &Self::options())?;
        Ok(Self {
            bucket: Arc::new(bucket),
            set: None,
        })
    }

    /// One set of the mirror's backup in the same bucket, or the ordinary backup.
    #[doc(hidden)]
    #[must_use]
    pub fn of_set(&self, set: Option<i64>) -> Self {
        let bucket = Arc::clone(&self.bucket);
        Self { bucket, set }
    }

    /// See [`Archive::of_set`].
    #[doc(hidden)]
    pub fn set(&self) -> Option<i64> {
        self.set
    }

    /// Below a volume's prefix, only the names of data objects begin without a dot.
    fn key(&self, name: Name) -> String {
        match self.set {
            Some(set) => format!("{}{name}", sets::prefix(set)),
            None => format!("{DIRECTORY}/.{name}"),
        }
    }

    /// The bucket, for its markers.
    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// The error for a place without a backup.
    pub(crate) fn absent(&self) -> Error {
        Error::Absent(
            self.bucket
                .key(self.set.map_or(DIRECTORY, |_| sets::DIRECTORY)),
        )
    }

    /// Lists the files.
    pub async fn list(&self) -> Result<Index> {
        let Some(prefix) = self.set.map(sets::prefix) else {
            return Ok(floor::list(&self.bucket).await?);
        };
        let listed = self.bucket.list_prefix(&prefix, "").await?.into_iter();
        let file =
            |(key, bytes): (String, u64)| Some((Name::parse(key.strip_prefix(&prefix)?)?, bytes));
        Ok(Index(listed.filter_map(file).collect()))
    }

    /// Records that no file begins before `oldest`, and that none will.
    #[doc(hidden)]
    pub async fn record_floor(&self, oldest: Position) -> Result {
        // A set deletes a tenth as many files, and has no floor.
        if self.set.is_none() {
            floor::record(&self.bucket, oldest).await?;
        }
        Ok(())
    }

    /// Reads a file of about `bytes` and verifies its checksum. Returns `None` if it does not exist.
    pub(crate) async fn read<M: Message + Default>(
        &self,
        name: Name,
        bytes: u64,
    ) -> Result<Option<M>> {
        match self.bucket.get_about(&self.key(name), bytes).await {
            Ok(file) => decode_file(name, &file).map(Some),
            Err(StoreError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether the store says that the file does not exist.
    pub(crate) async fn lacks(&self, name: Name) -> bool {
        matches!(
            self.bucket.get_range(&self.key(name), 0..1).await,
            Err(StoreError::NotFound { .. })
        )
    }

    /// As [`Archive::read`], for a file that must exist.
    #[doc(hidden)]
    pub async fn require<M: Message + Default>(&self, name: Name, bytes: u64) -> Result<M> {
        self.read(name, bytes).await?.ok_or_else(|| missing(name))
    }

    /// Stores a file and returns its size. A name determines its entries or records, so replacing a
    /// file is harmless, and it repairs a damaged one.
    ///
    /// Errors: `Occupied` if the bucket keeps other bytes under the name.
    #[doc(hidden)]
    pub async fn write(&self, name: Name, body: &impl Message) -> Result<u64> {
        let (key, file) = (self.key(name), encode_file(name, body));
        let bytes = file.len() as u64;
        let denied = match self.bucket.put(&key, file.clone()).await {
            Ok(()) => return Ok(bytes),
            Err(denied @ StoreError::Denied { .. }) => denied,
            Err(error) => return Err(error.into()),
        };
        // An immutable bucket rejects the repetition of a put whose response was lost.
        match self.bucket.get_about(&key, bytes).await {
            Ok(found) if found == file => Ok(bytes),
            Ok(_) => Err(Error::Occupied(denied)),
            Err(_) => Err(denied.into()),
        }
    }

    /// Deletes all files of `index`, and the floor, which must not outlive them.
    pub(crate) async fn clear(&self, index: &Index) -> Result {
        if index.0.is_empty() {
            return Ok(());
        }
        if self.set.is_none() {
            self.bucket.delete(floor::NAME).await?;
        }
        self.delete(&index.names().collect::<Vec<_>>()).await
    }

    /// Deletes files. Catalogs and manifests go first, so that an interruption never leaves one
    /// that refers to a deleted file.
    #[doc(hidden)]
    pub async fn delete(&self, names: &[Name]) -> Result {
        let is_root = |name: &Name| matches!(name, Name::Catalog(..) | Name::Checkpoint(_));
        let (roots, rest): (Vec<_>, Vec<_>) = names.iter().copied().partition(is_root);
        for name in roots {
            self.bucket.delete(&self.key(name)).await?;
        }
        let deletions = futures::stream::iter(rest)
            .map(|name| async move { self.bucket.delete(&self.key(name)).await })
            .buffer_unordered(PARALLEL)
            .boxed();
        Ok(deletions.try_collect().await?)
    }
}

pub(crate) fn missing(name: Name) -> Error {
    Error::damage(format!("the file {name} is missing"))
}
