//! The conditions that a promotion and its dry run share. Nothing here changes anything.

use std::time::Duration;

use heliofs_proto::v1;
use heliofs_proto::v1::bucket_check::{Outcome, Role};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, ClusterOptions, MetaUrl};

use super::handover::other_side;
use super::{Options, Reached};
use crate::health::checker::proves_loss;
use crate::volume::fencing;
use crate::volume::guard::{self, Presence};

/// A source that does not answer within this time counts as dead, if that is what was said.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);

/// For one that is to hand over.
const PATIENT: Duration = Duration::from_secs(30);

/// The mirror's volume, if the caller may promote it.
pub(super) async fn mirror(target: &Target) -> Result<v1::Volume> {
    guard::admin(&target.cluster).await?;
    let here = target.cluster.get_volume(&target.volume).await?;
    guard::not_a_drill(&here)?;
    Ok(here)
}

/// How the source is reached.
pub(super) async fn source(
    options: &Options,
    target: &Target,
    status: &v1::MirrorStatus,
) -> Result<Target> {
    let mirror = status.mirror.clone().unwrap_or_default();
    if options.force && options.source.is_none() && mirror.source.is_empty() {
        // It was demoted without a successor that could be asked, so the lineage alone decides.
        return Ok(target.clone());
    }
    let (url, volume) = other_side(&mirror, options.source.as_deref())?;
    let access = options.source_access.get()?;
    let patience = ClusterOptions {
        deadline: if options.force { ALIVE_WITHIN } else { PATIENT },
        ..access.options
    };
    let cluster = Cluster::new(url.peers.clone(), access.token, patience);
    // A source that has moved is not dead.
    cluster.learn_peers(&status.source_nodes);
    let source = Target {
        cluster,
        url: MetaUrl {
            volume: Some(volume.clone()),
            ..url
        },
        volume,
    };
    // Looking for a dead source's meta store would only delay a forced promotion.
    Ok(match options.force {
        true => source,
        false => source.located().await,
    })
}

/// The source's volume, if the caller may hand it over to `here`.
pub(super) async fn planned(source: &Target, here: &v1::Volume) -> Result<v1::Volume> {
    let theirs = match guard::presence(&source.cluster, &source.volume).await {
        Presence::Present(theirs) => *theirs,
        Presence::Absent => return Err(Error::no_volume(&source.volume)),
        Presence::Rejected(error) => return Err(error.into()),
        Presence::Unreachable(error) => {
            return Err(Error::from(error)
                .hint("if the source is dead: --force --i-know-the-source-is-dead"));
        }
    };
    guard::admin(&source.cluster).await.map_err(|failure| {
        failure.hint("nothing was changed; pass the source's admin token with --source-token-file")
    })?;
    guard::same_volume(&theirs, here)?;
    Ok(theirs)
}

/// Checks the consent for a forced promotion, and returns the fence store that it uses.
pub(super) fn forced(options: &Options, here: &v1::Volume) -> Result<Option<v1::FenceStore>> {
    let mirror = here.mirror.clone().unwrap_or_default();
    // An operator's word stands for the store's.
    let fence = match options.i_know_the_source_is_dead {
        true => None,
        false => options.fence.or_known(here.fence.clone())?,
    };
    if !options.i_know_the_source_is_dead && fence.is_none() {
        return Err(Error::usage("--force needs --fence-store, or --i-know-the-source-is-dead")
                .hint("without a fence store, a source that is only partitioned would keep accepting writes (split brain)"));
    }
    if mirror.state() == v1::MirrorState::Loading {
        return Err(Error::new(
            "the mirror is still loading: it does not have the whole volume yet",
        )
        .hint("promote another mirror of this source, if there is one"));
    }
    let wrong =
        mirror.state() == v1::MirrorState::Stopped && !mirror.was_handed_over() && !mirror.followed;
    if wrong && !options.even_if_stopped {
        return Err(Error::new(format!("the mirror stopped: {}", mirror.reason)).hint(
                "its metadata may be wrong; prefer another mirror of this source, or use --even-if-stopped",
            ));
    }
    Ok(fence)
}

/// Fails if a node of the mirror could not open the fence store, and so would never accept writes.
/// A node that is down must not delay a failover, so only those that respond count.
pub(super) async fn opens_fence(mirror: &Cluster, store: Option<&v1::FenceStore>) -> Result<()> {
    let needed = store.map_or(0, fencing::feature_version);
    if needed == 0 {
        return Ok(());
    }
    for (peer, status) in mirror.status_all().await {
        if status.is_ok_and(|status| status.core_level_max < needed) {
            return Err(Error::new(format!(
                "the mirror's node {peer} runs a release without fence stores on Azure or GCS"
            ))
            .hint("nothing was changed; upgrade the mirror's nodes first"));
        }
    }
    Ok(())
}

/// Fails if the mirror's own bucket, the first of `buckets`, is known not to hold the volume.
pub(super) fn own_bucket(options: &Options, buckets: &[Reached]) -> Result<()> {
    match buckets.first().filter(|_| !options.even_if_incomplete) {
        Some(Reached {
            name,
            whole: Err(error),
            ..
        }) if proves_loss(error) => {
            let why = format!("the bucket {name} no longer holds the volume: {error}");
            Err(Error::new(why).hint(
                "nothing was changed; fill it again with `heliofs mirror bucket`, or use \
                 --even-if-incomplete",
            ))
        }
        _ => Ok(()),
    }
}

/// A planned promotion gives up a bucket that works, so this host or the mirror's leader must have
/// read the replica bucket, the first of `buckets`.
pub(super) async fn replica_works(
    options: &Options,
    mirror: &Target,
    buckets: &[Reached],
) -> Result<()> {
    let [
        Reached {
            name,
            whole: Err(error),
            ..
        },
        _source,
    ] = buckets
    else {
        return Ok(());
    };
    // `own_bucket` reports a loss.
    if options.even_if_incomplete || proves_loss(error) {
        return Ok(());
    }
    let checks = mirror
        .cluster
        .check_buckets(Some(&mirror.volume), Duration::ZERO)
        .await?;
    if checks
        .iter()
        .flatten()
        .any(|it| it.role() == Role::Own && it.outcome() == Outcome::Usable)
    {
        return Ok(());
    }
    let why = format!(
        "neither this host nor the mirror's leader could read the replica bucket {name}: {error}"
    );
    Err(Error::new(why).hint(
        "nothing was changed; repair the bucket, run the command on a host that reaches it, or \
         use --even-if-incomplete",
    ))
}

/// A volume reads from two buckets at most. Fails if objects may exist only in a third one, from
/// which the source is still copying.
pub(super) async fn no_third_bucket(
    options: &Options,
    source: &Target,
    theirs: &v1::Volume,
    here: &v1::Volume,
    status: &v1::MirrorStatus,
) -> Result<()> {
    let lacks = status.copies.as_ref().is_none_or(|it| !it.is_complete());
    let own = here.storage.clone().unwrap_or_default();
    let third = theirs.second.as_ref().filter(|it| it.uuid != own.uuid);
    let Some(third) = third.filter(|_| lacks && !options.even_if_incomplete) else {
        return Ok(());
    };
    let all = source.cluster.mirror_status(Some(&source.volume)).await?;
    if all
        .iter()
        .filter_map(|it| it.copies.as_ref())
        .any(v1::CopyState::is_filling)
    {
        let why = format!("the source is still copying objects from {}", third.bucket);
        return Err(Error::new(why).hint(
            "nothing was changed; run `heliofs mirror worker --once` at the source first. If that \
             bucket is lost, use --even-if-incomplete",
        ));
    }
    Ok(())
}
