//! Asks the lineage about a volume of a running cluster, and records that cluster's takeover.

use blockstore::Bucket;
use futures::future::join_all;
use heliofs_backup::lineage::evidence::{self, Survey};
use heliofs_backup::lineage::{Claim, Lineage, Owner, Standing};
use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use heliofs_sdk::{Error, Result};
use meta_client::changelog::ChangelogItem;
use meta_client::{Cluster, ClusterError};

use crate::volume::{fencing, lookup};

/// The state of the volume's backup with its credentials, unless the nodes know no backups.
pub(crate) async fn backup_status(
    cluster: &Cluster,
    name: &str,
) -> Result<Option<v1::BackupStatus>> {
    let all = cluster.backups(Some(name), true).await?;
    Ok(all.and_then(|mut all| all.pop()))
}

/// The separate bucket that the cluster writes the backup to.
pub(crate) fn separate_bucket(status: Option<&v1::BackupStatus>) -> Option<&v1::StorageConfig> {
    let status = status.filter(|it| it.retention.iter().any(|it| it.backup.is_some()))?;
    status.record.as_ref()?.store.as_ref()
}

/// What the cluster has of the volume now, for a comparison with evidence that was read before.
pub(crate) async fn claim(cluster: &Cluster, name: &str, lineage: &Lineage) -> Result<Claim> {
    let volume = lookup::find(cluster, name).await?;
    let mut claim = Claim::at(volume.position.unwrap_or_default().into());
    claim.cluster = Some(cluster.status().await?.cluster_id);
    let was_written_here = volume.mirror.iter().all(v1::MirrorOf::was_handed_over);
    if let Some(position) = lineage.to_compare(claim.head).filter(|_| was_written_here) {
        let before = mirror_sync::history::before(&volume.epochs, position.seq);
        claim.committed = next_time(cluster, name, before).await?;
    }
    Ok(claim)
}

/// The commit time of the entry after this position, if the log still has it.
pub(crate) async fn next_time(
    cluster: &Cluster,
    name: &str,
    after: Position,
) -> Result<Option<i64>> {
    match cluster.follow(name, after, false).next().await {
        Ok(Some(ChangelogItem::Entry(entry))) => Ok(Some(entry.time)),
        Ok(_) | Err(ClusterError::Trimmed(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// For a command that deletes objects: fails unless a cluster that writes `volume` provably has its
/// newest history. Its leader may not have noticed otherwise yet, or may not reach the buckets.
pub(crate) async fn expect_current(cluster: &Cluster, volume: &v1::Volume) -> Result<()> {
    if volume.mirror.is_some() {
        return Ok(());
    }
    let status = backup_status(cluster, &volume.name).await?;
    // Only admins get the credentials of a separate bucket and a fence store. A leader that writes
    // the backup or holds the lease has consulted them itself.
    let uploads = (status.iter().flat_map(|it| &it.progress)).any(|it| it.uploaded.is_some());
    let separate = separate_bucket(status.as_ref()).filter(|_| !uploads);
    let mut asked = volume.clone();
    asked.fence.take_if(|it| {
        volume.fenced.is_empty() && it.store.as_ref().is_none_or(|it| it.secret_key.is_empty())
    });
    let survey = Survey::of(&asked, separate).await;
    let claim = claim(cluster, &volume.name, &survey.lineage).await?;
    match survey.lineage.standing(claim) {
        Standing::Current if survey.doubts.is_empty() => Ok(()),
        Standing::Current => Err(Error::new(format!(
            "cannot tell whether a mirror was promoted or the backup is newer: {}",
            survey.doubts.join("; ")
        ))
        .hint("nothing was changed; try again when that can be read, with an admin token")),
        outdated => Err(Error::new(&outdated).hint(outdated.advice())),
    }
}

/// Records in `buckets` that the cluster now writes the volume in `epoch`, so that clusters in
/// earlier epochs stop. A failure is only logged, because the leader and the mounts try too.
pub(crate) async fn announce(
    cluster: &Cluster,
    name: &str,
    epoch: u32,
    mut known: Lineage,
    buckets: &[&Bucket],
) {
    match written_by(cluster, name).await {
        Ok(own) => known.merge(own),
        Err(error) => tracing::warn!(%error, "cannot describe the new epoch"),
    }
    let each: Vec<_> = (buckets.iter())
        .map(|it| evidence::announce(it, epoch, &known))
        .collect();
    for error in join_all(each).await.into_iter().filter_map(|it| it.err()) {
        tracing::warn!(%error, "{UNANNOUNCED}");
    }
}

/// The warning about a bucket that was not told of a takeover.
pub(crate) const UNANNOUNCED: &str = "cannot record the new epoch in the bucket; if the former \
                                      source is still running, it may delete objects from it";

async fn written_by(cluster: &Cluster, name: &str) -> Result<Lineage> {
    let Some(backup) = backup_status(cluster, name).await? else {
        return Ok(Lineage::default());
    };
    let (volume, status) = (lookup::find(cluster, name).await?, cluster.status().await?);
    let owner = Owner {
        cluster: status.cluster_id,
        url: fencing::url_of(&status),
    };
    let own = volume.storage.unwrap_or_default();
    let place = separate_bucket(Some(&backup)).unwrap_or(&own);
    Ok(Lineage::of_writer(owner, &volume.epochs, backup.now, place))
}
