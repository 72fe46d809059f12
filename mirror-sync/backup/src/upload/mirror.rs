//! What differs for the backup that a mirror keeps in its replica bucket.
//!
//! Its retention is a local record, and moves by this cluster's clock alone. Its files say nothing
//! about the volume's lineage, so they never demote a cluster.

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::Duration;

use blockstore::Bucket;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, mirror_backup_change::Change};
use meta_server::backup::Source;

use super::writer::Writer;
use super::{Duty, Job, LOOK_EVERY, Term};
use crate::error::{Error, Result};
use crate::index::Point;
use crate::sets;

/// The record has about this many uploads at most, however long the retention period is.
const UPLOADS_MAX: u32 = 128;

fn period(backup: &v1::MirrorBackup) -> Duration {
    Duration::from_secs(
        backup
            .settings
            .as_ref()
            .map_or(0, |it| it.retention_seconds),
    )
}

fn job_for(source: &Source, volume: &v1::Volume, set: i64, duty: Duty) -> Option<Job> {
    let epoch = source.node().state.head(VolumeId(volume.id))?.0.epoch;
    Some(Job {
        set: Some(set),
        ..Job::new(volume.clone(), epoch, duty)?
    })
}

/// A mirror's bucket becomes its source's if that is recovered from it, and the sets there too.
fn shares_bucket(volume: &v1::Volume) -> bool {
    volume.mirror.is_some() && volume.second.is_none()
}

/// The job of writing the volume's open set.
pub(super) fn job(source: &Source, volume: &v1::Volume) -> Option<Job> {
    if shares_bucket(volume) {
        return None;
    }
    let backup = source.node().state.mirror_backup(VolumeId(volume.id))?;
    let duty = Duty::Write(backup.settings.clone()?.recipient);
    job_for(source, volume, backup.open_set()?.began, duty)
}

/// Fails unless the job's set is still open. All that was read before the call is then of that set.
pub(super) fn open(writer: &Writer<'_>) -> Result<v1::MirrorBackup> {
    let backup = writer
        .term
        .source
        .node()
        .state
        .mirror_backup(writer.job.volume);
    backup
        .filter(|it| it.open_set().map(|set| set.began) == writer.job.set)
        .ok_or_else(|| Error::local("the backup continues with another checkpoint"))
}

/// Fails unless this node leads, and no cluster has been recovered from the bucket.
pub(super) async fn expect_keeper(term: &Term, job: &Job, bucket: &Bucket) -> Result {
    let epoch = bucket.epoch().await?;
    if epoch > job.epoch.0 {
        return Err(Error::Local(format!(
            "another cluster has continued the volume from this bucket, in epoch {epoch}"
        )));
    }
    if !term.source.leads(term.number).await {
        return Err(Error::local(
            "this node cannot confirm that it is the leader",
        ));
    }
    Ok(())
}

pub(super) async fn change(term: &Term, job: &Job, change: Change) -> Result {
    let changed = term
        .source
        .change_set(job.volume, job.set.unwrap_or_default(), change);
    changed.await.map_err(Error::local)
}

/// Records how far the set reaches now, so that the horizon can move there one period later.
pub(super) async fn note_upload(writer: &Writer<'_>) -> Result {
    let backup = open(writer)?;
    let (Some(set), Some(window)) = (backup.open_set(), writer.windows().pop()) else {
        return Ok(());
    };
    let seen = writer.term.source.expiry(Duration::ZERO);
    let is_due = match set.uploads.last() {
        Some(last) => {
            Duration::from_nanos(seen.abs_diff(last.seen)) >= period(&backup) / UPLOADS_MAX
                && last.moment.iter().all(|it| it.at() < window.last.position)
        }
        None => !set.is_restorable || set.horizon.iter().all(|it| it.at() < window.last.position),
    };
    if !is_due {
        return Ok(());
    }
    let moment = Some(window.last.into());
    let upload = Change::Uploaded(v1::BackupUpload { moment, seen });
    change(writer.term, writer.job, upload).await
}

/// The newest moment that the set had by this cluster's `time`. The source's stamps play no part.
pub(super) fn horizon_at(writer: &Writer<'_>, time: i64) -> Result<Option<Point>> {
    let backup = open(writer)?;
    let uploads = backup.open_set().into_iter().flat_map(|set| &set.uploads);
    let expired = uploads.take_while(|it| it.seen <= time).last();
    Ok(expired.and_then(|it| it.moment.as_ref()).map(Point::from))
}

/// Deletes the sets and drops the keys that have expired. Runs until dropped.
pub(super) async fn expire_sets(term: Term) -> Infallible {
    let mut failing = HashSet::new();
    loop {
        for volume in term.source.node().state.volumes() {
            match expire(&term, &volume).await {
                Ok(()) => drop(failing.remove(&volume.id)),
                Err(error) if failing.insert(volume.id) => tracing::warn!(
                    volume = volume.name,
                    %error,
                    "cannot delete expired files of the mirror's backup; their objects stay too"
                ),
                Err(_) => {}
            }
        }
        tokio::time::sleep(if failing.is_empty() {
            LOOK_EVERY
        } else {
            super::RETRY.1
        })
        .await;
    }
}

async fn expire(term: &Term, volume: &v1::Volume) -> Result {
    let (source, id) = (&term.source, VolumeId(volume.id));
    let Some(backup) = source.node().state.mirror_backup(id) else {
        return Ok(());
    };
    let expiry = source.expiry(period(&backup));
    // An outage must not release the last moment that can be restored.
    let has_successor = backup.open_set().is_none_or(|set| set.is_restorable);
    let has_expired = |ended: i64| ended != 0 && ended < expiry && has_successor;
    for set in &backup.sets {
        let job = job_for(source, volume, set.began, Duty::Remove);
        let Some(job) = job.filter(|_| backup.is_removing || has_expired(set.ended)) else {
            continue;
        };
        if !shares_bucket(volume) {
            delete_set(term, &job, set.began).await?;
        }
        change(term, &job, Change::Deleted(true)).await?;
    }
    if backup.keys.iter().any(|it| has_expired(it.retired)) {
        let changed = source.change_set(id, 0, Change::ExpireKeys(expiry));
        changed.await.map_err(Error::local)?;
    }
    Ok(())
}

async fn delete_set(term: &Term, job: &Job, began: i64) -> Result {
    let archive = job.open(&job.own).await?;
    loop {
        // An upload of the stopped writer may still arrive.
        let index = archive.list().await?;
        expect_keeper(term, job, archive.bucket()).await?;
        if index.0.is_empty() {
            break;
        }
        archive.clear(&index).await?;
    }
    sets::unmark(archive.bucket(), began).await?;
    Ok(())
}
