//! Records in a volume's own bucket where its backup is, so that a recovery cannot mistake the files
//! that were left in a former bucket for the current ones.

use blockstore::Bucket;
use blockstore::object::marker::checksum;
use heliofs_sdk::Result;
use heliofs_sdk::internal::While;
use serde::{Deserialize, Serialize};

/// The object's name below the volume's prefix.
const NAME: &str = ".heliofs-backup-location";

/// Its approximate length.
const BYTES: u64 = 256;

/// Where a backup was moved.
#[derive(Serialize, Deserialize)]
pub(super) struct Location {
    format: u32,
    /// A cluster in a later epoch has chosen for itself.
    pub(super) epoch: u32,
    /// The uuid in that bucket's marker.
    pub(super) uuid: String,
    /// Its address, for people.
    pub(super) bucket: String,
}

pub(super) async fn record(own: &Bucket, epoch: u32, uuid: &str, address: &str) -> Result<()> {
    let location = Location {
        format: 1,
        epoch,
        uuid: uuid.to_owned(),
        // The query of an Azure address may be a SAS token.
        bucket: address.split('?').next().unwrap_or_default().to_owned(),
    };
    Ok(own.put(NAME, checksum::encode(&location)).await?)
}

pub(super) async fn forget(own: &Bucket) -> Result<()> {
    Ok(own.delete(NAME).await?)
}

pub(super) async fn find(own: &Bucket) -> Result<Option<Location>> {
    let found = own.get_optional(NAME, BYTES).await?;
    let found = found.map(|bytes| checksum::decode(&bytes)).transpose();
    found.while_(format!("read `{}`", own.key(NAME)))
}
