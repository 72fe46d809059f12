//! Proposes changes to the local records of a mirrored volume.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};

use crate::bootstrap::unexpected;
use crate::follow::Failed;
use crate::target::{Answered, Target};

/// Proposes a command that has no result.
pub(crate) async fn apply(target: &dyn Target, op: Op) -> Result<(), Failed> {
    let item = Item::Local(v1::LocalCommand { op: Some(op) });
    match target.propose(item).await? {
        Answered::Done => Ok(()),
        Answered::Refused(why) => Err(Failed::retry(why)),
        other => Err(unexpected(&other)),
    }
}

/// Edits the record of the volume's regions. Returns `false` if the cluster cannot store it yet
/// (see [`Target::may_record`]).
pub(crate) async fn edit(
    target: &dyn Target,
    volume: VolumeId,
    change: impl Fn(&mut v1::VolumeRegions),
) -> Result<bool, Failed> {
    loop {
        let before = target.regions(volume);
        let mut record = before.clone();
        change(&mut record);
        if record == before {
            return Ok(true);
        }
        if !target.may_record().await {
            return Ok(false);
        }
        let put = Op::RegionsPut(v1::RegionsPut {
            volume: volume.0,
            record: Some(record),
        });
        match apply(target, put).await {
            Err(Failed::Retry(_)) if target.regions(volume).revision != before.revision => {}
            applied => return applied.map(|()| true),
        }
    }
}
