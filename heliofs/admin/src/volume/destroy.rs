//! Permanently removes a volume and its objects.

mod regions;

use blockstore::{Bucket, StoreOptions};
use heliofs_proto::limits::MIRROR_SILENT_AFTER;
use heliofs_proto::v1;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Cluster;
use serde::Serialize;

use crate::backup::{self, BackupInfo};
use crate::cluster::nodes;
use crate::volume::guard::{self, Authority, Ownership, takeover};
use crate::volume::{ClusterAccess, Lazy, VolumeInfo, deployment, lineage, lookup};

const FORCE_KEEPS: &str = "nothing was changed; --force destroys the volume and keeps its objects";

/// Which of the checks of [`destroy`] to override, and how it reaches other clusters.
#[derive(Clone, Debug, Default)]
pub struct DestroyOptions {
    /// Destroys the volume even if it is mounted or mirrored, or if the bucket or another region
    /// cannot be asked. Objects that may be needed elsewhere are kept.
    pub force: bool,
    /// For a volume that was loaded from a dump: confirms that the dumped cluster will never serve
    /// it again.
    pub source_is_dead: bool,
    /// Access to the volume's other regions. `None` means the target's own token and options.
    pub other_regions: Option<Lazy<ClusterAccess>>,
    /// The deployment's first meta store. If the volume is in another one, this one is asked to free
    /// the name at once. Otherwise it learns of the removal later.
    pub first_meta_store: Option<Lazy<Cluster>>,
}

/// What [`destroy`] removed.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Destroyed {
    /// The volume's name.
    pub destroyed: String,
    /// The number of objects that were deleted.
    pub objects_deleted: u64,
    /// Why the objects in the volume's own bucket were kept, if they were.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub objects_kept: Option<String>,
    /// What kind of volume it was.
    #[serde(skip)]
    pub kind: VolumeKind,
    /// Whether it was or may have been a mirror. The cluster then does not mirror it again until it
    /// is reloaded.
    #[serde(skip)]
    pub needs_reload: bool,
}

/// Whose objects a volume uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeKind {
    /// Its own: it is a source, or a mirror with a replica bucket.
    OwnBucket,
    /// Its source's: it is a mirror without a replica bucket.
    SharedBucket,
    /// The original volume's: it is a drill copy.
    Drill,
}

/// A volume that [`plan`] found unused. Dropping the plan changes nothing.
pub struct Plan<'a> {
    target: &'a Target,
    options: &'a DestroyOptions,
    authority: Authority,
    volume: v1::Volume,
    backup: Option<BackupInfo>,
}

/// Destroys the volume without a confirmation: [`plan`], then [`Plan::execute`].
///
/// # Errors
///
/// Those of both steps.
pub async fn destroy(target: &Target, options: &DestroyOptions) -> Result<Destroyed> {
    plan(target, options).await?.execute().await
}

/// Checks that nobody uses the volume, so that the caller can ask for a confirmation. It changes
/// nothing.
///
/// # Errors
///
/// Fails without an admin token or a leader. Unless [`DestroyOptions::force`] is set, it also fails
/// while the volume is mounted or mirrored, or has a held dump or a backup in another bucket.
pub async fn plan<'a>(target: &'a Target, options: &'a DestroyOptions) -> Result<Plan<'a>> {
    let authority = guard::admin(&target.cluster).await?;
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    let answers = nodes::ask_all(&target.cluster).await?;
    let leader = nodes::leader(&answers).ok_or_else(|| {
        Error::new(
            "the cluster has no leader, and only the leader knows where the volume is mounted",
        )
        .with_kind(ErrorKind::Unavailable)
        .hint("see `heliofs raft status`; try again when a leader is elected")
    })?;
    // Mounts that have followed a planned promotion leave their sessions behind.
    let has_moved = volume.mirror.as_ref().is_some_and(|it| it.sealed);
    let sessions = leader.sessions.iter();
    let sessions: Vec<_> = sessions
        .filter(|session| session.volume == volume.id && (session.connected || !has_moved))
        .collect();
    // A new leader knows who they are when they are back.
    let unknown = sessions.iter().filter(|it| it.host.is_empty()).count();
    if unknown > 0 && volume.mirror.is_none() && !options.force {
        return Err(Error::new(format!(
            "{} may be mounted: {unknown} of its sessions have not reconnected to the new leader yet",
            volume.name
        ))
        .hint("try again later (dead sessions expire after their timeout), or use --force"));
    }
    let mounts: Vec<_> = sessions
        .iter()
        .filter(|session| !session.mount_point.is_empty())
        .map(|session| format!("{}:{}", session.host, session.mount_point))
        .collect();
    if !mounts.is_empty() && !options.force {
        return Err(Error::new(format!("{} is mounted: {}", volume.name, mounts.join(", ")))
            .hint("unmount it there (the session of a dead mount expires after its timeout), or use --force"));
    }
    // The slots of a former source are of the time before it handed the volume over.
    let is_current = volume
        .mirror
        .as_ref()
        .is_none_or(|it| !it.was_handed_over() && !it.drill);
    if is_current && !options.force {
        expect_no_mirrors(target, &volume).await?;
    }
    let backup = backup::settings::written_here(target).await?;
    let is_mirrors = |it: &BackupInfo| {
        it.is_of_mirror && it.state != backup::State::Removing || it.earlier_sets_until.is_some()
    };
    if backup.as_ref().is_some_and(is_mirrors) {
        return Err(Error::new(format!(
            "{} has a backup in its replica bucket",
            volume.name
        ))
        .hint("nothing was changed; remove it first with `heliofs backup rm`"));
    }
    if let Some(backup) = backup
        .as_ref()
        .filter(|it| it.separate_bucket && !options.force)
    {
        return Err(Error::new(format!(
            "the backup in {} needs the objects of {}",
            backup.bucket, volume.name
        ))
        .hint("remove it first with `heliofs backup rm`, or use --force"));
    }
    Ok(Plan {
        target,
        options,
        authority,
        volume,
        backup,
    })
}

impl Plan<'_> {
    /// The volume that would be destroyed.
    pub fn volume(&self) -> VolumeInfo {
        VolumeInfo::from(&self.volume)
    }

    /// Removes the metadata, then deletes the objects if they are provably this volume's.
    ///
    /// # Errors
    ///
    /// Unless [`DestroyOptions::force`] is set, it fails without a change if another cluster may
    /// need the objects. If deleting them fails, the volume is already gone, and the error says so.
    pub async fn execute(self) -> Result<Destroyed> {
        let Self {
            target,
            options,
            authority,
            volume,
            backup,
        } = self;
        let storage = volume.storage.clone().unwrap_or_default();
        let epoch = volume.position.map_or(0, |position| position.epoch);
        let mut destroyed = Destroyed {
            destroyed: volume.name.clone(),
            objects_deleted: 0,
            objects_kept: None,
            kind: VolumeKind::OwnBucket,
            needs_reload: volume.mirror.is_some() || epoch > 0,
        };
        if lookup::borrows_bucket(&volume) || lookup::demotion(&volume).is_some() {
            // The objects are those of the source, or of a later history.
            remove_metadata(options, target, &volume).await?;
            if lookup::demotion(&volume).is_some() {
                let why = "the backup or another cluster has a later history of the volume";
                destroyed.objects_kept = Some(why.to_owned());
                return Ok(destroyed);
            }
            destroyed.kind = match volume.is_drill() {
                true => VolumeKind::Drill,
                false => VolumeKind::SharedBucket,
            };
            return Ok(destroyed);
        }
        let bucket = Bucket::open(&storage, lookup::prefix(&volume), &StoreOptions::default());
        let mut ownership = match &bucket {
            Ok(bucket) => guard::ownership(authority, &volume, bucket).await,
            Err(error) => Err(error.clone()),
        };
        if let Err(error) = &ownership
            && !options.force
        {
            return Err(Error::new(format!(
            "cannot tell from the volume's bucket whether its objects are needed elsewhere: {error}"
        ))
        .hint(FORCE_KEEPS));
        }
        let unneeded = async {
            if let (Ok(bucket), Ok(Ownership::Ours(_))) = (&bucket, &ownership)
                && !options.source_is_dead
                && let Some(takeover) = takeover::unconfirmed(bucket).await?
            {
                return Err(takeover.rejection());
            }
            if matches!(ownership, Ok(Ownership::Ours(_))) {
                let current = lineage::expect_current(&target.cluster, &volume).await;
                current.map_err(|doubt| doubt.hint(FORCE_KEEPS))?;
            }
            expect_unneeded(options, target, &volume).await
        };
        match unneeded.await {
            Ok(()) => {}
            Err(doubt) if options.force => {
                ownership = Ok(Ownership::NotOurs(doubt.message().to_owned()))
            }
            Err(doubt) => return Err(doubt),
        }
        if backup.is_some() && matches!(ownership, Ok(Ownership::Ours(_))) {
            // Otherwise the leader could store a file after the prefix was emptied.
            match backup::settings::remove(target).await {
                Err(error) if !options.force => return Err(error.context("remove the backup")),
                Err(error) => tracing::warn!(%error, "files of the backup may stay in its bucket"),
                Ok(_) => {}
            }
        }
        // Metadata first: were it last, an interruption would leave files without data. What this order may leave behind are
        // objects that nobody refers to, and the marker that tells whose they were.
        remove_metadata(options, target, &volume).await?;
        let objects = match ownership {
            Ok(Ownership::Ours(owned)) => owned.delete_all().await,
            Ok(Ownership::NotOurs(why)) => {
                destroyed.objects_kept = Some(why);
                return Ok(destroyed);
            }
            Err(error) => Err(error),
        };
        destroyed.objects_deleted = objects.map_err(|error| {
            Error::new(format!(
                "the volume is gone, but its objects in {} could not all be deleted: {error}",
                storage.bucket
            ))
            .hint(format!(
                "if no other cluster uses them, delete the objects below `{}/` in the bucket",
                lookup::prefix(&volume)
            ))
        })?;
        Ok(destroyed)
    }
}

/// Removes the metadata, and frees the name in the whole deployment.
async fn remove_metadata(
    options: &DestroyOptions,
    target: &Target,
    volume: &v1::Volume,
) -> Result<()> {
    let first = options
        .first_meta_store
        .as_ref()
        .map(Lazy::get)
        .transpose()?;
    target.cluster.destroy_volume(volume.id.into()).await?;
    if let Some(first) = first
        && first.peers() != target.url.peers
        && let Err(failure) = deployment::placed(&first).await
    {
        tracing::warn!(
            why = failure.message(),
            "cannot notify the first meta store; it will learn of the removal later"
        );
    }
    Ok(())
}

/// Fails while mirrors follow the volume: they may read its bucket, also when one of them was promoted.
async fn expect_no_mirrors(target: &Target, volume: &v1::Volume) -> Result<()> {
    let mut slots = target.cluster.list_slots(Some(&target.volume)).await?;
    if let Some(mirror) = &volume.mirror {
        // Its source's slot is left over from a promotion, and so is one that has fallen silent in
        // an earlier epoch.
        let epoch = volume.position.unwrap_or_default().epoch;
        slots.retain(|status| {
            let is_silent = u128::from(status.silent_ms) > MIRROR_SILENT_AFTER.as_millis();
            status.slot.as_ref().is_some_and(|slot| {
                let is_old = is_silent && slot.applied.unwrap_or_default().epoch < epoch;
                let is_mirrors = ![0, mirror.source_cluster].contains(&slot.cluster_id) && !is_old;
                is_mirrors || slot.is_hold() && !slot.replicated
            })
        });
    }
    let slots: Vec<_> = slots.into_iter().filter_map(|it| it.slot).collect();
    if let Some(hold) = slots.iter().find(|it| it.is_hold()) {
        let why = format!(
            "the dump `{}` holds the objects of {}",
            hold.name, target.volume
        );
        return Err(Error::new(why).hint("release it with `heliofs mirror delete`, or use --force"));
    }
    let mirrors: Vec<_> = slots.into_iter().map(|slot| slot.name).collect();
    if mirrors.is_empty() {
        return Ok(());
    }
    Err(Error::new(format!(
        "{} is mirrored, and its mirrors may read its objects: {}",
        target.volume,
        mirrors.join(", ")
    ))
    .hint("destroy them first (`heliofs mirror delete` removes the slot of one that no longer exists), or use --force"))
}

/// Fails if another region needs the objects, or may. A promotion during a partition cannot mark
/// this region's bucket, so the markers alone do not rule that out.
async fn expect_unneeded(
    options: &DestroyOptions,
    target: &Target,
    volume: &v1::Volume,
) -> Result<()> {
    let access = options.other_regions.clone();
    let access = access.unwrap_or_else(|| Lazy::new(ClusterAccess::same_as(&target.cluster)));
    regions::expect_independent(&access, target, volume).await
}

#[cfg(test)]
mod tests {
    use serde_json::{json, to_value};

    use super::*;

    #[test]
    fn the_json_form_names_kept_objects_only_if_there_are_some() {
        let mut destroyed = Destroyed {
            destroyed: "photos".to_owned(),
            objects_deleted: 0,
            objects_kept: None,
            kind: VolumeKind::OwnBucket,
            needs_reload: true,
        };
        let mut expected = json!({ "destroyed": "photos", "objects_deleted": 0 });
        assert_eq!(to_value(&destroyed).unwrap(), expected);
        destroyed.objects_kept = Some("why".to_owned());
        expected["objects_kept"] = json!("why");
        assert_eq!(to_value(&destroyed).unwrap(), expected);
    }
}
