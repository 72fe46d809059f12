//! Takes checkpoints, moves the horizon, and merges and expires files.
//!
//! These steps run one after the other, so none deletes what another one is writing. The log is
//! uploaded meanwhile, and goes on if they fail.

use std::convert::Infallible;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use heliofs_proto::v1::BackupPieces;
use meta_leader::clock::now;
use tokio::time::Instant;

use super::writer::{Activity, Writer};
use super::{Job, LOOK_EVERY, RETRY, Term, catalog, checkpoint, mirror};
use crate::archive::PARALLEL;
use crate::catalog::Contents;
use crate::error::{Error, Result};
use crate::index::{Index, Name, Point};

/// The horizon moves in steps of a sixteenth of the retention period, within these bounds. A merged
/// file covers one step, so objects are kept at most two steps longer than the period.
const STEPS: u32 = 16;
const STEP: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(600));

/// The largest merged file.
const MERGED_BYTES: u64 = 4 << 20;

fn nanos(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}

fn step(retention: Duration) -> Duration {
    (retention / STEPS).clamp(STEP.0, STEP.1)
}

pub(super) async fn run(writer: &Writer<'_>) -> Infallible {
    let (mut tidied, mut retired) = (None::<Instant>, writer.job.separate.is_none());
    let (mut retry_at, mut has_failed) = (Instant::now(), false);
    loop {
        let settings = writer.retention().ok().and_then(|it| it.backup);
        // Without settings the backup was turned off, and this task is about to be stopped.
        if let Some(settings) = settings {
            let retention = Duration::from_secs(settings.retention_seconds);
            if !checkpoint::is_due(writer, nanos(retention)) {
                // A failed one is not repeated then, and would stay in the status until the next.
                writer.progress.succeeded(Activity::Checkpoint);
            } else if Instant::now() >= retry_at {
                let taken = async {
                    checkpoint::take(writer).await?;
                    catalog::publish(writer).await.map(drop)
                };
                if !note(writer, Activity::Checkpoint, taken.await) {
                    retry_at = Instant::now() + RETRY.1;
                }
            }
            // The status shows a failure until the next attempt, which must not wait for minutes.
            let pause = match has_failed {
                true => step(retention).min(RETRY.1),
                false => step(retention),
            };
            if tidied.is_none_or(|at| at.elapsed() >= pause) {
                let tidy = async {
                    tidy(writer, retention).await?;
                    if !retired {
                        let deleted = delete_if_expired(writer.term, writer.job).await;
                        retired = writer.progress.unless_rejected(deleted)? == Some(true);
                    }
                    Ok(())
                };
                has_failed = !note(writer, Activity::Upkeep, tidy.await);
                tidied = Some(Instant::now());
            }
        }
        drop(tokio::time::timeout(LOOK_EVERY, writer.needs_upkeep.notified()).await);
    }
}

/// Publishes an outcome, and returns whether it is a success.
fn note(writer: &Writer<'_>, activity: Activity, outcome: Result) -> bool {
    match &outcome {
        Ok(()) => writer.progress.succeeded(activity),
        Err(error) => writer.progress.failed(activity, error),
    }
    writer.show();
    outcome.is_ok()
}

async fn tidy(writer: &Writer<'_>, retention: Duration) -> Result {
    let index = list(writer).await?;
    writer
        .term
        .expect_current(writer.job, &writer.archive, &index)
        .await?;
    if writer.job.set.is_some() {
        mirror::note_upload(writer).await?;
    }
    advance(writer, &index).await?;
    let is_pruned = prune(writer, &index).await?;
    writer.delete(&writer.index().orphans()).await?;
    writer.record_floor().await?;
    // While its inputs cannot be deleted, a merged file is only one more copy.
    if is_pruned {
        let span = nanos(step(retention));
        for run in writer.index().merges(span, MERGED_BYTES, now()) {
            match merge(writer, &run).await {
                // Verification reports damage. The other files must still be merged.
                Ok(true) | Err(Error::Damaged { .. }) => {}
                Ok(false) => break,
                Err(error) => return Err(error),
            }
        }
    }
    let counted = writer.term.source.count_retained(writer.job.volume);
    counted.await.map_err(Error::local)
}

/// Deletes the expired files, and returns whether the bucket has let all of them go.
///
/// It proceeds from checkpoint to checkpoint. If a bucket locks files for longer than the retention
/// period, some expired manifest is always locked, and that must not keep all earlier logs.
async fn prune(writer: &Writer<'_>, index: &Index) -> Result<bool> {
    let horizon = writer.horizon().position;
    let bases: Vec<_> = index.checkpoints().map(|it| it.position).collect();
    for base in bases {
        if base <= horizon && !writer.delete(&writer.index().expired(base)).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Moves the horizon although the catalog cannot be written. Its files stay, because it names them.
pub(super) async fn release_unannounced(writer: &Writer<'_>) -> Result {
    let (index, retention) = (writer.index(), writer.retention()?);
    let Some((settings, recorded)) = retention.backup.zip(retention.horizon) else {
        return Ok(());
    };
    let period = Duration::from_secs(settings.retention_seconds);
    let Some(to) = writer
        .expired_up_to(&index, period)?
        .filter(|to| to.position > recorded.at())
    else {
        return Ok(());
    };
    writer
        .term
        .expect_current(writer.job, &writer.archive, &index)
        .await?;
    writer.advance(to).await
}

/// Lists the bucket and compares it with the catalog, which must not be replaced in between.
async fn list(writer: &Writer<'_>) -> Result<Index> {
    let mut written = writer.catalog.lock().await;
    let index = writer.list().await?;
    if written.names().iter().any(|it| !index.0.contains_key(it)) {
        written.invalidate();
    }
    let catalog = written.catalog.clone().unwrap_or_default();
    drop(written);
    let contents = Contents { catalog, index };
    writer.expect_complete(&contents).await?;
    Ok(contents.index)
}

/// Releases what was freed before the retention period, as far as a later moment can be restored.
async fn advance(writer: &Writer<'_>, index: &Index) -> Result {
    // An operator may have raised the period while the earlier steps waited for the bucket.
    let retention = writer.retention()?;
    let recorded = retention.horizon.as_ref().map(Point::from);
    let Some((settings, recorded)) = retention.backup.as_ref().zip(recorded) else {
        return Ok(());
    };
    let to = writer
        .expired_up_to(index, Duration::from_secs(settings.retention_seconds))?
        .unwrap_or_default()
        .max(writer.horizon());
    let state = &writer.term.source.node().state;
    let freed = state
        .oldest_deletion(writer.job.volume)
        .map_err(Error::local)?;
    // The move is a command, which is uploaded. An idle volume must come to rest.
    let releases = writer.job.set.is_some()
        || freed.is_some_and(|freed| freed <= to.position)
        || to.position.epoch > recorded.position.epoch
        || retention.marks.iter().any(|mark| mark.at() < to.position)
        || index.expired(to.position).len() > index.expired(recorded.position).len();
    if to.position > recorded.position && releases {
        // Readers of the bucket learn of it before any object is deleted.
        *writer.horizon.lock() = to;
        catalog::publish(writer).await?;
        writer.advance(to).await?;
    }
    Ok(())
}

/// Replaces a run of log files by one. Pieces are copied as they are, so this needs no key.
/// Returns `false` if the bucket keeps the replaced files.
async fn merge(writer: &Writer<'_>, run: &[Name]) -> Result<bool> {
    let last = run.iter().copied().filter_map(Name::end).max();
    let (Some(&Name::Log { after, .. }), Some(last)) = (run.first(), last) else {
        return Ok(true);
    };
    let merged = Name::Log { after, last };
    // An earlier merge may have been interrupted before it had deleted its inputs.
    let is_done = run.contains(&merged);
    let inputs = if is_done { &[merged][..] } else { run };
    let files: Vec<BackupPieces> = futures::stream::iter(inputs.to_vec())
        .map(|name| writer.archive.require(name, MERGED_BYTES))
        .buffered(PARALLEL)
        .boxed()
        .try_collect()
        .await?;
    if !is_done {
        let pieces = files.into_iter().flat_map(|file| file.pieces).collect();
        writer.write(merged, &BackupPieces { pieces }).await?;
    }
    let replaced: Vec<_> = run.iter().copied().filter(|it| *it != merged).collect();
    writer.delete(&replaced).await
}

/// For a backup in the volume's own bucket that is no longer written: deletes it once its objects
/// are no longer retained. Returns whether nothing is left.
async fn delete_if_expired(term: &Term, job: &Job) -> Result<bool> {
    let archive = job.open(&job.own).await?;
    let index = archive.list().await?;
    let retention = term.source.retention(job.volume).map_err(Error::local)?;
    let Some(horizon) = retention.horizon.map(|it| it.at()) else {
        return Ok(index.0.is_empty());
    };
    if index.newest().is_some_and(|it| it.position >= horizon) {
        return Ok(false);
    }
    term.expect_current(job, &archive, &index).await?;
    archive.clear(&index).await?;
    Ok(true)
}

/// At a mirror with a replica bucket, which may have the backup of its time as the source.
pub(super) async fn retire(term: &Term, job: &Job) {
    loop {
        let settings = term
            .source
            .retention(job.volume)
            .ok()
            .and_then(|it| it.backup);
        let retention = Duration::from_secs(settings.unwrap_or_default().retention_seconds);
        tokio::time::sleep(step(retention)).await;
        match delete_if_expired(term, job).await {
            Ok(true) => return,
            Ok(false) => {}
            // The nodes of a mirror do not have to reach its bucket.
            Err(error) => {
                tracing::debug!(volume = job.name, %error, "cannot expire a former backup")
            }
        }
    }
}
