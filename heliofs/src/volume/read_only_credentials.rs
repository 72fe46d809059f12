//! The flags that give a volume separate bucket credentials for read-only tokens and mirrors.

use std::path::PathBuf;

use blockstore::Bucket;
use clap::Args;
use heliofs_proto::v1::{BucketCredentials, StorageConfig, UpdateVolumeRequest, Volume};
use meta_client::Cluster;

use crate::show::failure::{Failure, Outcome};
use crate::target::lookup::prefix;
use crate::target::passphrase::read_private;
use crate::target::storage::{Keys, Storage, store_options};

const SECRET_VARIABLE: &str = "HELIOFS_READ_ONLY_SECRET_KEY";

/// Bucket credentials that can only read.
#[derive(Args)]
pub(crate) struct ReadOnlyKeys {
    /// An access key that can only read and list the bucket. Read-only tokens and mirrors get it
    /// instead of the one that writes. `none` removes it.
    #[arg(long, value_name = "KEY")]
    read_only_access_key: Option<String>,
    /// File with the secret key for --read-only-access-key [default: the value of
    /// HELIOFS_READ_ONLY_SECRET_KEY].
    #[arg(long, value_name = "FILE", requires = "read_only_access_key")]
    read_only_secret_key_file: Option<PathBuf>,
}

impl ReadOnlyKeys {
    /// The credentials given for `storage`, if any. Empty ones stand for `none`.
    pub(crate) fn find(&self, storage: &StorageConfig) -> Outcome<Option<BucketCredentials>> {
        let access_key = match self.read_only_access_key.as_deref().map(str::trim) {
            None => return Ok(None),
            Some("none") => return Ok(Some(BucketCredentials::default())),
            Some(key) => key,
        };
        if storage.storage != Storage::S3.name() {
            return Err(
                Failure::usage("read-only credentials need a volume with --storage s3")
                    .hint("a local bucket is protected by its file permissions"),
            );
        }
        if access_key == storage.access_key && !storage.write_withheld {
            return Err(Failure::usage(
                "the read-only access key must differ from the one that writes",
            ));
        }
        let secret = match &self.read_only_secret_key_file {
            Some(file) => read_private(file, "read-only secret key")?,
            None => std::env::var(SECRET_VARIABLE).unwrap_or_default().into(),
        };
        if access_key.is_empty() || secret.trim().is_empty() {
            return Err(Failure::usage(
                "read-only credentials need an access key and a secret key",
            )
            .hint(format!(
                "pass the secret with --read-only-secret-key-file or in {SECRET_VARIABLE}"
            )));
        }
        let (access_key, secret_key) = Keys::of(access_key, secret.trim()).find()?;
        Ok(Some(BucketCredentials {
            access_key,
            secret_key,
        }))
    }
}

fn has_reader(storage: &StorageConfig) -> bool {
    let reader = storage.read_only_credentials.as_ref();
    reader.is_some_and(|reader| !reader.access_key.is_empty())
}

/// Checks that the read-only credentials of `storage`, if it has any, can read the volume.
pub(crate) async fn check(volume: &Volume, storage: &StorageConfig) -> Outcome {
    if !has_reader(storage) {
        return Ok(());
    }
    let mut storage = storage.clone();
    storage.restrict_to_reading();
    let bucket = Bucket::open(&storage, prefix(volume), &store_options())?;
    bucket.check_marker(&storage.uuid).await.map_err(|error| {
        Failure::new(format!("the read-only credentials cannot read the bucket: {error}"))
            .hint("pass working ones with --read-only-access-key, or remove them with `--read-only-access-key none`")
    })
}

/// Updates a volume, and fails if nodes of an earlier release ignored its read-only credentials.
pub(crate) async fn update(cluster: &Cluster, update: UpdateVolumeRequest) -> Outcome<Volume> {
    let wanted = update.storage.as_ref().is_some_and(has_reader);
    let volume = cluster.update_volume(update).await?;
    if wanted && !volume.storage.as_ref().is_some_and(has_reader) {
        return Err(Failure::new(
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
) -> Outcome<Volume> {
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
