//! Gives a volume separate bucket credentials for read-only tokens and mirrors.

use blockstore::Bucket;
use heliofs_proto::v1::{BucketCredentials, StorageConfig, UpdateVolumeRequest, Volume};
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;

use crate::volume::Lazy;
use crate::volume::lookup::prefix;
use crate::volume::storage::{StorageKind, store_options};

/// A change to the credentials that read-only tokens and mirrors receive.
#[derive(Clone, Debug)]
pub enum ReadOnlyCredentials {
    /// Removes them. Read-only tokens and mirrors then receive the credentials that can write.
    Remove,
    /// Sets credentials that can only read and list the bucket.
    Set {
        /// It must differ from the access key that writes.
        access_key: String,
        /// The matching secret key.
        secret_key: Lazy<String>,
    },
}

impl ReadOnlyCredentials {
    /// The credentials to store for `storage`. Empty ones remove those that are stored.
    pub(crate) fn resolve(&self, storage: &StorageConfig) -> Result<BucketCredentials> {
        let Self::Set {
            access_key,
            secret_key,
        } = self
        else {
            return Ok(BucketCredentials::default());
        };
        if StorageKind::of(storage) == Some(StorageKind::File) {
            return Err(Error::usage(
                "read-only credentials need a volume with --storage s3, azure or gcs",
            )
            .hint("a local bucket is protected by its file permissions"));
        }
        if *access_key == storage.access_key && !storage.write_withheld {
            return Err(Error::usage(
                "the read-only access key must differ from the one that writes",
            ));
        }
        let secret_key = secret_key.get()?;
        if access_key.is_empty() || secret_key.is_empty() {
            return Err(Error::usage(
                "read-only credentials need an access key and a secret key",
            ));
        }
        Ok(BucketCredentials {
            access_key: access_key.clone(),
            secret_key,
        })
    }
}

fn has_reader(storage: &StorageConfig) -> bool {
    let reader = storage.read_only_credentials.as_ref();
    reader.is_some_and(|reader| !reader.access_key.is_empty())
}

/// Checks that the read-only credentials of `storage`, if it has any, can read the volume.
pub(crate) async fn check(volume: &Volume, storage: &StorageConfig) -> Result<()> {
    if !has_reader(storage) {
        return Ok(());
    }
    let mut storage = storage.clone();
    storage.restrict_to_reading();
    let bucket = Bucket::open(&storage, prefix(volume), &store_options())?;
    bucket.check_marker(&storage.uuid).await.map_err(|error| {
        Error::new(format!("the read-only credentials cannot read the bucket: {error}"))
            .hint("pass working ones with --read-only-access-key, or remove them with `--read-only-access-key none`")
    })
}

/// Updates a volume, and fails if nodes of an earlier release ignored its read-only credentials.
pub(crate) async fn update(cluster: &Cluster, update: UpdateVolumeRequest) -> Result<Volume> {
    let wanted = update.storage.as_ref().is_some_and(has_reader);
    let volume = cluster.update_volume(update).await?;
    if wanted && !volume.storage.as_ref().is_some_and(has_reader) {
        return Err(Error::new(
            "the cluster's release does not support read-only credentials, so they were not stored",
        )
        .hint("upgrade all metadata nodes first"));
    }
    Ok(volume)
}

/// Gives a new volume its read-only credentials, which can only be checked once its marker exists.
pub(crate) async fn add(
    cluster: &Cluster,
    volume: &Volume,
    reader: BucketCredentials,
) -> Result<Volume> {
    let storage = StorageConfig {
        read_only_credentials: Some(reader),
        ..volume.storage.clone().unwrap_or_default()
    };
    let added = async {
        check(volume, &storage).await?;
        let request = UpdateVolumeRequest {
            name: volume.name.clone(),
            storage: Some(storage),
            ..UpdateVolumeRequest::default()
        };
        update(cluster, request).await
    };
    added.await.map_err(|failure| {
        failure.hint("the volume exists without read-only credentials: add them with `heliofs config --read-only-access-key`")
    })
}
