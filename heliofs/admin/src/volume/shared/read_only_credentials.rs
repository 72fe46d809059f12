//! Gives a volume separate bucket credentials for read-only tokens and mirrors.

use blockstore::Bucket;
use blockstore::object::backend::{is_sas_token, service_account};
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
        expect_not_writing(storage, &secret_key)?;
        Ok(BucketCredentials {
            access_key: access_key.clone(),
            secret_key,
        })
    }
}

/// Fails if a reader's secret key is known to allow writes to `storage`. On Azure and GCS the access
/// key is only a label, so a different one proves nothing.
pub(crate) fn expect_not_writing(storage: &StorageConfig, secret: &str) -> Result<()> {
    let writer = (!storage.write_withheld).then_some(storage.secret_key.as_str());
    let why = match StorageKind::of(storage) {
        Some(StorageKind::Azure | StorageKind::Gcs) if writer == Some(secret) => {
            "the read-only secret key must differ from the one that writes"
        }
        Some(StorageKind::Azure) if !is_sas_token(secret) || permits_writes(secret) => {
            "the read-only secret key must be a SAS token that only reads and lists (sp=rl)"
        }
        Some(StorageKind::Gcs)
            if writer
                .and_then(service_account)
                .is_some_and(|account| Some(account) == service_account(secret)) =>
        {
            "the read-only key must belong to another service account than the one that writes"
        }
        _ => return Ok(()),
    };
    Err(Error::usage(why))
}

/// Whether a SAS token lists a permission to add, create, write or delete. A token that refers to a
/// stored access policy may list none.
fn permits_writes(token: &str) -> bool {
    let mut parameters = token.split(['?', '&']);
    let permissions = parameters.find_map(|it| it.strip_prefix("sp="));
    permissions.is_some_and(|it| it.contains(['a', 'c', 'w', 'd', 'x', 'y']))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_that_writes_is_not_given_to_readers_under_another_label() {
        let key = |account: &str, id: u32| {
            format!(r#"{{"client_email":"{account}","private_key":"{id}"}}"#)
        };
        let (writer, same, other) = (key("writer", 1), key("writer", 2), key("reader", 3));
        for (storage, writes, reads, is_accepted) in [
            ("azure", "a2V5", "a2V5", false),
            ("azure+shards=2", "a2V5", "b3RoZXI=", false),
            ("azure", "", "a2V5", false),
            ("azure", "si=policy&sig=1", "si=policy&sig=1", false),
            ("azure", "a2V5", "?sp=rwl&sig=1", false),
            ("azure", "a2V5", "sp=rl&spr=https&sig=wd", true),
            ("gcs", writer.as_str(), same.as_str(), false),
            ("gcs", writer.as_str(), other.as_str(), true),
        ] {
            let storage = StorageConfig {
                storage: storage.to_owned(),
                secret_key: writes.to_owned(),
                ..StorageConfig::default()
            };
            let outcome = expect_not_writing(&storage, reads);
            assert_eq!(outcome.is_ok(), is_accepted, "{reads}: {outcome:?}");
        }
    }
}
