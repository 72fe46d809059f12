//! The object that says whose prefix this is: no two volumes share one, and nobody mounts the wrong bucket.

pub mod checksum;
mod shards;

use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::planted::Bug;
use object_store::PutPayload;
use serde::{Deserialize, Serialize};

use super::Bucket;
use crate::StoreError;

/// The marker's name below the volume's prefix.
pub const MARKER_NAME: &str = ".heliofs-volume";

/// Beside it, once the volume was promoted: the epoch that is written.
pub const EPOCH_NAME: &str = ".heliofs-epoch";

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

fn describe(position: Option<ShardPosition>) -> String {
    match position {
        Some(ShardPosition { index, count }) => format!("shard {index} of {count}"),
        None => "the only bucket".to_owned(),
    }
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
    fn marker(&self, uuid: &str, moved_to: Option<&str>) -> Bytes {
        checksum::encode(&Marker {
            format: 1,
            uuid: uuid.to_owned(),
            moved_to: moved_to.map(str::to_owned),
            shard: self.position,
        })
    }

    /// How messages name the marker. Its key is the same in all shards.
    fn marker_key(&self) -> String {
        match self.position {
            Some(position) => format!("{} in shard {}", self.key(MARKER_NAME), position.index),
            None => self.key(MARKER_NAME),
        }
    }

    /// The epoch that the bucket was told of; 0: of none.
    ///
    /// Errors: the store's; `Invalid` for an object that is not what it should be.
    pub async fn epoch(&self) -> Result<u32, StoreError> {
        let Some(found) = Box::pin(self.get_optional(EPOCH_NAME, MARKER_BYTES)).await? else {
            return Ok(0);
        };
        checksum::decode::<Written>(&found)
            .map(|written| written.epoch)
            .map_err(|error| {
                let key = self.key(EPOCH_NAME);
                StoreError::Invalid(format!("`{key}` does not contain a valid epoch: {error}"))
            })
    }

    /// Reads an object of about `length` bytes beside the marker, or `None` if it does not exist.
    ///
    /// S3 denies a missing object to credentials that may not list. A denial counts as "absent"
    /// only if the marker is readable and no listing shows the object.
    pub async fn get_optional(&self, name: &str, length: u64) -> Result<Option<Bytes>, StoreError> {
        let denied = match self.get_about(name, length).await {
            Err(StoreError::NotFound { .. }) => return Ok(None),
            Err(denied @ StoreError::Denied { .. }) => denied,
            found => return found.map(Some),
        };
        if self.get_about(MARKER_NAME, MARKER_BYTES).await.is_err() {
            return Err(denied);
        }
        match self.lists_at_top(name).await {
            Ok(true) => Err(denied),
            Ok(false) | Err(StoreError::Denied { .. }) => {
                self.warn_of_listing();
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Verifies that the prefix still belongs to the volume that this bucket was opened for. A
    /// bucket that was opened without a uuid has no owner to compare.
    ///
    /// Errors: as for [`Bucket::check_marker`].
    pub fn check_owner(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            match self.uuid() {
                "" => Ok(()),
                uuid => self.check_marker(uuid).await,
            }
        })
    }

    /// [`Bucket::check_owner`] of the shard that stores the epoch. The epoch must keep protecting
    /// the other shards while one of them is unreachable.
    async fn check_epoch_owner(&self) -> Result<(), StoreError> {
        match self.is_sharded() {
            true => self.shards().swap_remove(0).check_owner().await,
            false => self.check_owner().await,
        }
    }

    /// [`Bucket::owner`] of one shard.
    async fn own_owner(&self) -> Result<Option<String>, StoreError> {
        match self.get_about(MARKER_NAME, MARKER_BYTES).await {
            Ok(found) => match checksum::decode::<Marker>(&found) {
                Ok(marker) => Ok(Some(marker.uuid)),
                Err(error) => Err(StoreError::Invalid(format!(
                    "the marker `{}` is damaged: {error}",
                    self.marker_key()
                ))),
            },
            Err(StoreError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Tells whoever still believes in an earlier epoch that what it holds for dead may live in this one: see
    /// [`Bucket::check_epoch`]. A later one that is there stays.
    pub async fn raise_epoch(&self, epoch: u32) -> Result<(), StoreError> {
        self.check_epoch_owner().await?;
        match self.epoch().await? {
            earlier if earlier < epoch => self.write_epoch(epoch).await,
            _ => Ok(()),
        }
    }

    /// Two that work in different epochs may write at the same moment, and the earlier one last: the other finds that when it
    /// checks next, which is before it deletes anything.
    async fn write_epoch(&self, epoch: u32) -> Result<(), StoreError> {
        let written = Written { format: 1, epoch };
        self.put(EPOCH_NAME, checksum::encode(&written)).await
    }

    /// What a volume in `epoch` asks when it begins to work here, and before it deletes anything. Who works in a later epoch than the
    /// bucket was told of tells it: those of an earlier one learn of it here alone.
    ///
    /// Errors: `Invalid` when a later epoch is written in another region, which may refer to what is dead here; those of
    /// [`Bucket::check_owner`].
    pub async fn check_epoch(&self, epoch: u32) -> Result<(), StoreError> {
        self.check_epoch_owner().await?;
        match self.epoch().await? {
            later if later > epoch && !Bug::IgnoredEpoch.is_planted() => {
                Err(StoreError::Invalid(format!(
                    "the volume is written in epoch {later} in another region, but this region is \
                     in epoch {epoch}: nothing is deleted from {}",
                    self.key("")
                )))
            }
            earlier if earlier < epoch => self.write_epoch(epoch).await,
            _ => Ok(()),
        }?;
        // The caller may go on to delete from any shard.
        match self.is_sharded() {
            true => self.check_owner().await,
            false => Ok(()),
        }
    }

    /// The number of buckets of the volume that this one belongs to, according to its marker.
    ///
    /// Errors: the store's.
    pub async fn marked_shards(&self) -> Result<Option<u32>, StoreError> {
        let found = self.get_optional(MARKER_NAME, MARKER_BYTES).await?;
        let marker = found.and_then(|found| checksum::decode::<Marker>(&found).ok());
        Ok(marker.and_then(|marker| marker.shard?.count.try_into().ok()))
    }

    /// Where the volume's objects are, if that is not here any more.
    pub async fn moved_to(&self) -> Result<Option<String>, StoreError> {
        let found = self.get_about(MARKER_NAME, MARKER_BYTES).await?;
        Ok(checksum::decode::<Marker>(&found)
            .ok()
            .and_then(|marker| marker.moved_to))
    }

    /// [`Bucket::is_same_as`] of one shard.
    async fn is_same_bucket(&self, other: &Self, uuid: &str) -> Result<bool, StoreError> {
        let name = format!("{MARKER_NAME}-{uuid}");
        self.put(&name, self.marker(uuid, None)).await?;
        let seen = other.get_optional(&name, MARKER_BYTES).await;
        self.delete(&name).await?;
        Ok(seen?.is_some())
    }

    /// [`Bucket::claim_marker`] of one shard.
    async fn claim_own_marker(&self, uuid: &str) -> Result<(), StoreError> {
        // Not every server refuses to overwrite: some ignore the condition of a put, some know none. Two who claim at the same
        // moment there may still both succeed.
        match self.check_own_marker(uuid).await {
            Err(StoreError::NotFound { .. }) => {}
            // So a missing object is answered to a key that may not list.
            Err(StoreError::Denied { .. }) => self.check_reads(uuid).await?,
            Err(StoreError::Invalid(why)) => {
                return match self.moved_to().await? {
                    Some(_) => self.put(MARKER_NAME, self.marker(uuid, None)).await,
                    // It could not be read: it may be another volume's.
                    None => Err(StoreError::Invalid(why)),
                };
            }
            known => return known,
        }
        let bytes = self.marker(uuid, None);
        let checksum = crc32fast::hash(&bytes);
        match self
            .put_new(MARKER_NAME, PutPayload::from_bytes(bytes), checksum)
            .await
        {
            // Read back, to see who won.
            Ok(()) | Err(StoreError::AlreadyExists { .. }) => self.check_own_marker(uuid).await,
            Err(error) => Err(error),
        }
    }

    /// Whether what is there can be read: else a marker might be, too.
    async fn check_reads(&self, uuid: &str) -> Result<(), StoreError> {
        let name = format!("{MARKER_NAME}-{uuid}");
        self.put(&name, self.marker(uuid, None)).await?;
        let read = self.get_about(&name, MARKER_BYTES).await;
        self.delete(&name).await?;
        read.map(drop)
    }

    /// [`Bucket::check_marker`] of one shard.
    async fn check_own_marker(&self, uuid: &str) -> Result<(), StoreError> {
        let key = self.marker_key();
        let found = match self.get_about(MARKER_NAME, MARKER_BYTES).await {
            Err(StoreError::NotFound { .. }) => return Err(StoreError::NotFound { key }),
            found => found?,
        };
        match checksum::decode::<Marker>(&found) {
            Ok(Marker {
                uuid: theirs,
                moved_to: Some(to),
                ..
            }) if theirs == uuid => Err(StoreError::Invalid(format!(
                "the volume has moved out of this bucket: its objects are in {to}"
            ))),
            Ok(marker) if marker.uuid == uuid && marker.shard == self.position => Ok(()),
            Ok(marker) if marker.uuid == uuid => Err(StoreError::Invalid(format!(
                "the bucket that should be {} is {} of the volume; each shard needs a bucket of \
                 its own, in the original order",
                describe(self.position),
                describe(marker.shard)
            ))),
            Ok(marker) => Err(StoreError::AlreadyExists {
                key,
                detail: format!(
                    "this prefix belongs to the volume with uuid {}, not {uuid}; \
                     choose another name or bucket, or destroy that volume first",
                    marker.uuid
                ),
            }),
            Err(error) => Err(StoreError::AlreadyExists {
                key,
                detail: format!(
                    "it is damaged or is not a heliofs marker ({error}), so nothing proves that \
                     the prefix belongs to the volume with uuid {uuid}"
                ),
            }),
        }
    }
}
