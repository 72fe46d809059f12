//! The object that says whose prefix this is: no two volumes share one, and nobody mounts the wrong bucket.

pub mod checksum;
mod claim;
mod shards;

use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::planted::Bug;
use serde::{Deserialize, Serialize};

use super::bucket::{Bucket, Names};
use super::requests::boxed;
use crate::StoreError;

/// The marker's name below the volume's prefix.
pub const MARKER_NAME: &str = ".heliofs-volume";

/// Beside it, once the volume was promoted: the epoch that is written.
pub const EPOCH_NAME: &str = ".heliofs-epoch";

/// Beside it while a move is still copying objects into the bucket. Earlier releases take any name
/// that begins like the volume's marker for a harmless leftover.
#[doc(hidden)]
pub const MOVE_NAME: &str = ".heliofs-volume-move";

/// Its approximate length.
#[doc(hidden)]
pub const MOVE_BYTES: u64 = 4096;

/// Whether an object of this name says something about the bucket, and holds no data.
pub fn is_about_the_bucket(name: &str) -> bool {
    name == MARKER_NAME || name == EPOCH_NAME
}

/// About their length.
const MARKER_BYTES: u64 = 256;

/// What the marker says, as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Marker {
    /// Version of this object.
    format: u32,
    /// `StorageConfig.uuid` of the volume.
    uuid: String,
    /// The volume has left: its bucket now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    moved_to: Option<String>,
    /// Absent if the volume has one bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shard: Option<ShardPosition>,
}

/// Which of a sharded volume's buckets one is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct ShardPosition {
    /// Counted from 0.
    pub(super) index: usize,
    pub(super) count: usize,
}

/// What the object [`EPOCH_NAME`] says, as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Written {
    /// Version of this object.
    format: u32,
    /// The newest epoch in which objects of this prefix are referred to.
    epoch: u32,
}

impl Bucket {
    /// The epoch that the bucket was told of; 0: of none.
    ///
    /// Errors: the store's; `Invalid` for an object that is not what it should be.
    pub async fn epoch(&self) -> Result<u32, StoreError> {
        boxed(async move {
            let Some(found) = self.get_optional(EPOCH_NAME, MARKER_BYTES).await? else {
                return Ok(0);
            };
            checksum::decode::<Written>(&found)
                .map(|written| written.epoch)
                .map_err(|error| {
                    let key = self.key(EPOCH_NAME);
                    StoreError::Invalid(format!("`{key}` does not contain a valid epoch: {error}"))
                })
        })
        .await
    }

    /// Reads an object of about `length` bytes beside the marker, or `None` if it does not exist.
    ///
    /// S3 denies a missing object to credentials that may not list. A denial counts as "absent"
    /// only if the marker is readable and no listing shows the object.
    pub async fn get_optional(&self, name: &str, length: u64) -> Result<Option<Bytes>, StoreError> {
        boxed(async move {
            let denied = match self.get_about(name, length).await {
                Err(StoreError::NotFound { .. }) => return Ok(None),
                Err(denied @ StoreError::Denied { .. }) => denied,
                found => return found.map(Some),
            };
            if self.get_about(MARKER_NAME, MARKER_BYTES).await.is_err() {
                return Err(denied);
            }
            match Names::of(self).has_at_top(name).await {
                Ok(true) => Err(denied),
                Ok(false) | Err(StoreError::Denied { .. }) => {
                    self.reach.warn_of_listing();
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        })
        .await
    }

    /// Verifies that the prefix still belongs to the volume that this bucket was opened for. A
    /// bucket that was opened without a uuid has no owner to compare.
    ///
    /// Errors: as for [`Bucket::check_marker`].
    pub fn check_owner(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        boxed(async move {
            match self.uuid() {
                "" => Ok(()),
                uuid => self.check_marker(uuid).await,
            }
        })
    }

    /// Tells whoever still believes in an earlier epoch that what it holds for dead may live in this one: see
    /// [`Bucket::check_epoch`]. A later one that is there stays.
    pub async fn raise_epoch(&self, epoch: u32) -> Result<(), StoreError> {
        boxed(async move {
            check_epoch_owner(self).await?;
            match self.epoch().await? {
                earlier if earlier < epoch => write_epoch(self, epoch).await,
                _ => Ok(()),
            }
        })
        .await
    }

    /// What a volume in `epoch` asks when it begins to work here, and before it deletes anything. Who works in a later epoch than the
    /// bucket was told of tells it: those of an earlier one learn of it here alone.
    ///
    /// Errors: `Invalid` when a later epoch is written in another region, which may refer to what is dead here; those of
    /// [`Bucket::check_owner`].
    pub async fn check_epoch(&self, epoch: u32) -> Result<(), StoreError> {
        boxed(async move {
            check_epoch_owner(self).await?;
            match self.epoch().await? {
                later if later > epoch && !Bug::IgnoredEpoch.is_planted() => {
                    Err(StoreError::Invalid(format!(
                        "the volume is written in epoch {later} in another region, but this region is \
                     in epoch {epoch}: nothing is deleted from {}",
                        self.key("")
                    )))
                }
                earlier if earlier < epoch => write_epoch(self, epoch).await,
                _ => Ok(()),
            }?;
            // The caller may go on to delete from any shard.
            match self.reach.is_sharded() {
                true => self.check_owner().await,
                false => Ok(()),
            }
        }).await
    }

    /// The number of buckets of the volume that this one belongs to, according to its marker.
    ///
    /// Errors: the store's.
    pub async fn marked_shards(&self) -> Result<Option<u32>, StoreError> {
        boxed(async move {
            let found = self.get_optional(MARKER_NAME, MARKER_BYTES).await?;
            let marker = found.and_then(|found| checksum::decode::<Marker>(&found).ok());
            Ok(marker.and_then(|marker| marker.shard?.count.try_into().ok()))
        })
        .await
    }

    /// Where the volume's objects are, if that is not here any more.
    pub async fn moved_to(&self) -> Result<Option<String>, StoreError> {
        boxed(async move {
            let found = self.get_about(MARKER_NAME, MARKER_BYTES).await?;
            Ok(checksum::decode::<Marker>(&found)
                .ok()
                .and_then(|marker| marker.moved_to))
        })
        .await
    }
}

/// [`Bucket::check_owner`] of the shard that stores the epoch. The epoch must keep protecting
/// the other shards while one of them is unreachable.
async fn check_epoch_owner(bucket: &Bucket) -> Result<(), StoreError> {
    match bucket.reach.is_sharded() {
        true => bucket.shards().swap_remove(0).check_owner().await,
        false => bucket.check_owner().await,
    }
}

/// Two that work in different epochs may write at the same moment, and the earlier one last: the other finds that when it
/// checks next, which is before it deletes anything.
async fn write_epoch(bucket: &Bucket, epoch: u32) -> Result<(), StoreError> {
    let written = Written { format: 1, epoch };
    bucket.put(EPOCH_NAME, checksum::encode(&written)).await
}
