//! Validates the settings that say where and how objects are written.

use heliofs_proto::feature::Feature;
use heliofs_proto::input::{NAME_BYTES_MAX, TEXT_BYTES_MAX, check_text};
use heliofs_proto::v1::{self, StorageConfig};
use tonic::Status;

use super::AdminService;
use crate::store::objects::{mark_options, place_type};

/// Removes a setting. An empty value keeps it, because clients of earlier releases drop the fields.
const NONE: &str = "none";

/// The service, and what follows it for a sharded volume, as in `s3+shards=4`.
pub(in crate::grpc) fn split_type(storage: &StorageConfig) -> (&str, Option<&str>) {
    let place = place_type(storage);
    match place.split_once('+') {
        Some((service, shards)) => (service, Some(shards)),
        None => (place, None),
    }
}

/// The number of shards decides which bucket each existing segment is in.
pub(in crate::grpc) fn check_shards(
    storage: &StorageConfig,
    before: &StorageConfig,
) -> Result<(), Status> {
    match split_type(storage).1 == split_type(before).1 {
        true => Ok(()),
        false => Err(Status::invalid_argument(
            "the number of shards cannot be changed: the existing objects depend on it",
        )),
    }
}

/// Completes and validates the encryption and the storage class of `storage`, which is to replace
/// `before`. Below the required `feature_version`, a node may exist that would drop them.
pub(in crate::grpc) fn settle_writing(
    storage: &mut StorageConfig,
    before: Option<&StorageConfig>,
    feature_version: u32,
) -> Result<(), Status> {
    let needed = Feature::StoreOptions.version();
    check_text("kind of encryption", &storage.sse, NAME_BYTES_MAX)?;
    check_text("KMS key", &storage.sse_kms_key, TEXT_BYTES_MAX)?;
    check_text("storage class", &storage.storage_class, NAME_BYTES_MAX)?;
    let before = before.cloned().unwrap_or_default();
    match storage.sse.as_str() {
        "" => (storage.sse, storage.sse_kms_key) = (before.sse.clone(), before.sse_kms_key.clone()),
        NONE => (storage.sse, storage.sse_kms_key) = Default::default(),
        _ => {}
    }
    match storage.storage_class.as_str() {
        "" => storage.storage_class.clone_from(&before.storage_class),
        NONE => storage.storage_class.clear(),
        _ => {}
    }
    let is_new = |now: &str, before: &str| !now.is_empty() && now != before;
    let needs_version = is_new(&storage.sse, &before.sse)
        || is_new(&storage.sse_kms_key, &before.sse_kms_key)
        || is_new(&storage.storage_class, &before.storage_class);
    if needs_version && feature_version < needed {
        return Err(Status::invalid_argument(format!(
            "server-side encryption and storage classes need feature version \
             {needed}: upgrade all metadata nodes and mirrors first"
        )));
    }
    mark_options(storage);
    Ok(())
}

impl AdminService {
    pub(in crate::grpc) fn feature_version(&self, volume: &v1::Volume) -> Result<u32, Status> {
        let settings = self.describe(volume.clone())?.settings;
        Ok(settings.unwrap_or_default().core_level)
    }

    /// `known` is what all nodes have reported, or 0. A node that does not respond must still
    /// support the volumes that it has.
    pub(super) fn version_for_new_volume(&self, known: u32) -> Result<u32, Status> {
        if known > 0 {
            return Ok(known);
        }
        let volumes = self.ctx.state.volumes().into_iter();
        let mut written = volumes.filter(|it| it.mirror.is_none());
        written.try_fold(0, |most, it| Ok(most.max(self.feature_version(&it)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config([sse, key, class]: [&str; 3]) -> StorageConfig {
        let has_options = !sse.is_empty() || !class.is_empty();
        StorageConfig {
            storage: if has_options { "s3+options" } else { "s3" }.to_owned(),
            sse: sse.to_owned(),
            sse_kms_key: key.to_owned(),
            storage_class: class.to_owned(),
            ..StorageConfig::default()
        }
    }

    #[test]
    fn a_client_that_drops_the_settings_keeps_them_and_none_removes_them() {
        let before = ["aws:kms", "key", "Cool"];
        for (sent, stored) in [
            (["", "", ""], before),
            (["none", "", ""], ["", "", "Cool"]),
            (["AES256", "", "none"], ["AES256", "", ""]),
            (["none", "", "none"], ["", "", ""]),
        ] {
            let mut storage = config(sent);
            settle_writing(
                &mut storage,
                Some(&config(before)),
                Feature::StoreOptions.version(),
            )
            .unwrap();
            assert_eq!(storage, config(stored));
        }
    }

    #[test]
    fn the_settings_are_rejected_below_their_feature_version() {
        let accepts = |sent| settle_writing(&mut config(sent), None, 13).is_ok();
        assert!(accepts(["", "", ""]) && accepts(["none", "", "none"]));
        assert!(!accepts(["AES256", "", ""]) && !accepts(["", "", "Cool"]));
    }
}
