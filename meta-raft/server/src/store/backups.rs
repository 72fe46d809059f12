//! What the state knows about a volume's backup and the objects that it retains.

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1;
use meta_core::query;

use super::state::State;
use super::{io_error, local};

impl State {
    /// Where the volume's backup is and when it was verified. It includes credentials.
    pub fn backup(&self, volume: VolumeId) -> v1::BackupRecord {
        let known = self.lock_volume(volume);
        known.map(|known| known.backup.clone()).unwrap_or_default()
    }

    /// The backup that the volume has, or has had, as a mirror.
    #[doc(hidden)]
    pub fn mirror_backup(&self, volume: VolumeId) -> Option<v1::MirrorBackup> {
        self.lock_volume(volume)?.backup.mirror.clone()
    }

    /// Whether that backup or a held dump may need objects that a load has taken from the deletion
    /// queue, or that were only in the queue of a former source.
    pub(crate) fn needs_unqueued(&self, volume: VolumeId) -> bool {
        self.lock_volume(volume).is_some_and(|known| {
            (known.backup.mirror.as_ref()).is_some_and(|it| it.needs_unqueued())
                || known.slots.values().any(|it| it.needs_unqueued())
                || (known.oldest_hold()).is_some_and(|it| it.epoch < known.digest.position.epoch)
        })
    }

    /// The `began` of that backup's open set.
    #[doc(hidden)]
    pub fn open_set(&self, volume: VolumeId) -> Option<i64> {
        let known = self.lock_volume(volume)?;
        Some(known.backup.mirror.as_ref()?.open_set()?.began)
    }

    /// The first position that may refer to an object which the bucket of the backup lacks.
    pub(crate) fn unstored_since(&self, volume: VolumeId) -> std::io::Result<Option<Position>> {
        match self.open_set(volume) {
            Some(_) => self.lacking_since(volume),
            None => Ok(self.dirty_since(volume)),
        }
    }

    /// The position of the oldest command whose freed object is still in the deletion queue.
    pub fn oldest_deletion(&self, volume: VolumeId) -> std::io::Result<Option<Position>> {
        let oldest = self.first_deletion(volume)?;
        Ok(oldest.map(|(_, value)| local::decode_freed(&value)))
    }

    /// The size of the objects in the deletion queue that the backup or a held dump keeps there.
    /// Blocks.
    pub(crate) fn retained_bytes(&self, volume: VolumeId) -> std::io::Result<u64> {
        let retention = query::retention(&self.view(), volume).map_err(std::io::Error::other)?;
        let own = self.mirror_backup(volume).and_then(|it| it.oldest());
        let Some(oldest) = retention.oldest().into_iter().chain(own).min() else {
            return Ok(0);
        };
        let (generation, mut bytes) = (self.generation(), 0);
        for item in generation.local_range(local::all_deletions(volume)) {
            let (_, value) = item.map_err(io_error)?;
            if local::decode_freed(&value) > oldest {
                bytes += local::decode_freed_bytes(&value);
            }
        }
        Ok(bytes)
    }

    /// What a dump must carry along so that the volume retains the same objects after a load. This
    /// includes the holds that earlier feature versions kept as slots.
    pub(crate) fn retention_with_slots(
        &self,
        volume: VolumeId,
    ) -> Result<v1::Retention, meta_core::Corruption> {
        let mut retention = query::retention(&self.view(), volume)?;
        for slot in self.slots(volume) {
            let is_known = retention.holds.iter().any(|hold| hold.name == slot.name);
            if slot.is_hold() && !is_known {
                retention.holds.push(v1::Moment {
                    position: slot.oldest,
                    time: slot.reported,
                    name: slot.name,
                    nonce: 0,
                });
            }
        }
        Ok(retention)
    }
}
