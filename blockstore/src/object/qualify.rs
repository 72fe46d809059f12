//! The probe that a bucket must pass before a command adopts it.

use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::StorageConfig;

use super::marker::MARKER_NAME;
use super::requests::boxed;
use crate::{Bucket, StoreError};

/// The size of a segment if the volume does not set one.
const SEGMENT_BYTES: usize = 4 << 20;

/// Only segments get the storage class, so its probe needs a segment's name. No volume reaches this id.
pub(super) const PROBE: SegmentId = SegmentId(u64::MAX);

impl Bucket {
    /// Checks in every shard that a whole segment can be stored with the settings of `storage`, and
    /// that a range of it can be read. Markers alone pass proxies that limit the size of a request,
    /// and servers that ignore ranges.
    ///
    /// Errors: the store's; `Invalid` if it returns other bytes.
    #[doc(hidden)]
    pub fn qualify<'a>(&'a self, storage: &StorageConfig) -> BoxFuture<'a, Result<(), StoreError>> {
        let name = if storage.storage_class.is_empty() {
            // Commands know this prefix, and ignore what an interrupted probe has left.
            format!("{MARKER_NAME}-probe-{:016x}", rand::random::<u64>())
        } else {
            PROBE.object_name()
        };
        let length = match storage.segment_bytes {
            0 => SEGMENT_BYTES,
            bytes => bytes as usize,
        };
        boxed(async move {
            let mut content = vec![0; length];
            rand::fill(&mut content[..]);
            let content = Bytes::from(content);
            // One after another: by mistake, two shards may be one bucket, and share the object.
            for shard in &self.shards() {
                probe(shard, &name, &content).await?;
            }
            Ok(())
        })
    }
}

async fn probe(bucket: &Bucket, name: &str, content: &Bytes) -> Result<(), StoreError> {
    bucket.put(name, content.clone()).await?;
    let range = content.len() / 2..content.len() / 2 + content.len().min(8192) / 2;
    let read = bucket.get_range(name, range.start as u64..range.end as u64);
    let read = read.await;
    let deleted = bucket.delete(name).await;
    if read? != content[range] {
        return Err(StoreError::Invalid(format!(
            "a ranged read of `{}` returns other bytes than were stored",
            bucket.key(name)
        )));
    }
    match deleted {
        // An immutable bucket can hold a volume or a backup.
        Err(error @ StoreError::Denied { .. }) => {
            tracing::warn!(%error, "a test object stays in the bucket");
            Ok(())
        }
        deleted => deleted,
    }
}
