//! The server-side encryption with which a loaded or recovered volume continues.

use blockstore::Bucket;
use blockstore::object::backend::layout;
use heliofs_proto::v1::StorageConfig;
use heliofs_sdk::Result;

use crate::progress::Progress;
use crate::volume::storage::ServerSideEncryption;

/// The volume's own bucket, with the `wanted` encryption if there is one.
pub(crate) fn apply(
    wanted: Option<&ServerSideEncryption>,
    mut storage: StorageConfig,
) -> Result<StorageConfig> {
    if wanted.is_some() {
        ServerSideEncryption::set(wanted.cloned(), &mut storage, None)?;
        layout::mark_options(&mut storage);
    }
    Ok(storage)
}

/// Calls [`report`] unless an encryption is `wanted`, and probes the volume's own `bucket` if it or
/// its encryption is new to the cluster. The probe stores an object, so a drill must not call this.
pub(crate) async fn check(
    wanted: Option<&ServerSideEncryption>,
    recorded: &StorageConfig,
    now: &StorageConfig,
    bucket: &Bucket,
    in_place: bool,
    progress: &dyn Progress,
) -> Result<()> {
    if wanted.is_none() {
        report(recorded, now, "heliofs config", progress);
    }
    if wanted.is_some() && !now.sse.is_empty() || has_moved_with_key(recorded, now) {
        crate::volume::storage::qualify(bucket, now)
            .await
            .map_err(|error| error.hint(advice(in_place)))?;
    } else if !in_place {
        crate::volume::storage::qualify(bucket, now).await?;
    }
    Ok(())
}

/// `--in-place` cannot be combined with the flags that choose an encryption.
fn advice(in_place: bool) -> &'static str {
    if in_place {
        "the volume was not recovered; give credentials that can write with its KMS key, or \
         recover it into another cluster without --in-place, which lets you choose the key"
    } else {
        "the volume was not loaded; give credentials that can write, and an encryption that this \
         bucket accepts with --sse or --sse-kms-key"
    }
}

/// Warns if a bucket has lost its `recorded` encryption, or has inherited another bucket's KMS key.
/// `command` changes the encryption afterwards.
pub(crate) fn report(
    recorded: &StorageConfig,
    now: &StorageConfig,
    command: &str,
    progress: &dyn Progress,
) {
    if now.sse.is_empty() && !recorded.sse.is_empty() {
        progress.note(&format!(
            "warning: the server-side encryption {} does not carry over to this store, so new \
             objects get the bucket's default; `{command}` sets one with --sse",
            recorded.sse
        ));
    } else if has_moved_with_key(recorded, now) {
        progress.note(&format!(
            "warning: the bucket has another address, but keeps the KMS key {}; `{command}` \
             changes it with --sse-kms-key",
            now.sse_kms_key
        ));
    }
}

/// A KMS key usually works only in its own region.
fn has_moved_with_key(recorded: &StorageConfig, now: &StorageConfig) -> bool {
    recorded.bucket != now.bucket && !now.sse_kms_key.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_that_would_ignore_a_new_encryption_do_not_know_the_storage_type() {
        let plain = StorageConfig {
            storage: "s3".to_owned(),
            ..StorageConfig::default()
        };
        let encrypted = apply(Some(&ServerSideEncryption::Aes256), plain.clone()).unwrap();
        assert_eq!(encrypted.storage, "s3+options");
        assert_eq!(apply(None, encrypted.clone()).unwrap(), encrypted);
        let none = ServerSideEncryption::BucketDefault;
        assert_eq!(apply(Some(&none), encrypted).unwrap(), plain);
    }

    #[test]
    fn a_recovery_in_place_is_not_advised_to_add_a_flag_that_it_rejects() {
        assert!(advice(false).contains("--sse") && !advice(true).contains("--sse"));
    }
}
