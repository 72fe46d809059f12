//! Disaster recovery: restores volumes from their backups into a cluster that lacks them.

mod search;
mod stores;

use blockstore::object::backend::layout::Layout;
use blockstore::{Bucket, StoreError};
use heliofs_backup::catalog::Contents;
use heliofs_backup::{Archive, Replica};
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, AdminObject, StorageConfig};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Cluster;
use mirror_sync::fence;
use serde::Serialize;

use self::search::{Backups, is_same};
use self::stores::Store;
use super::origin::{Found, Part};
use super::past::send;
use super::time::show_exact;
use super::workspace::Workspace;
use super::{At, ReadOptions, failure, location};
use crate::progress::Progress;
use crate::volume::format::BucketLocation;
use crate::volume::load::source::{Former, Succession};
use crate::volume::load::{LoadMode, expect_current_nodes, reachable_second, retained};
use crate::volume::storage::store_options;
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
    let authority = guard::admin(cluster).await?;
    expect_current_nodes(cluster, true).await?;
    let mut read = options.read.clone();
    let token = read.token.get_or_insert_with(|| cluster.token()).clone();
    let backups = Backups::search(options, &read).await?;
    let mut in_use = cluster.list_volumes().await?;
    in_use.retain(|volume| !volume.is_left_over() && !volume.is_drill());
    let is_backed_up = |it: &v1::Volume| backups.volumes.iter().any(|of| is_same(it, &of.volume));
    // A cluster with volumes has its own admins, who decide which tokens it accepts.
    let mut with_shared = in_use.is_empty();
    let is_drill = options.mode == LoadMode::Drill;
    if !in_use.iter().all(is_backed_up) && !is_drill {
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
                authority,
                access: access.clone(),
                progress,
            };
            let mut existing = job.cluster.list_volumes().await?;
            existing.retain(|volume| !volume.is_left_over());
            match existing.iter().find(|it| is_same(it, &found.volume)) {
                Some(it) if it.mirror.is_none() || is_drill => return Ok(None),
                Some(copy) => {
                    let why = format!("the cluster has a read-only copy of it, `{}`", copy.name);
                    return Err(Error::new(why).hint(
                        "promote it if it is a mirror, or remove it with `heliofs destroy`",
                    ));
                }
                None => {}
            }
            let objects = match &store {
                Some(store) => store.objects(found, &backups, &existing),
                None => backups.objects(found, with_shared),
            };
            job.run(found, &read, objects).await.map(Some)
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

/// What the recoveries of all volumes share.
struct Job<'a> {
    cluster: &'a Cluster,
    options: &'a RecoverOptions,
    authority: guard::Authority,
    /// Admin access to the lost cluster, in case it is alive.
    access: Lazy<ClusterAccess>,
    progress: &'a dyn Progress,
}

impl Job<'_> {
    async fn run(
        &self,
        found: &Found,
        read: &ReadOptions,
        objects: Vec<AdminObject>,
    ) -> Result<Recovered> {
        let (options, name) = (self.options, &found.volume.name);
        let drill = options.mode == LoadMode::Drill;
        if found.secrets.is_none() && !options.without_tokens && !drill {
            let why = "the token was not an admin token of the lost cluster, so it does not unlock \
                       the backup's tokens and proxy groups";
            return Err(Error::new(why).with_kind(ErrorKind::PermissionDenied).hint(
                "pass one with --source-token-file, or recover only the files with --without-tokens",
            ));
        }
        let part = found.current().await.map_err(failure)?;
        let bucket = Bucket::open(&found.storage(), found.prefix(), &store_options())?;
        bucket.check_owner().await?;
        if let Some(moved) = bucket.moved_to().await? {
            return Err(Error::new(format!("the volume has moved to {moved}"))
                .hint("recover it from that bucket"));
        }
        let succession = self.succeed(found, &part, &bucket).await?;
        let uuid = part.archive.bucket().owner().await?.unwrap_or_default();
        if options.at == At::Latest {
            expect_current(found, &part, &uuid, &bucket).await?;
        }
        let key = found.key(read)?;
        let workspace = Workspace::create(read.scratch.as_deref())?;
        let rewound = found.rewind(&options.at, key.clone(), &workspace, self.progress);
        let (mut replica, contents) = rewound.await?;
        let recipient = key.map(|key| key.recipient()).unwrap_or_default();
        continue_backup(&mut replica, &contents, recipient, succession.epoch).map_err(failure)?;
        let (at, inodes) = (replica.at(), replica.inodes().map_err(failure)?);
        let saved = found.secrets.clone().unwrap_or_default();
        let second = found.volume.second.clone();
        let begin = v1::LoadBegin {
            volume: found.volume.id,
            name: name.clone(),
            storage: Some(
                self.to_store(
                    found.storage(),
                    saved.volume.and_then(|it| it.storage),
                    found,
                )
                .await?,
            ),
            second: reachable_second(second, found.prefix(), self.progress).await,
            backup_store: match part.contents.catalog.separate_bucket {
                true => {
                    let named = StorageConfig {
                        uuid,
                        ..part.bucket.clone()
                    };
                    Some(self.to_store(named, saved.store, found).await?)
                }
                false => None,
            },
            block_store: found.volume.block_store.clone(),
            prefix: found.prefix().to_owned(),
            epoch: succession.epoch,
            drill,
            objects: if drill { Vec::new() } else { objects },
            ..v1::LoadBegin::default()
        };
        let objects = begin.objects.len();
        send(self.cluster, begin, replica).await?;
        succession
            .complete(self.authority, found.volume.id, self.progress)
            .await?;
        if found.volume.fence.is_some() && !drill {
            self.progress.note(&format!(
                "note: {name} continues without its fence store; add it again with `heliofs config --fence-store`"
            ));
        }
        Ok(Recovered {
            volume: name.clone(),
            time: at.time,
            position: at.position,
            inodes,
            objects,
        })
    }

    /// Applies the guards against taking over a volume that another cluster writes.
    async fn succeed<'a>(
        &'a self,
        found: &Found,
        part: &Part,
        bucket: &'a Bucket,
    ) -> Result<Succession<'a>> {
        let newest = part.contents.epoch().0;
        if let Some(store) = &found.volume.fence
            && self.options.mode == LoadMode::Checked
        {
            expect_no_promotion(store, found, newest).await?;
        }
        let former = Former {
            name: found.volume.name.clone(),
            uuid: found.storage().uuid,
            epoch: newest,
            nodes: match &found.secrets {
                Some(secrets) => secrets.nodes.clone(),
                None => part.contents.catalog.nodes.clone(),
            },
            // Anyone who can write to the bucket can choose the addresses in the clear catalog.
            access: found.secrets.as_ref().map(|_| self.access.clone()),
        };
        Succession::begin(self.options.mode, former, bucket, self.cluster).await
    }

    /// The bucket with the credentials that the cluster is to store: the saved ones while they work,
    /// because an operator's own may allow much more.
    async fn to_store(
        &self,
        used: StorageConfig,
        saved: Option<StorageConfig>,
        found: &Found,
    ) -> Result<StorageConfig> {
        let service = |it: &StorageConfig| Layout::of(&it.storage).service.to_owned();
        let why = match saved.filter(|it| service(it) == service(&used)) {
            None => "has no saved credentials that could be read",
            Some(saved) => {
                let kept = StorageConfig {
                    access_key: saved.access_key,
                    secret_key: saved.secret_key,
                    ..used.clone()
                };
                // Without credentials, each host uses its own identity.
                if kept == used || kept.secret_key.is_empty() {
                    return Ok(kept);
                }
                let bucket = Bucket::open(&kept, found.prefix(), &Archive::options())?;
                match bucket.check_owner().await {
                    Err(StoreError::Denied { .. }) => "rejects the saved credentials",
                    checked => return Ok(checked.map(|()| kept)?),
                }
            }
        };
        if !used.secret_key.is_empty() {
            self.progress.note(&format!(
                "note: {} {why}, so the cluster stores the given ones. `heliofs config` changes them",
                used.bucket
            ));
        }
        Ok(used)
    }
}

/// Fails if the backup has continued in another bucket. `uuid` is in the marker of this one.
async fn expect_current(found: &Found, part: &Part, uuid: &str, own: &Bucket) -> Result<()> {
    let epoch = part.contents.epoch();
    let moved = location::find(own).await?;
    let moved = moved.filter(|it| it.epoch >= epoch.0 && it.uuid != uuid);
    let mut current = moved.map(|it| it.bucket);
    if current.is_none() && part.contents.catalog.separate_bucket {
        // After a promotion or a load, it continues in the volume's own bucket.
        match Part::open(&found.storage(), found.prefix()).await {
            Ok(it) if it.contents.epoch() > epoch => current = Some(it.bucket.bucket),
            Ok(_) | Err(heliofs_backup::Error::Absent(_)) => {}
            Err(error) => tracing::warn!(%error, "cannot look for a later backup"),
        }
    }
    let Some(current) = current else {
        return Ok(());
    };
    let last = part.contents.windows().pop().map_or(0, |it| it.last.time);
    Err(Error::new(format!("the backup has moved to {current}")).hint(format!(
        "recover from that bucket. If it is lost, --at {} restores the last moment of this one, \
         with the tokens of that time",
        show_exact(last)
    )))
}

/// A mirror that was promoted during a partition has marked the fence store, but not this bucket.
async fn expect_no_promotion(store: &v1::FenceStore, found: &Found, epoch: u32) -> Result<()> {
    let consent = "nothing was changed. If no other cluster will ever serve the volume again, use \
                   --i-know-the-source-is-dead";
    let unknown = |why: String| {
        Error::new(format!("cannot tell whether a mirror was promoted: {why}")).hint(consent)
    };
    if found.secrets.is_none() {
        return Err(unknown("the fence store's address is locked".to_owned()));
    }
    let register = fence::open(store, found.prefix()).map_err(|it| unknown(it.to_string()))?;
    match fence::holder(&register, found.volume.id).await {
        Ok(Some(marker)) if marker.epoch > epoch => {
            let why = format!("the cluster at {} has taken the volume over", marker.url);
            Err(Error::new(why).hint(consent))
        }
        Ok(_) => Ok(()),
        Err(error) => Err(unknown(error.to_string())),
    }
}

/// Gives the restored volume the newest retention, so that every moment stays restorable.
fn continue_backup(
    replica: &mut Replica,
    contents: &Contents,
    recipient: String,
    epoch: u32,
) -> heliofs_backup::Result<()> {
    let mut retention = retained::merge(replica.retention()?, contents.retention(), &recipient);
    retention.recovered_epoch = epoch;
    replica.set_retention(retention)
}
