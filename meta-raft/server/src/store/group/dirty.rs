//! Segments become dirty with their commits, and are settled by those who see them in the bucket.

use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::v1::{self, command::Op};
use meta_core::{Applied, keys};

use super::Group;
use crate::levels::DEPLOYMENTS_AND_WRITEBACK;
use crate::replies::LocalReply;
use crate::store::local;

impl Group<'_, '_> {
    /// Notes the dirty segments that a command has brought to life.
    pub(super) fn note_dirty(&mut self, command: &v1::Command, applied: &Applied) {
        let named = match &command.op {
            // Other nodes may know no dirty segments.
            _ if self.memory.level < DEPLOYMENTS_AND_WRITEBACK => return,
            Some(Op::Commit(commit)) => &commit.segments,
            Some(Op::Put(put)) => &put.segments,
            _ => return,
        };
        let volume = VolumeId(command.volume);
        for segment in named.iter().filter(|segment| segment.dirty) {
            let segment = SegmentId(segment.id);
            let key = keys::segment(volume, segment);
            let mut changes = applied.changes.iter();
            if changes.any(|change| change.old.is_none() && change.key[..] == key[..]) {
                let since = local::encode_freed(applied.position);
                self.put_local(&local::dirty(volume, segment), &since);
                let dirty = self.memory.dirty.entry(volume).or_default();
                dirty.add(segment, applied.position);
            }
        }
    }

    pub(super) fn dirty_settled(&mut self, settled: &v1::DirtySettled) -> LocalReply {
        let volume = VolumeId(settled.volume);
        if let Some(dirty) = self.memory.dirty.get_mut(&volume) {
            let segments = settled.segments.iter().copied().map(SegmentId);
            for segment in segments.filter(|segment| dirty.remove(*segment)) {
                let key = local::dirty(volume, segment);
                self.batch.delete_cf(self.generation.local(), key);
            }
        }
        LocalReply::Done
    }
}
