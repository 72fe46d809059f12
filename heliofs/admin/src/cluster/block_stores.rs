//! Checks the bucket of a block store before it is created or changed.

use blockstore::object::create_bucket;
use blockstore::object::s3::S3Place;
use blockstore::{Bucket, StoreError};
use heliofs_proto::v1::StorageConfig;
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;

use crate::volume::lookup::{self, prefix};
use crate::volume::storage::{StorageKind, store_options};
use crate::volume::{deployment, same_bucket};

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
        let [current, new] = [before, &now].map(|storage| StorageConfig {
            uuid: uuid.clone(),
            ..storage.clone()
        });
        let (target, prefix) = (lookup::target(cluster, &volume.name), prefix(volume));
        let checked = match same_bucket::open_marked(&new, prefix).await {
            Ok(_) => same_bucket::expect(&target, prefix, &current, &new).await,
            Err(error @ StoreError::NotFound { .. }) => Err(error.into()),
            Err(error) => return Err(error.into()),
        };
        checked.map_err(|error| {
            Error::new(format!(
                "{} is not the bucket that the objects of `{}` are in: {}",
                now.bucket,
                volume.name,
                error.message()
            ))
            .hint("create another block store for it; `heliofs config --bucket` moves a volume, with --abandon-bucket if objects are lost")
        })?;
    }
    Ok(now)
}
