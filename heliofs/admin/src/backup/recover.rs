//! Disaster recovery: restores volumes from their backups, into a new cluster or in place.

mod in_place;
mod job;
mod search;
mod stores;

use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;
use serde::Serialize;

use self::job::Job;
use self::search::{Backups, is_same};
use self::stores::Store;
use super::{At, ReadOptions};
use crate::progress::Progress;
use crate::volume::format::BucketLocation;
use crate::volume::load::{LoadMode, expect_current_nodes};
use crate::volume::storage::ServerSideEncryption;
use crate::volume::{ClusterAccess, Lazy, guard, serialize};

/// What [`recover`] restores, and how it treats the lost cluster.
#[derive(Clone)]
pub struct RecoverOptions {
    /// The buckets that have the backups.
    pub buckets: Vec<BucketLocation>,
    /// The volumes to restore. Empty means all that have a backup there.
    pub volumes: Vec<String>,
    /// The moment to restore.
    pub at: At,
    /// Whether and when to take the volumes over. A drill copy gets no tokens or proxy groups.
    pub mode: LoadMode,
    /// The key of encrypted volumes, and an admin token of the lost cluster. Without a token, that
    /// of the new cluster is used.
    pub read: ReadOptions,
    /// Goes on if the token does not unlock the backup's tokens, proxy groups and credentials.
    pub without_tokens: bool,
}

/// One volume that [`recover`] restored.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Recovered {
    /// Its name.
    pub volume: String,
    /// The last change that it has, in nanoseconds since 1970.
    #[serde(serialize_with = "serialize::exact_time")]
    pub time: i64,
    /// The position of that change.
    #[serde(serialize_with = "serialize::position")]
    pub position: Position,
    /// The number of files and directories.
    pub inodes: u64,
    /// The number of tokens, stores and proxy groups that were restored with it.
    pub objects: usize,
    /// How many commits of the backup's newest history it lacks. They stay restorable.
    pub dropped_commits: u64,
}

/// A volume that [`recover`] could not restore.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Failed {
    /// Its prefix in the bucket.
    pub volume: String,
    /// Why.
    #[serde(serialize_with = "serialize::error")]
    pub error: Error,
}

/// What [`recover`] did.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Recovery {
    /// The volumes that it restored.
    pub recovered: Vec<Recovered>,
    /// The volumes that the cluster had already. They were left as they are.
    pub present: Vec<String>,
    /// The volumes that it could not restore. The command can be repeated for them.
    pub failed: Vec<Failed>,
    /// The volumes that have objects in the buckets, but no backup there.
    pub skipped: Vec<Failed>,
}

/// Restores volumes into `cluster`, with their quotas, tokens and proxy groups. Each continues in a
/// new epoch, and so does its backup. One volume that fails does not stop the others. `cluster` is
/// the deployment's first meta store, and the volumes of further ones return to those.
///
/// # Errors
///
/// Fails without an admin token, and if a bucket cannot be listed or none has a backup.
pub async fn recover(
    cluster: &Cluster,
    options: &RecoverOptions,
    progress: &dyn Progress,
) -> Result<Recovery> {
    recover_with_sse(cluster, options, None, progress).await
}

/// As [`recover`], and sets the server-side encryption of new objects in the named buckets. A volume
/// whose backup is in a separate bucket keeps the setting of its own bucket.
///
/// # Errors
///
/// Those of [`recover`]. A volume fails if its own bucket rejects a test object with that encryption.
pub async fn recover_with_sse(
    cluster: &Cluster,
    options: &RecoverOptions,
    sse: Option<ServerSideEncryption>,
    progress: &dyn Progress,
) -> Result<Recovery> {
    Box::pin(recover_all(cluster, options, sse, false, progress)).await
}

/// As [`recover`], but also rolls the volumes that `cluster` has already forward or back to the
/// chosen moment. Their present state stays in the backup. Without buckets, the cluster says where
/// the backups of the named volumes are.
///
/// # Errors
///
/// Those of [`recover`]. A volume fails if it is a mirror, or has commits that its backup lacks and
/// the mode is not [`LoadMode::Force`].
pub async fn recover_in_place(
    cluster: &Cluster,
    options: &RecoverOptions,
    progress: &dyn Progress,
) -> Result<Recovery> {
    Box::pin(recover_all(cluster, options, None, true, progress)).await
}

async fn recover_all(
    cluster: &Cluster,
    options: &RecoverOptions,
    sse: Option<ServerSideEncryption>,
    in_place: bool,
    progress: &dyn Progress,
) -> Result<Recovery> {
    let authority = guard::admin(cluster).await?;
    expect_current_nodes(cluster, true).await?;
    let mut read = options.read.clone();
    let token = read.token.get_or_insert_with(|| cluster.token()).clone();
    let backups = if in_place && options.buckets.is_empty() {
        Backups::of_cluster(cluster, options, &token).await?
    } else {
        Backups::search(options, &read).await?
    };
    let mut in_use = cluster.list_volumes().await?;
    in_use.retain(|volume| !volume.is_left_over() && !volume.is_drill());
    let is_backed_up = |it: &v1::Volume| backups.volumes.iter().any(|of| is_same(it, &of.volume));
    // A cluster with volumes of its own has its own admins, who decide which tokens it accepts. Mirrors
    // do not count, because the flags of a rebuilt region bring them back by themselves.
    let is_own = |it: &&v1::Volume| it.mirror.as_ref().is_none_or(|of| of.was_handed_over());
    let mut with_shared = !in_use.iter().any(|it| is_own(&it));
    let is_drill = options.mode == LoadMode::Drill;
    if !in_use.iter().filter(is_own).all(is_backed_up) && !is_drill && !in_place {
        progress.note(
            "note: the cluster has other volumes, so only the volumes' own tokens are restored",
        );
    }
    let access = Lazy::new(ClusterAccess {
        token,
        ..ClusterAccess::same_as(cluster)
    });
    let mut recovery = Recovery {
        failed: backups.failed.clone(),
        skipped: backups.skipped(&in_use),
        ..Recovery::default()
    };
    for found in &backups.volumes {
        let recovered = async {
            let store = match is_drill {
                true => None,
                false => Store::of(cluster, found, &backups, progress).await?,
            };
            let job = Job {
                cluster: store.as_ref().map_or(cluster, |store| &store.cluster),
                options,
                sse: sse.as_ref(),
                in_place,
                read: &read,
                found,
                authority,
                access: access.clone(),
                progress,
            };
            let mut existing = job.cluster.list_volumes().await?;
            existing.retain(|volume| !volume.is_left_over());
            if let Some(present) = existing.iter().find(|it| is_same(it, &found.volume)) {
                return Box::pin(in_place::run(&job, present, in_place)).await;
            }
            let objects = match &store {
                // An interrupted attempt has left the volume unfinished, and the cluster its tokens.
                _ if found.status.is_some() => Vec::new(),
                Some(store) => store.objects(found, &backups, &existing),
                None => backups.objects(found, with_shared),
            };
            Box::pin(job.run(objects)).await.map(Some)
        };
        let volume = found.volume.name.clone();
        match recovered.await {
            Ok(Some(recovered)) => {
                with_shared = false;
                recovery.recovered.push(recovered);
            }
            Ok(None) => recovery.present.push(volume),
            Err(error) => recovery.failed.push(Failed { volume, error }),
        }
    }
    if !is_drill && !recovery.recovered.is_empty() {
        stores::link_all(cluster, progress).await?;
    }
    Ok(recovery)
}
