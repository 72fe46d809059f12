//! Chooses the cluster of a worker that names several: the one whose bucket has to be filled.

use std::time::Duration;

use futures::future::join_all;
use meta_client::Region;
use meta_client::regions::RegionSet;

use crate::locate::regions::is_handed_over;

/// A cluster that takes longer is not chosen in this round.
const RESPOND_WITHIN: Duration = Duration::from_secs(5);

/// How much a region needs a worker, in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// It is a mirror with a replica bucket.
    Mirror,
    /// It was promoted before its bucket was complete.
    IncompleteSource,
}

async fn need(region: &Region) -> Result<Option<Need>, meta_client::ClusterError> {
    let volume = region.cluster.get_volume(&region.volume).await?;
    if volume.second.is_none() || is_handed_over(&volume) {
        return Ok(None);
    }
    if volume.mirror.is_some() {
        return Ok(Some(Need::Mirror));
    }
    let statuses = region.cluster.mirror_status(Some(&region.volume)).await?;
    let mut copies = statuses.into_iter().filter_map(|status| status.copies);
    let has_backlog = copies.any(|copies| copies.pending_segments > 0 || copies.walk != 0);
    Ok(has_backlog.then_some(Need::IncompleteSource))
}

/// The region that needs a worker most, and of equals the first. `None`: there is nothing to
/// choose from, or no region that responds needs one.
pub(super) async fn choose(regions: &RegionSet) -> Option<Region> {
    if !regions.has_several() {
        return None;
    }
    let needs = regions.all().into_iter().map(async |region| {
        match tokio::time::timeout(RESPOND_WITHIN, need(&region)).await {
            Ok(Ok(need)) => Some((need?, region)),
            Ok(Err(error)) => {
                tracing::debug!(%error, "a cluster does not report its copy backlog");
                None
            }
            Err(_) => None,
        }
    });
    let needs = join_all(needs).await.into_iter().flatten();
    let (_, region) = needs.rev().max_by_key(|(need, _)| *need)?;
    Some(region)
}
