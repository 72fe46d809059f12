//! Gives a promoted volume bucket credentials that can write. A mirror may have read-only ones.

use blockstore::StoreError;
use heliofs_proto::v1::{BucketCredentials, UpdateVolumeRequest, Volume};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};

use super::{Options, Reached};
use crate::volume::storage::StorageKind;

const HINT: &str =
    "nothing was changed; pass credentials that can write with --access-key and --secret-key-file";

/// The mirror's volume with the buckets and credentials that the promotion uses. `theirs` is the
/// source's volume as its admin sees it, if the source responds.
pub(super) fn choose(options: &Options, here: &Volume, theirs: Option<&Volume>) -> Result<Volume> {
    if !options.replace_credentials
        && theirs.is_some_and(|theirs| has_unflagged_reader(here, theirs))
    {
        return Err(
            Error::new("the mirror has only read-only credentials").hint(
                "upgrade its nodes first, or pass --access-key and --secret-key-file; earlier \
             releases give those credentials to read-only tokens too",
            ),
        );
    }
    let mut chosen = here.clone();
    if let Some(theirs) = theirs.and_then(|theirs| theirs.storage.as_ref()) {
        for ours in chosen.storage.iter_mut().chain(&mut chosen.second) {
            if ours.write_withheld && ours.uuid == theirs.uuid {
                ours.access_key.clone_from(&theirs.access_key);
                ours.secret_key.clone_from(&theirs.secret_key);
                ours.write_withheld = theirs.write_withheld;
            }
        }
    }
    let own = chosen.storage.get_or_insert_default();
    if own.write_withheld || options.replace_credentials {
        let kind = StorageKind::known(&own.storage)?;
        let BucketCredentials {
            access_key,
            secret_key,
        } = options.credentials.get_for(kind)?;
        if access_key.is_empty() || own.write_withheld && access_key == own.access_key {
            let why = format!(
                "the mirror has only read-only credentials for {}",
                own.bucket
            );
            return Err(Error::new(why).hint(HINT));
        }
        (own.access_key, own.secret_key, own.write_withheld) = (access_key, secret_key, false);
    }
    Ok(chosen)
}

/// Nodes of earlier releases store the source's read-only credentials without `write_withheld`.
fn has_unflagged_reader(here: &Volume, theirs: &Volume) -> bool {
    let (Some(ours), Some(theirs)) = (&here.storage, &theirs.storage) else {
        return false;
    };
    let reader = theirs.read_only_credentials.as_ref();
    !ours.write_withheld
        && ours.uuid == theirs.uuid
        && reader.is_some_and(|it| it.access_key == ours.access_key)
}

/// Writes a probe into the volume's own bucket, which is the first of `buckets`. Only a denial
/// stops the promotion: this machine need not reach the bucket.
pub(super) async fn verify(here: &Volume, chosen: &Volume, buckets: &[Reached]) -> Result<()> {
    // Without stored credentials each mount uses its own, of which a probe here says nothing.
    let has_credentials = chosen
        .storage
        .as_ref()
        .is_some_and(|it| !it.access_key.is_empty());
    let Some(Reached { name, whole, .. }) = buckets.first().filter(|_| has_credentials) else {
        return Ok(());
    };
    let probed = match whole {
        Ok(bucket) => bucket.check_writes().await,
        Err(error) => Err(error.clone()),
    };
    match probed {
        Err(error @ StoreError::Denied { operation, .. })
            if operation == "put" || operation == "get" && chosen.storage != here.storage =>
        {
            Err(Error::new(format!(
                "the promoted volume could not write to {name}: {error}"
            ))
            .hint(HINT))
        }
        Err(error) => {
            tracing::warn!(bucket = name, %error, "cannot check that the bucket accepts writes");
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

/// Stores the chosen credentials in the mirror's cluster, if they differ from those of `here`.
pub(super) async fn store(target: &Target, here: &Volume, chosen: &Volume) -> Result<()> {
    let Some(chosen) = chosen
        .storage
        .as_ref()
        .filter(|_| chosen.storage != here.storage)
    else {
        return Ok(());
    };
    let current = target.cluster.get_volume(&target.volume).await?;
    let mut storage = current.storage.unwrap_or_default();
    if (&storage.access_key, &storage.secret_key) == (&chosen.access_key, &chosen.secret_key) {
        return Ok(());
    }
    storage.access_key.clone_from(&chosen.access_key);
    storage.secret_key.clone_from(&chosen.secret_key);
    let update = UpdateVolumeRequest {
        name: target.volume.clone(),
        storage: Some(storage),
        ..UpdateVolumeRequest::default()
    };
    target.cluster.update_volume(update).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::StorageConfig;

    use super::*;

    #[test]
    fn read_only_credentials_are_recognized_at_a_mirror_of_an_earlier_release() {
        let volume = |key: &str, write_withheld| Volume {
            storage: Some(StorageConfig {
                access_key: key.to_owned(),
                write_withheld,
                read_only_credentials: Some(BucketCredentials {
                    access_key: "reader".to_owned(),
                    secret_key: "secret".to_owned(),
                }),
                ..StorageConfig::default()
            }),
            ..Volume::default()
        };
        let source = volume("writer", false);
        assert!(has_unflagged_reader(&volume("reader", false), &source));
        assert!(!has_unflagged_reader(&volume("reader", true), &source));
        assert!(!has_unflagged_reader(&source, &source));
    }
}
