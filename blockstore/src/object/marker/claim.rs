//! [`ShardMarker`]: reads, checks and claims the marker of one bucket.

use bytes::Bytes;
use object_store::PutPayload;

use super::{MARKER_BYTES, MARKER_NAME, Marker, ShardPosition, checksum};
use crate::{Bucket, StoreError};

/// The marker of one shard, or of a volume's only bucket.
#[derive(Clone, Copy)]
pub(super) struct ShardMarker<'a> {
    bucket: &'a Bucket,
    /// The position that the marker must record.
    position: Option<ShardPosition>,
}

impl<'a> ShardMarker<'a> {
    pub(super) fn of(bucket: &'a Bucket) -> Self {
        Self {
            bucket,
            position: bucket.position,
        }
    }

    pub(super) fn encode(self, uuid: &str, moved_to: Option<&str>) -> Bytes {
        checksum::encode(&Marker {
            format: 1,
            uuid: uuid.to_owned(),
            moved_to: moved_to.map(str::to_owned),
            shard: self.position,
        })
    }

    /// How messages name the marker. Its key is the same in all shards.
    fn key(self) -> String {
        match self.position {
            Some(position) => format!(
                "{} in shard {}",
                self.bucket.key(MARKER_NAME),
                position.index
            ),
            None => self.bucket.key(MARKER_NAME),
        }
    }

    /// [`Bucket::owner`] of one shard.
    pub(super) async fn owner(self) -> Result<Option<String>, StoreError> {
        match self.bucket.get_about(MARKER_NAME, MARKER_BYTES).await {
            Ok(found) => match checksum::decode::<Marker>(&found) {
                Ok(marker) => Ok(Some(marker.uuid)),
                Err(error) => Err(StoreError::Invalid(format!(
                    "the marker `{}` is damaged: {error}",
                    self.key()
                ))),
            },
            Err(StoreError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// [`Bucket::is_same_as`] of one shard.
    pub(super) async fn is_same_bucket(
        self,
        other: &Bucket,
        uuid: &str,
    ) -> Result<bool, StoreError> {
        let name = format!("{MARKER_NAME}-{uuid}");
        self.bucket.put(&name, self.encode(uuid, None)).await?;
        let seen = other.get_optional(&name, MARKER_BYTES).await;
        self.bucket.delete(&name).await?;
        Ok(seen?.is_some())
    }

    /// [`Bucket::claim_marker`] of one shard.
    pub(super) async fn claim(self, uuid: &str) -> Result<(), StoreError> {
        // Not every server refuses to overwrite: some ignore the condition of a put, some know none. Two who claim at the same
        // moment there may still both succeed.
        match self.check(uuid).await {
            Err(StoreError::NotFound { .. }) => {}
            // So a missing object is answered to a key that may not list.
            Err(StoreError::Denied { .. }) => self.check_reads(uuid).await?,
            Err(StoreError::Invalid(why)) => {
                return match self.bucket.moved_to().await? {
                    Some(_) => self.bucket.put(MARKER_NAME, self.encode(uuid, None)).await,
                    // It could not be read: it may be another volume's.
                    None => Err(StoreError::Invalid(why)),
                };
            }
            known => return known,
        }
        let bytes = self.encode(uuid, None);
        let checksum = crc32fast::hash(&bytes);
        match self
            .bucket
            .put_new(MARKER_NAME, PutPayload::from_bytes(bytes), checksum)
            .await
        {
            // Read back, to see who won.
            Ok(()) | Err(StoreError::AlreadyExists { .. }) => self.check(uuid).await,
            Err(error) => Err(error),
        }
    }

    /// Whether what is there can be read: else a marker might be, too.
    async fn check_reads(self, uuid: &str) -> Result<(), StoreError> {
        let name = format!("{MARKER_NAME}-{uuid}");
        self.bucket.put(&name, self.encode(uuid, None)).await?;
        let read = self.bucket.get_about(&name, MARKER_BYTES).await;
        self.bucket.delete(&name).await?;
        read.map(drop)
    }

    /// [`Bucket::check_marker`] of one shard.
    pub(super) async fn check(self, uuid: &str) -> Result<(), StoreError> {
        let key = self.key();
        let found = match self.bucket.get_about(MARKER_NAME, MARKER_BYTES).await {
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

fn describe(position: Option<ShardPosition>) -> String {
    match position {
        Some(ShardPosition { index, count }) => format!("shard {index} of {count}"),
        None => "the only bucket".to_owned(),
    }
}
