//! Keeps a volume's read-only bucket credentials consistent when its storage changes.

use heliofs_proto::v1::{self, BucketCredentials, StorageConfig};
use tonic::Status;

use super::AdminService;
use crate::levels::PRODUCTION_SAFETY;

fn credentials(storage: &StorageConfig) -> BucketCredentials {
    BucketCredentials {
        access_key: storage.access_key.clone(),
        secret_key: storage.secret_key.clone(),
    }
}

impl AdminService {
    /// Completes and validates the credentials of `storage`, which is to replace `before`.
    pub(super) async fn settle_credentials(
        &self,
        storage: &mut StorageConfig,
        before: &StorageConfig,
    ) -> Result<(), Status> {
        storage.write_withheld = before.write_withheld && storage.access_key == before.access_key;
        // When a mirror gets credentials that write, its readers keep the ones they had.
        let gains_writing = before.write_withheld && !storage.write_withheld;
        let given = storage.read_only_credentials.take();
        storage.read_only_credentials = given
            // Clients of earlier releases drop the field.
            .or_else(|| before.read_only_credentials.clone())
            .or_else(|| gains_writing.then(|| credentials(before)))
            .filter(|reader| *reader != BucketCredentials::default());
        let Some(reader) = &storage.read_only_credentials else {
            return Ok(());
        };
        if reader.access_key.is_empty() || reader.secret_key.is_empty() {
            return Err(Status::invalid_argument(
                "read-only credentials need an access key and a secret key",
            ));
        }
        if reader.access_key == storage.access_key && !storage.write_withheld {
            return Err(Status::invalid_argument(
                "the read-only access key must differ from the one that writes",
            ));
        }
        self.all_know(PRODUCTION_SAFETY, "read-only bucket credentials")
            .await
    }
}

/// Clients derive a replica bucket's settings from the source bucket's. Nothing that describes the
/// source's credentials applies to the replica bucket.
pub(super) fn settle_replica(replica: &mut StorageConfig, current: Option<StorageConfig>) {
    let same = current.filter(|current| current.uuid == replica.uuid);
    replica.read_only_credentials = same.and_then(|it| it.read_only_credentials);
    replica.write_withheld = false;
}

/// Lists are printed. A caller that needs secrets asks for the volume.
pub(super) fn remove_secrets(volume: &mut v1::Volume) {
    let fence = volume.fence.as_mut().and_then(|fence| fence.store.as_mut());
    for storage in volume
        .storage
        .iter_mut()
        .chain(&mut volume.second)
        .chain(fence)
    {
        storage.secret_key.clear();
        if let Some(reader) = &mut storage.read_only_credentials {
            reader.secret_key.clear();
        }
        if let Some(encryption) = &mut storage.encryption {
            encryption.keys.clear();
        }
    }
}
