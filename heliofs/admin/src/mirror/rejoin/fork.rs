//! Finds where the history of a rejoining volume leaves that of its new source.

use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use mirror_sync::history;

use crate::volume::lineage::next_time;

/// How two histories relate.
pub(super) struct Fork {
    /// The first position that they do not share. `None`: the volume already mirrors that history.
    pub(super) parting: Option<Position>,
    /// The rejoining volume has an epoch that the new source never had.
    pub(super) has_own_epoch: bool,
}

/// Compares `old` of `target` with `new` of `successor`. Of two regions that were promoted into
/// the same epoch neither is the later one, so giving one up needs `force`.
pub(super) async fn find(
    (target, old): (&Target, &v1::Volume),
    (successor, new): (&Target, &v1::Volume),
    force: bool,
) -> Result<Fork> {
    let [ours, theirs] = [old, new].map(|it| it.position.unwrap_or_default().epoch);
    let (here, there) = tokio::try_join!(target.cluster.status(), successor.cluster.status())?;
    let is_peer = theirs == ours && ours > 0 && new.mirror.is_none();
    // A mirror may move to the writer of its own epoch, or get another token for its source. It
    // checks that history itself.
    let follows = old.mirror.as_ref().filter(|it| !it.was_handed_over());
    let is_upstream = theirs == ours
        && follows.is_some_and(|it| new.mirror.is_none() || it.source_cluster == there.cluster_id);
    if theirs <= ours && !is_peer && !is_upstream || here.cluster_id == there.cluster_id {
        return Err(Error::new(format!(
            "{} has no later epoch than {}: it was not promoted",
            successor.url, target.url
        ))
        .hint("run `heliofs mirror promote` there first"));
    }
    let is_rival = is_peer && old.mirror.as_ref().is_none_or(|it| it.was_handed_over());
    if is_rival && !force {
        return Err(Error::new(format!(
            "both regions were promoted into epoch {ours}: nothing was changed"
        ))
        .hint(format!(
            "--force keeps the history of {} and exports the changes of {}",
            successor.url, target.url
        )));
    }
    let mut fork = Fork {
        parting: history::parting(&old.epochs, &new.epochs),
        has_own_epoch: old.epochs.iter().any(|it| !new.epochs.contains(it)),
    };
    // Two mirrors that were equally far open the same epoch at the same position.
    let mut shared = old.epochs.iter().filter(|it| new.epochs.contains(it));
    if let Some(begun) = shared.rfind(|it| it.epoch > 0)
        && fork.parting.is_none_or(|it| begun.seq < it.seq)
    {
        let after = history::before(&old.epochs, begun.seq);
        let times = tokio::try_join!(
            next_time(&target.cluster, &target.volume, after),
            next_time(&successor.cluster, &successor.volume, after)
        )?;
        if is_rival && begun.epoch == ours || matches!(times, (Some(a), Some(b)) if a != b) {
            fork = Fork {
                parting: Some((*begun).into()),
                has_own_epoch: true,
            };
        }
    }
    Ok(fork)
}
