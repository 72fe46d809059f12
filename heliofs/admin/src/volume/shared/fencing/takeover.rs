//! Takes a volume's fence store along when a promotion or a recovery takes the volume over.

use std::time::Duration;

use heliofs_proto::v1::{FenceStore, Volume};
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;
use mirror_sync::fence::{self, How, TakeError, marker::Me, take::DRIFT};

/// What is known about the cluster that holds the marker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    /// It has handed the volume over.
    Demoted,
    /// It keeps the marker if it still renews it.
    MayBeAlive,
    /// The operator wants it stopped, even if it renews the marker or the store cannot be used.
    Overruled,
}

/// The result of [`take`].
pub(crate) struct Taken {
    /// The epoch to begin.
    pub(crate) epoch: u32,
    /// How long it took until the former holder's lease was over.
    pub(crate) waited: Duration,
    /// Why the volume continues without its fence store, if it does. The operator must see this.
    pub(crate) lost: Option<String>,
}

/// The warning about a volume that continues without its fence store.
pub(crate) fn lost(volume: &str, why: impl std::fmt::Display) -> String {
    format!(
        "{volume} continues WITHOUT its fence store ({why}); add it again with `heliofs config \
         --fence-store`"
    )
}

/// Makes the marker name `cluster` in `epoch`, or in a later one if the marker has reached that.
/// Returns once the former holder acknowledges nothing any more.
pub(crate) async fn take(
    cluster: &Cluster,
    volume: &Volume,
    store: &FenceStore,
    epoch: u32,
    holder: Holder,
) -> Result<Taken> {
    let status = cluster.status().await?;
    let mut me = Me {
        volume: volume.id,
        cluster: status.cluster_id,
        epoch,
    };
    let (url, lease) = (super::url_of(&status), fence::lease(store));
    let taken = async {
        let register = fence::open(store, fence::prefix(volume))?;
        // A source that took its volume back may be in an epoch that nobody else has heard of.
        if holder != Holder::Demoted
            && let Ok(Some(marker)) = fence::holder(&register, volume.id).await
        {
            me.epoch = epoch.max(marker.epoch + u32::from(marker.cluster != me.cluster));
        }
        let how = if holder == Holder::MayBeAlive {
            How::LeaseOut
        } else {
            How::Demoted
        };
        let taken = fence::take_over(&register, me, &url, lease, how).await?;
        let was_own = taken.before.iter().any(|it| it.cluster == me.cluster);
        if holder != Holder::Overruled || was_own {
            return Ok(taken.waited);
        }
        // The holder can no longer renew, and its last renewal began before the marker was taken.
        let longest = taken.before.map_or(lease, |it| it.lease().max(lease));
        let rest = longest + longest / DRIFT;
        tokio::time::sleep(rest).await;
        Ok(taken.waited + rest)
    };
    let (waited, lost) = match taken.await {
        Ok(waited) => (waited, None),
        Err(error @ TakeError::TakenBy(_)) => return Err(Error::new(error)),
        Err(error) if holder == Holder::Overruled => {
            (Duration::ZERO, Some(lost(&volume.name, error)))
        }
        Err(error @ TakeError::Alive(_)) => {
            return Err(Error::new(error).hint("use the volume there, or move it with a planned promotion, which loses nothing: omit --force"));
        }
        Err(error) => {
            return Err(Error::new(error).hint(
                "the volume was not taken over; try again when the fence store works, or bypass it with --i-know-the-source-is-dead",
            ));
        }
    };
    Ok(Taken {
        epoch: me.epoch,
        waited,
        lost,
    })
}
