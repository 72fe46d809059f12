//! Demotes a source whose bucket shows a later epoch.
//!
//! A promotion writes its epoch into every bucket that it reaches. A source that is partitioned
//! from the other clusters can often still read that marker.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::limits::MIRROR_SILENT_AFTER;
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};

use crate::target::Target;
use crate::{fence, probe};

/// Each check costs two small GETs for each volume that has a silent mirror.
const CHECK_EVERY: Duration = Duration::from_secs(3);

/// A promoted volume can be superseded by regions that have no slot here, so it is always checked,
/// though only in one of this many rounds.
const PROMOTED_ROUNDS: u32 = 3;

/// Runs on the leader until dropped.
pub(crate) async fn watch_buckets(target: &dyn Target) -> Infallible {
    let mut round = 0;
    loop {
        let mut volumes = target.volumes();
        volumes.retain(|volume| {
            let id = VolumeId(volume.id);
            let is_due = round == 0 && target.head(id).is_some_and(|(head, _)| head.epoch.0 > 0);
            // A mirror that still reports has not been promoted.
            volume.mirror.is_none() && (is_due || target.slots(id).iter().any(is_silent))
        });
        round = (round + 1) % PROMOTED_ROUNDS;
        join_all(volumes.iter().map(|volume| check(target, volume))).await;
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

fn is_silent(slot: &v1::MirrorSlot) -> bool {
    let reported = SystemTime::UNIX_EPOCH + Duration::from_nanos(slot.reported.unsigned_abs());
    slot.cluster_id != 0 && reported.elapsed().is_ok_and(|it| it >= MIRROR_SILENT_AFTER)
}

/// Whether a fence store stops this cluster already. Its marker also names the successor, so the
/// demotion is left to the marker's keeper. A promotion can bypass the fence store, though.
async fn is_fenced_off(target: &dyn Target, volume: &v1::Volume) -> bool {
    let Some(store) = &volume.fence else {
        return false;
    };
    let Ok(register) = fence::open(store, fence::prefix(volume)) else {
        return true;
    };
    let holder = fence::holder(&register, volume.id).await;
    !matches!(holder, Ok(Some(marker)) if Some(marker.cluster) == target.cluster_id())
}

async fn check(target: &dyn Target, volume: &v1::Volume) {
    let storage = volume.storage.clone().unwrap_or_default();
    let Some(opened) = probe::open(&storage, fence::prefix(volume)).await else {
        return;
    };
    let epoch = match async { opened?.epoch().await }.await {
        Ok(epoch) => epoch,
        // Nodes are not required to reach the bucket.
        Err(error) => {
            return tracing::debug!(volume = volume.name, %error, "cannot read the bucket's epoch");
        }
    };
    let is_behind = || {
        target
            .head(VolumeId(volume.id))
            .is_some_and(|(head, _)| head.epoch.0 < epoch)
    };
    // The position is read last, since the epoch may be this cluster's own by now.
    if !is_behind() || is_fenced_off(target, volume).await || !is_behind() {
        return;
    }
    let op = Some(Op::VolumeDemote(v1::VolumeDemote {
        volume: volume.id,
        ..Default::default()
    }));
    match target.propose(Item::Local(v1::LocalCommand { op })).await {
        Ok(_) => tracing::error!(
            volume = volume.name,
            epoch,
            "the bucket shows a later epoch, so the volume is now read-only here; run `heliofs mirror rejoin` \
             if another region was promoted, or `heliofs mirror promote --force` here after a test `load`"
        ),
        Err(error) => {
            tracing::warn!(volume = volume.name, %error, "the demotion is not committed yet")
        }
    }
}
