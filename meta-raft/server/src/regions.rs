//! What this cluster knows about a volume's other regions, and whether it may log that.

use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::limits::MIRROR_SILENT_AFTER;
use heliofs_proto::{lineage, v1};
use meta_leader::clock::now;

use crate::NodeContext;
use crate::levels::{self, PRODUCTION_SAFETY};
use crate::mirrors::MirrorBoard;
use crate::sessions::Context;
use crate::store::State;

/// A node that takes longer may be of an earlier release.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the leader may propose `RegionsPut` and `MirrorSwitch` on its own initiative. Nodes of
/// earlier releases stop at them, so they also rule out the downgrade that `--keep-core-level`
/// promises.
pub async fn may_record(node: &NodeContext) -> bool {
    if node.state.level() >= PRODUCTION_SAFETY {
        return true;
    }
    if !node.config.raises_core_levels || levels::known() < PRODUCTION_SAFETY {
        return false;
    }
    let mut others = node.raft.members();
    others.retain(|member| member.id != node.node_id);
    let asked = others.iter().map(|member| async {
        let status = tokio::time::timeout(RESPONSE_TIMEOUT, node.raft.ask(&member.address)).await;
        matches!(status, Ok(Ok(it)) if it.node == member.id.0 && it.item_level_max >= PRODUCTION_SAFETY)
    });
    !join_all(asked).await.contains(&false)
}

/// The position after which the source's bucket may lack objects, because the source copies them
/// itself. `None`: it has all of them.
pub(crate) fn source_complete(
    state: &State,
    board: &MirrorBoard,
    volume: VolumeId,
) -> Option<Position> {
    state.mirror(volume).filter(|it| !it.was_handed_over())?;
    let heard = board.status(volume).and_then(|it| it.source_complete);
    let unheard = || (!state.regions(volume).upstream.is_empty()).then_some(Position::START);
    heard.map(Position::from).or_else(unheard)
}

/// The newest position whose objects are all in the bucket that this region reads first.
#[doc(hidden)]
pub fn complete(state: &State, board: &MirrorBoard, volume: VolumeId) -> std::io::Result<Position> {
    let own = state.complete(volume)?;
    let shared = source_complete(state, board, volume).filter(|_| !state.is_dual(volume));
    Ok(shared.map_or(own, |it| it.min(own)))
}

/// The volume's mirrors, for a recovery to ask.
#[doc(hidden)]
pub fn mirrors(state: &State, board: &MirrorBoard, volume: VolumeId) -> Vec<v1::RegionAddress> {
    let slots = state
        .slots(volume)
        .into_iter()
        .filter(|it| it.cluster_id != 0);
    let each = slots.map(|slot| v1::RegionAddress {
        cluster_id: slot.cluster_id,
        // Earlier releases report no address with their position.
        url: board
            .announced(volume, slot.cluster_id)
            .map_or(slot.url, |it| it.url),
    });
    each.collect()
}

/// Whether the slot's mirror has stopped reporting.
pub(crate) fn is_silent(slot: &v1::MirrorSlot) -> bool {
    slot.reported < now() - MIRROR_SILENT_AFTER.as_nanos() as i64
}

/// The other regions that are at work on the volume: its own mirrors, and those that its source has
/// named or else its former source. Only the leader knows them.
pub(crate) fn keepers(ctx: &Context, volume: VolumeId) -> Vec<v1::BucketKeeper> {
    let mut keepers = if ctx.state.is_mirror(volume) {
        ctx.mirrors.status(volume).unwrap_or_default().keepers
    } else {
        Vec::from_iter(ctx.mirrors.former_keeper(volume))
    };
    for slot in ctx.state.slots(volume) {
        let announced = ctx.mirrors.just_announced(&slot);
        if slot.cluster_id != 0 && (announced.is_some() || !is_silent(&slot)) {
            keepers.push(v1::BucketKeeper {
                cluster_id: slot.cluster_id,
                bucket: announced.and_then(|it| it.bucket),
            });
        }
    }
    keepers
}

/// Whether another region keeps this mirror's replica bucket too. That happens when a region that was
/// given up for lost returns after its bucket was adopted.
pub(crate) fn has_second_keeper(ctx: &Context, volume: &v1::Volume) -> bool {
    let has_replica = volume.mirror.is_some() && volume.second.is_some();
    let replica = volume.storage.as_ref().filter(|_| has_replica);
    replica.is_some_and(|it| lineage::keeper(&it.uuid, &keepers(ctx, volume.id.into())).is_some())
}
