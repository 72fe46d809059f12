//! Checks the bucket of a block store before it is created or changed.

use blockstore::object::create_bucket;
use blockstore::object::s3::S3Place;
use blockstore::{Bucket, StoreError};
use heliofs_proto::v1::StorageConfig;
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;

use crate::volume::deployment;
use crate::volume::lookup::prefix;
use crate::volume::storage::{StorageKind, store_options};

/// Creates the bucket unless it exists, and checks that its server accepts the credentials. The
/// result has a virtual-hosted address if the server requires one.
///
/// # Errors
///
/// The configuration is invalid, or the server does not respond or rejects the credentials.
pub async fn open_new(mut storage: StorageConfig) -> Result<StorageConfig> {
    heliofs_proto::input::check_storage(&storage, None).map_err(Error::usage)?;
    let mut asked = ask(&storage).await;
    if let Err(error) = &asked
        && error.wants_host_style()
        && let Some(address) = S3Place::in_host_style(&storage.bucket)
    {
        storage.bucket = address;
        asked = ask(&storage).await;
    }
    asked?;
    Ok(storage)
}

/// Stores nothing: keys may be limited to the prefixes of volumes, and `format` tries them there.
async fn ask(storage: &StorageConfig) -> Result<(), StoreError> {
    create_bucket(storage, &store_options()).await?;
    if StorageKind::of(storage) == Some(StorageKind::File) {
        return Ok(());
    }
    let bucket = Bucket::open(storage, "heliofs-check", &store_options())?;
    match bucket.check_marker("").await {
        Err(StoreError::NotFound { .. }) => Ok(()),
        Err(error) if error.is_forbidden() => Ok(()),
        asked => asked,
    }
}

/// Checks that the volumes of the block store `code` still find their objects if its configuration
/// changes from `before` to `now`. Returns the configuration to store.
///
/// # Errors
///
/// The bucket cannot be reached as `now`, or it is a different bucket.
pub async fn open_again(
    cluster: &Cluster,
    code: &str,
    before: &StorageConfig,
    now: StorageConfig,
) -> Result<StorageConfig> {
    let mut volumes = deployment::volumes(cluster).await?;
    volumes.retain(|volume| volume.block_store == code);
    if volumes.is_empty() {
        return open_new(now).await;
    }
    for volume in &volumes {
        let uuid = volume.storage.clone().unwrap_or_default().uuid;
        let open = |storage| Bucket::open(storage, prefix(volume), &store_options());
        let (old, new) = (open(before)?, open(&now)?);
        let elsewhere = match new.check_marker(&uuid).await {
            Err(StoreError::NotFound { .. }) => true,
            found => {
                found?;
                // One that can't be read any more has nothing that the new one lacks and could be given.
                before.bucket != now.bucket
                    && old.check_marker(&uuid).await.is_ok()
                    && !new.is_same_as(&old, &uuid).await?
            }
        };
        if elsewhere {
            return Err(Error::new(format!(
                "{} is not the bucket that the objects of `{}` are in",
                now.bucket, volume.name
            ))
            .hint("create another block store for it; `heliofs config --bucket` moves a volume"));
        }
    }
    Ok(now)
}
