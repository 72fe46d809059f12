//! Applies changes to the local record of a volume's backup.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1;
use prost::Message;

use super::{Answer, Group};
use crate::replies::LocalReply;
use crate::store::local;

impl Group<'_, '_> {
    pub(super) fn backup_put(&mut self, put: &v1::BackupPut) -> Answer {
        let volume = VolumeId(put.volume);
        if let Some(change) = &put.mirror {
            self.change_mirror_backup(volume, change)?;
        }
        let record = &mut self.memory.known(volume)?.backup;
        if let Some(store) = &put.store {
            let before = record.store.take().unwrap_or_default();
            if store.bucket.is_empty() || store.bucket != before.bucket {
                record.verification = None;
            }
            record.store = Some(store.clone()).filter(|store| !store.bucket.is_empty());
        }
        if put.verification.is_some() {
            record.verification.clone_from(&put.verification);
        }
        record.clock = put.clock.or(record.clock);
        self.put_backup(volume);
        Ok(LocalReply::Done)
    }

    /// Stores the record as it is in memory.
    pub(super) fn put_backup(&mut self, volume: VolumeId) {
        if let Some(known) = self.memory.volumes.get(&volume) {
            let encoded = known.backup.encode_to_vec();
            self.put_sealed(&local::backup(volume), &encoded);
        }
    }
}
