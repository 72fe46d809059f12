//! A volume that was written here, and whose successor went on from just where it ended, becomes a mirror of that without a copy.

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1;

use super::{Answer, Group, invalid, mirror};
use crate::replies::LocalReply;
use crate::store::local;

impl Group<'_, '_> {
    /// Records, deletion queue and what the bucket lacks are of the history that both share, and stay. So do the slots of its own
    /// mirrors, which go on through the change of epoch.
    pub(super) fn rejoin(&mut self, rejoin: &v1::MirrorRejoin) -> Answer {
        let Some(begin) = &rejoin.begin else {
            return Err(invalid("a mirror needs a source"));
        };
        let volume = VolumeId(begin.volume);
        let known = self.memory.known(volume)?;
        let handed_over = known.record.mirror.as_ref();
        let Some(was) = handed_over.filter(|mirror| mirror.was_handed_over()) else {
            return Err(invalid(
                "the volume was taken back, or already follows a source",
            ));
        };
        let here = known.digest.position;
        let at = rejoin.at.map(Position::from).unwrap_or_default();
        if at != here {
            return Err(invalid(format!("the volume is at {here}, not at {at}")));
        }
        // Not the number of the time as a source: sessions and leases of that are over.
        let load = was.load.max(was.loading) + 1;
        let record = mirror::follows(&known.record, begin, load, true);
        let bucket = |of: &Option<v1::StorageConfig>| of.as_ref().map(|it| it.uuid.clone());
        if known.lacks_any() && bucket(&known.record.second) != bucket(&record.second) {
            return Err(invalid(
                "this region's bucket lacks objects that are stored in a bucket other than the \
                 source's",
            ));
        }
        // The source was a mirror of this: nobody would ever report to its slot again.
        let source = begin.mirror.as_ref().map_or(0, |it| it.source_cluster);
        let over = known.slots.values().filter(|it| it.cluster_id == source);
        let over: Vec<String> = over.map(|slot| slot.name.clone()).collect();
        for name in &over {
            self.delete_local(&local::slot(volume, name));
        }
        self.drop_incoming(volume);
        if record.second.is_none() {
            // One bucket: only who writes the volume deletes, and knows what other mirrors of it still need.
            self.delete_local_range(local::all_deletions(volume));
            self.delete_local_range(local::all_deletions_of(volume));
            self.memory.known(volume)?.waiting = 0;
            self.queues_changed.insert(volume);
        }
        let known = self.memory.known(volume)?;
        // The leader has compared. A replica that differs is named, and must not go another way than the others.
        let beat = v1::Beat {
            volume: volume.0,
            position: rejoin.at,
            digest: rejoin.digest.clone(),
            ..v1::Beat::default()
        };
        known.digest.compare(&known.record.name, &beat);
        known.slots.retain(|name, _| !over.contains(name));
        if let Some(check) = &mut known.copies.check {
            // What the bucket has lost since it was the source's nobody has looked for.
            check.ended = 0;
        }
        let has_queue = record.second.is_some();
        let before = std::mem::replace(&mut known.record, record);
        if has_queue {
            self.next_backup_set(volume);
        } else {
            self.next_backup_set_without_queue(volume);
        }
        self.left_source(volume, &before.mirror.unwrap_or_default())?;
        self.copies_changed.insert(volume);
        self.put_volume(volume);
        Ok(LocalReply::Replayed(here))
    }
}
