//! Rolls a volume forward or back to a moment of its backup, in the cluster that has it.
//!
//! The volume becomes read-only, its last commits reach the backup, and the records of the moment
//! replace its own in one step. A new epoch follows, so the state that it leaves stays restorable.

use std::time::Duration;

use heliofs_backup::lineage::{Lineage, Standing};
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, admin_object::Is};
use heliofs_sdk::{Error, ErrorKind, Result};

use super::Recovered;
use super::job::Job;
use crate::backup::origin::catch_up;
use crate::backup::state::wait_for;
use crate::backup::{At, Origin, failure};
use crate::volume::guard::takeover;
use crate::volume::load::LoadMode;
use crate::volume::load::source::Succession;
use crate::volume::lookup::target;
use crate::volume::{lineage, lookup, snapshot, unstored};

/// How long mounts may take to flush, and the leader to upload the last commits.
const FLUSH_WITHIN: Duration = Duration::from_secs(30);

/// What an operator sees while the command runs, or after it was interrupted.
const REASON: &str = "`heliofs backup recover --in-place` is replacing the volume's metadata; if it \
                      was interrupted, repeat it, without --at to keep the present state";

/// Recovers `present`, the cluster's own copy of the volume. `is_allowed` is the consent to replace
/// it. Returns `None` if it has the wanted state already.
pub(super) async fn run(
    job: &Job<'_>,
    present: &v1::Volume,
    is_allowed: bool,
) -> Result<Option<Recovered>> {
    let (options, name) = (job.options, &present.name);
    let is_latest = options.at == At::Latest;
    if options.mode == LoadMode::Drill && is_latest {
        return Ok(None);
    }
    if options.mode == LoadMode::Drill {
        return Err(
            Error::new(format!("the cluster has the volume already, as `{name}`"))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("use another cluster for the drill, or `heliofs mount --at`"),
        );
    }
    if present.mirror.iter().any(|it| !it.was_handed_over()) {
        return Err(
            Error::new(format!("the cluster has a read-only copy of it, `{name}`"))
                .hint("promote it if it is a mirror, or remove it with `heliofs destroy`"),
        );
    }
    let (part, bucket) = job.open().await?;
    if part.is_set() && part.uuid.as_ref() != present.storage.as_ref().map(|it| &it.uuid) {
        return Err(Error::new(format!(
            "the objects of a mirror's backup are in its replica bucket, which `{name}` does not use"
        ))
        .hint("nothing was changed; copy files from `heliofs mount --at` with `heliofs sync -a`, or recover into a new cluster"));
    }
    let mut present = lookup::find(job.cluster, name).await?;
    let mut survey = job.survey(&present, &part).await;
    // The volume may have moved, or got a fence store, in the history that the cluster lacks.
    if present.mirror.is_some() {
        survey
            .lineage
            .merge(job.survey(&job.found.volume, &part).await.lineage);
    }
    let claim = lineage::claim(job.cluster, name, &survey.lineage).await?;
    let standing = survey.lineage.standing(claim);
    let is_current = standing == Standing::Current;
    if is_latest && is_current && present.mirror.is_none() {
        return Ok(None);
    }
    let is_roll_forward = is_latest && matches!(standing, Standing::Behind(_));
    if !is_allowed && !is_roll_forward {
        return Err(Error::new(format!("the cluster has the volume already, as `{name}`"))
            .with_kind(ErrorKind::AlreadyExists)
            .hint("nothing was changed; --in-place rolls the whole volume to that moment, and `heliofs restore --at` copies files from it"));
    }
    job.check_location(&survey, &part, true)?;
    let mut former = job.former(&part);
    // A copy of a disk has the id of a cluster that may still run at other addresses.
    let ours = takeover::addresses(job.cluster).await?;
    let is_owner = match standing {
        Standing::Current => present.mirror.is_none() || lookup::demotion(&present).is_some(),
        Standing::Behind(_) => former.nodes.iter().all(|it| ours.contains(it)),
        Standing::Succeeded { .. } => false,
    };
    let mut known = survey.lineage.clone();
    former.epoch = former.epoch.max(present.position.unwrap_or_default().epoch);
    // The new epoch would outrank a successor that the unreadable evidence shows.
    if let Some(doubt) = survey
        .doubts
        .first()
        .filter(|_| options.mode == LoadMode::Checked)
    {
        return Err(Error::new(format!(
            "cannot tell whether a mirror was promoted: {doubt}"
        ))
        .hint("nothing was changed; if none was, use --i-know-the-source-is-dead"));
    }
    // A cluster that succeeds itself has no other one to ask.
    let mode = if is_owner {
        LoadMode::Force
    } else {
        options.mode
    };
    let mut succession = Succession::begin(mode, former, survey, &bucket, job.cluster).await?;
    succession.replaces = true;
    catch_up(
        &Origin::Cluster(target(job.cluster, name)),
        job.found,
        &options.at,
    )
    .await?;
    let replayed = job.replay().await?;
    if present.mirror.is_none() {
        let time = replayed.replica.at().time;
        if let Err(error) = name_later_snapshots(job, name, time).await {
            let why = error.message();
            job.progress.note(&format!(
                "note: cannot tell which snapshots this drops: {why}"
            ));
        }
    }
    let status = lineage::backup_status(job.cluster, name).await?;
    let mut begin = v1::LoadBegin {
        name: name.clone(),
        replace: true,
        ..v1::LoadBegin::default()
    };
    if is_current {
        (begin.volume, begin.prefix) = (present.id, lookup::prefix(&present).to_owned());
        (begin.storage, begin.second) = (present.storage.clone(), present.second.clone());
        begin.backup_store = lineage::separate_bucket(status.as_ref()).cloned();
    } else {
        begin = v1::LoadBegin {
            name: begin.name,
            replace: true,
            ..job.describe(&part, &bucket).await?
        };
        let saved = job.found.secrets.as_ref().and_then(|it| it.volume.as_ref());
        present.fence = match saved {
            Some(saved) => saved.fence.clone(),
            None => present.fence.or(part.contents.volume().fence),
        };
    }
    let stopped = stop(job, &present).await?;
    let prepared = async {
        if present.mirror.is_none() && is_current {
            expect_unchanged(job, &present, stopped).await?;
        }
        let retention = settle(job, &present, stopped, &mut known).await?;
        if retention
            .horizon
            .iter()
            .any(|it| it.at() > replayed.replica.at().position)
        {
            return Err(match part.is_set() {
                true => Error::new("only the backup that this region kept as a mirror has that moment, and it cannot roll a volume back")
                    .hint("nothing was changed; copy files from it with `heliofs restore --at`, or recover into a new cluster"),
                false => Error::new("that moment has just left the retention period"),
            });
        }
        succession.learn(known);
        match &present.fence {
            // The marker names this cluster, whose leader raises its epoch.
            Some(store) if is_owner && store.store.is_some() => {
                succession.fence = Some(store.clone())
            }
            _ => succession.take_fence(&present, job.progress).await?,
        }
        Ok(retention)
    };
    let retention = match prepared.await {
        Err(error) if present.mirror.is_none() && is_current => {
            job.cluster.take_volume_back(name, "", stopped).await?;
            return Err(error);
        }
        prepared => prepared?,
    };
    let loaded = job.load(begin, replayed, retention, succession).await;
    let recovered = loaded.map_err(|error| {
        error.hint("nothing is lost, but the volume may be read-only: repeat the command")
    })?;
    if !is_current {
        report_tokens(job).await?;
    }
    let slots = job.cluster.list_slots(Some(name)).await?;
    for slot in slots
        .into_iter()
        .filter_map(|it| it.slot)
        .filter(|it| it.cluster_id != 0)
    {
        job.progress.note(&format!(
            "note: if the mirror {} has commits that were dropped, it keeps serving them until you \
             run `heliofs mirror reload` there",
            slot.name
        ));
    }
    Ok(Some(recovered))
}

/// The volume was writable during the replay. The load would undo a new passphrase or new
/// credentials, and begin the same epoch as another recovery.
async fn expect_unchanged(job: &Job<'_>, before: &v1::Volume, stopped: Position) -> Result<()> {
    let now = lookup::find(job.cluster, &before.name).await?;
    let epoch = before.position.unwrap_or_default().epoch;
    if (&now.storage, &now.second, stopped.epoch.0) != (&before.storage, &before.second, epoch) {
        return Err(Error::new(
            "another command has changed the volume's bucket, keys or epoch meanwhile",
        )
        .hint("its changes stay, and nothing was rolled back; repeat the command"));
    }
    Ok(())
}

/// Snapshots are part of the metadata, so a rollback drops those from after its `time`.
async fn name_later_snapshots(job: &Job<'_>, volume: &str, time: i64) -> Result<()> {
    let snapshots = snapshot::list(&target(job.cluster, volume), false).await?;
    for dropped in snapshots.iter().filter(|it| it.created > time) {
        job.progress.note(&format!(
            "warning: this drops the later snapshot `{}`; `heliofs restore --at` can copy it until \
             the backup's retention period ends",
            dropped.name
        ));
    }
    Ok(())
}

/// Flushes all mounts and makes the volume read-only. Returns its last position.
async fn stop(job: &Job<'_>, present: &v1::Volume) -> Result<Position> {
    if present.mirror.is_some() {
        return Ok(present.position.unwrap_or_default().into());
    }
    let demote = v1::DemoteVolumeRequest {
        volume: present.name.clone(),
        reason: REASON.to_owned(),
        lose_unstored: job.options.mode == LoadMode::Force,
        ..v1::DemoteVolumeRequest::default()
    };
    let demoted = job
        .cluster
        .demote_volume_within(demote, FLUSH_WITHIN)
        .await?;
    let unflushed = unstored::show(&demoted.unstored);
    let Some(position) = demoted.position else {
        return Err(
            Error::new(format!("{unflushed}: nothing was changed")).hint(format!(
                "--force goes on without that data; {}",
                unstored::HINT
            )),
        );
    };
    if !unflushed.is_empty() {
        job.progress.note(&format!("warning: {unflushed}"));
    }
    Ok(position.into())
}

/// Makes sure that the backup has the volume up to `stopped`. Adds its last commits to `known`,
/// and returns the newest retention.
async fn settle(
    job: &Job<'_>,
    present: &v1::Volume,
    stopped: Position,
    known: &mut Lineage,
) -> Result<v1::Retention> {
    let name = &present.name;
    let demoted = lookup::find(job.cluster, name).await?;
    if present.mirror.is_none() && lookup::demotion(&demoted).is_none() {
        return Err(
            Error::new("the nodes run a release that cannot recover a volume in place")
                .hint("upgrade all metadata nodes first"),
        );
    }
    let has_ended = |it: &v1::BackupStatus| {
        (it.progress.as_ref()).is_none_or(|it| it.uploaded == Some(stopped.into()))
    };
    let status = wait_for(&target(job.cluster, name), FLUSH_WITHIN, has_ended).await?;
    let part = job.found.current().await.map_err(failure)?;
    known.merge(part.lineage());
    if !known.continues(stopped) || !has_state(job, &demoted, stopped).await? {
        let why = format!(
            "the backup's newest history lacks commits of this cluster, which is at position {stopped}"
        );
        if job.options.mode != LoadMode::Force {
            return Err(Error::new(why).hint(
                "nothing was changed; if the backup is only late, try again. Otherwise copy the \
                 files that you need from a mount, and use --force to drop those commits",
            ));
        }
        job.progress
            .note(&format!("warning: {why}, and they are lost"));
    }
    let is_newest = known.newest().is_none_or(|it| it.position == stopped);
    let retention = status.retention.filter(|_| is_newest);
    Ok(retention.unwrap_or_else(|| part.contents.retention()))
}

/// Whether the backup has the cluster's own commit at `stopped`, or once had it. After a rollback of
/// its disks, the cluster may have made other commits at positions that the backup has too.
async fn has_state(job: &Job<'_>, volume: &v1::Volume, stopped: Position) -> Result<bool> {
    let status = job.cluster.mirror_status(Some(&volume.name)).await?;
    let time = status.first().map_or(0, |it| it.applied_time);
    let last = heliofs_backup::index::Point {
        position: stopped,
        time,
    };
    let current = job.found.current().await.map_err(failure)?.contents;
    if current.has_passed(last) {
        return Ok(true);
    }
    let former = job.found.former(job.progress).await;
    Ok(former.iter().any(|part| part.contents.has_passed(last)))
}

/// The cluster keeps its own tokens, because either side may have revoked one that the other has.
async fn report_tokens(job: &Job<'_>) -> Result<()> {
    let Some(saved) = &job.found.secrets else {
        return Ok(());
    };
    let own = job.cluster.list_objects("token", None).await?;
    for (has, lacks, what) in [
        (
            &saved.objects,
            &own,
            "were not restored, so create them again if you need them",
        ),
        (
            &own,
            &saved.objects,
            "are not in the backup, so check whether they should be revoked",
        ),
    ] {
        let tokens = has.iter().filter(|it| matches!(it.is, Some(Is::Token(_))));
        // The cluster registers its own secret by itself.
        let tokens = tokens.filter(|it| it.name != "cluster-secret");
        let only = tokens.filter(|it| lacks.iter().all(|other| other.name != it.name));
        let names: Vec<_> = only.map(|it| it.name.as_str()).collect();
        if !names.is_empty() {
            job.progress
                .note(&format!("note: these tokens {what}: {}", names.join(", ")));
        }
    }
    Ok(())
}
