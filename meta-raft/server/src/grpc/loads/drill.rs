//! Keeps a drill copy from ever changing the bucket that it shares with production.
//!
//! A drill copy is stored as a mirror without a replica bucket. Sessions of such a mirror cannot
//! write and get no deletion, compaction or copy tasks, whatever their release. It only remains to
//! reject the operations that would make it something else.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{VolumeUpdate, local_command::Op};
use tonic::Status;

use crate::grpc::admin::AdminService;

impl AdminService {
    fn moves_bucket(&self, update: &VolumeUpdate) -> bool {
        let volume = self.ctx.state.volume(VolumeId(update.volume));
        let current = volume.and_then(|it| it.storage).map(|it| it.bucket);
        current.as_ref() != update.storage.as_ref().map(|it| &it.bucket)
    }

    /// Rejects `op` if it could lead to a writer of a drill copy's bucket.
    pub(in crate::grpc) fn check_drill(&self, op: &Op) -> Result<(), Status> {
        let (volume, action) = match op {
            Op::MirrorPromote(op) => (op.volume, "be promoted"),
            Op::VolumeDemote(op) => (op.volume, "be demoted"),
            Op::MirrorStop(op) => (op.volume, "be reloaded"),
            Op::SecondBucket(op) => (op.volume, "have a replica bucket"),
            Op::VolumeFence(op) => (op.volume, "have a fence store"),
            Op::SlotCreate(op) => (
                op.slot.as_ref().map_or(0, |slot| slot.volume),
                "be mirrored",
            ),
            // Commands of earlier releases would then mark production's bucket as abandoned.
            Op::VolumeUpdate(op) if self.moves_bucket(op) => (op.volume, "change its bucket"),
            _ => return Ok(()),
        };
        match self.ctx.state.volume(VolumeId(volume)) {
            Some(volume) if volume.is_drill() => Err(Status::invalid_argument(format!(
                "volume `{}` is a drill copy and cannot {action}",
                volume.name
            ))),
            _ => Ok(()),
        }
    }
}
