//! Asks the lineage whether a mirror may succeed its source, and what that would give up.

use futures::future::join_all;
use heliofs_backup::lineage::{Claim, Lineage, Owner, Standing, evidence};
use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::lineage::{Role, role};

use super::{Options, Reached, checks};
use crate::volume::fencing::takeover;
use crate::volume::{lineage, lookup};

/// The lineage before a forced promotion.
///
/// Errors: another region was promoted, and neither a fence store nor the operator says it is dead.
pub(super) async fn forced(
    options: &Options,
    target: &Target,
    here: &v1::Volume,
    status: &v1::MirrorStatus,
    buckets: &[Reached],
    store: Option<&v1::FenceStore>,
) -> Result<Lineage> {
    let mut lineage = Lineage::default();
    lineage.saw_epoch(status.successor_epoch, None);
    for reached in buckets {
        let Ok(bucket) = &reached.first_shard else {
            continue;
        };
        match evidence::markers(bucket).await {
            Ok(found) => lineage.merge(found),
            Err(error) if store.is_some() || options.even_if_superseded => {
                tracing::warn!(%error, "cannot read the epoch of a bucket");
            }
            Err(error) => {
                let why = format!("cannot tell whether another region was promoted: {error}");
                return Err(Error::new(why)
                    .hint("nothing was changed; try again, or use --even-if-superseded"));
            }
        }
    }
    // The source is presumed dead, and so is a successor that the volume was handed over to.
    let mirror = here.mirror.clone().unwrap_or_default();
    let heard = [status.applied, status.source_head].into_iter().flatten();
    let mut dead = heard.map(Position::from).max().unwrap_or_default();
    dead.epoch.0 += u32::from(mirror.was_handed_over() && !mirror.source.is_empty());
    if !mirror.was_handed_over() && mirror.source_cluster != 0 && dead.epoch.0 == 0 {
        // No takeover has recorded the owner of the first epoch.
        let (cluster, url) = (mirror.source_cluster, mirror.source);
        lineage.saw_epoch(0, Some(Owner { cluster, url }));
    }
    let own = target.cluster.status().await?.cluster_id;
    if let Standing::Succeeded { epoch, owner } = lineage.standing(Claim::at(dead))
        && !options.even_if_superseded
        && owner.is_none_or(|owner| owner.cluster != own)
        && epoch > fenced_epoch(store, here).await?
    {
        let why = format!("another region has already continued the volume in epoch {epoch}");
        return Err(Error::new(why)
            .hint("nothing was changed; if that region is dead too, use --even-if-superseded"));
    }
    Ok(lineage)
}

/// What the regions behind the source have said.
pub(super) struct Behind {
    /// The latest epoch that they know of.
    pub(super) epoch: u32,
    /// The writer has not responded.
    pub(super) warning: Option<String>,
}

/// Asks the regions behind a source that is a mirror itself.
///
/// Errors: one of them accepts writes, or knows of another region that was promoted.
pub(super) async fn expect_no_writer(
    options: &Options,
    target: &Target,
    source: &Target,
    here: &v1::Volume,
    status: &v1::MirrorStatus,
) -> Result<Behind> {
    let regions = status.upstream.clone().unwrap_or_default().regions;
    let origin = here.origin().unwrap_or_default();
    let asked = regions
        .iter()
        .map(|it| role(&it.url, origin, source.cluster.options()));
    let (mut latest, mut warning) = (0, None);
    for (region, role) in regions.iter().zip(join_all(asked).await) {
        let state = match role {
            Role::Writer(_) => "accepts writes".to_owned(),
            Role::Unknown(why) if Some(region) == regions.last() => format!("responds ({why})"),
            Role::ReadOnly(epoch) => {
                latest = latest.max(epoch);
                continue;
            }
            Role::Silent(_) if Some(region) == regions.last() => {
                warning = Some(format!(
                    "the source was only a mirror, and the writer behind it, {}, does not respond. \
                     Unless a fence store stops it, make sure that it stays down",
                    region.url
                ));
                continue;
            }
            Role::Unknown(_) | Role::Absent | Role::Silent(_) => continue,
        };
        let (writer, mirror) = (&region.url, &target.url);
        let why =
            format!("the source was only a mirror, and the region behind it, {writer}, {state}");
        return Err(Error::new(why).hint(format!(
            "nothing was changed; `heliofs mirror rejoin {mirror} --of {writer}` follows that region directly"
        )));
    }
    if latest > here.position.unwrap_or_default().epoch && !options.even_if_superseded {
        let why = format!("another region has already continued the volume in epoch {latest}");
        return Err(Error::new(why)
            .hint("nothing was changed; if that region is dead too, use --even-if-superseded"));
    }
    Ok(Behind {
        epoch: latest,
        warning,
    })
}

/// The latest epoch whose writer the fence store can stop. A promotion may have bypassed it.
async fn fenced_epoch(store: Option<&v1::FenceStore>, here: &v1::Volume) -> Result<u32> {
    let Some(store) = store else {
        return Ok(0);
    };
    let holder = evidence::fence_holder(store, here).await;
    Ok(holder.map_err(Error::new)?.map_or(0, |(epoch, _)| epoch))
}

/// The lineage before a planned promotion.
///
/// Errors: the writing source was succeeded. The promoted mirror would find that and become
/// read-only, which leaves no region that accepts writes.
pub(super) async fn planned(theirs: &v1::Volume, buckets: &[Reached]) -> Result<Lineage> {
    lookup::not_demoted(theirs)?;
    let mut lineage = Lineage::default();
    for reached in buckets {
        if let Ok(bucket) = &reached.first_shard {
            lineage.merge(evidence::markers(bucket).await?);
        }
    }
    match lineage.standing(Claim::at(theirs.position.unwrap_or_default().into())) {
        Standing::Current => Ok(lineage),
        _ if theirs.mirror.is_some() => Ok(lineage),
        outdated => Err(Error::new(format!(
            "the source cannot hand the volume over: {outdated}"
        ))
        .hint("nothing was changed; `heliofs status` at the source says what to do")),
    }
}

/// Adds the backups that can be listed to `known`. Returns a warning if the newest one cannot.
pub(super) async fn read_backups(
    known: &mut Lineage,
    target: &Target,
    here: &v1::Volume,
    buckets: &[Reached],
) -> Option<String> {
    let read = async {
        let status = lineage::backup_status(&target.cluster, &target.volume).await?;
        let has_backup = (status.iter().flat_map(|it| &it.retention)).any(|it| it.backup.is_some());
        let (mut listed, mut unread) = (Vec::new(), None);
        for reached in buckets {
            let found = match &reached.first_shard {
                Ok(bucket) => {
                    (evidence::backup(bucket, &reached.name).await.ok()).zip(Some(bucket.uuid()))
                }
                Err(_) => None,
            };
            match found {
                Some((found, uuid)) => {
                    known.merge(found);
                    listed.push(uuid);
                }
                None => unread = Some(reached.name.clone()),
            }
        }
        // A former source still has the credentials of its separate bucket.
        if let Some(store) = lineage::separate_bucket(status.as_ref()) {
            let bucket = evidence::open(store, lookup::prefix(here))?;
            known.merge(evidence::backup(&bucket, &store.bucket).await?);
            listed.push(&store.uuid);
        }
        let elsewhere = known.backup_outside(&listed).map(|it| it.bucket.clone());
        Ok::<_, Error>(elsewhere.or(unread.filter(|_| has_backup)))
    };
    match read.await {
        Ok(unread) => unread.map(|bucket| format!(
            "the backup in {bucket} cannot be read from here, so the commits that only it has are \
             not counted. `heliofs mount --at latest` with that bucket shows them"
        )),
        Err(error) => Some(format!("cannot count the commits that only the backup has: {error}")),
    }
}

/// With the operator's word, a promotion does not depend on the fence store, but keeps it if it can.
/// Returns the store, or a warning.
pub(super) async fn overruled_fence(
    options: &Options,
    target: &Target,
    here: &v1::Volume,
) -> (Option<v1::FenceStore>, Option<String>) {
    let usable = async {
        let store = options.fence.or_known(here.fence.clone())?;
        checks::opens_fence(&target.cluster, store.as_ref()).await?;
        if store.is_none() && here.fence.is_some() {
            return Err(Error::new("as requested"));
        }
        fenced_epoch(store.as_ref(), here).await?;
        Ok(store)
    };
    match usable.await {
        Ok(store) => (store, None),
        Err(error) => (None, Some(takeover::lost(&here.name, error))),
    }
}
