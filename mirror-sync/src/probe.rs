//! Reads a bucket's markers from a metadata node, which otherwise needs no access to buckets.

use std::time::Duration;

use blockstore::object::backend::layout::{self, Layout};
use blockstore::{Bucket, StoreError, StoreOptions};
use heliofs_proto::v1::StorageConfig;

const DEADLINE: Duration = Duration::from_secs(5);

/// Opens the bucket and checks that the prefix is the volume's. `None`: this node has no means to
/// read it, because the directory is on other machines or the mounts bring their own credentials.
pub(crate) async fn open(
    storage: &StorageConfig,
    prefix: &str,
) -> Option<Result<Bucket, StoreError>> {
    let is_accessible = match Layout::of(&storage.storage).service {
        layout::FILE => !layout::lacks_directory(storage),
        _ => !storage.access_key.is_empty(),
    };
    if !is_accessible {
        return None;
    }
    let options = StoreOptions {
        deadline: DEADLINE,
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    let opened = async {
        let bucket = Bucket::open(storage, prefix, &options)?;
        bucket.check_marker(&storage.uuid).await?;
        Ok(bucket)
    };
    Some(opened.await)
}

/// Whether this node finds `old` unusable and `new` usable. A node without a route to either
/// bucket learns nothing from a failure.
pub(crate) async fn only_new_works(old: &StorageConfig, new: &StorageConfig, prefix: &str) -> bool {
    matches!(open(old, prefix).await, Some(Err(_)))
        && matches!(open(new, prefix).await, Some(Ok(_)))
}
