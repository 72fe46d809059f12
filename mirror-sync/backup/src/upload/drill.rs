//! Verifies a backup on its schedule, and records damage.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blockstore::Bucket;
use heliofs_proto::v1::BackupVerification;
use meta_leader::clock::now;
use meta_server::backup::Source;

use super::writer::Writer;
use super::{LOOK_EVERY, catalog};
use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::replay::Reader;
use crate::replica::expect_free;
use crate::verify::verify_sparing;

/// Below the node's data directory, whose disk is meant for a volume's records.
const SCRATCH: &str = "backup-verify";

/// A replay is expected to need this many times the size of the backup's files.
const SPACE_FACTOR: u64 = 4;

/// A verification must not bring the node near the limit at which it rejects writes.
const SPACE_SPARE: u64 = 2 << 30;

/// The longest wait after a verification that could not be completed.
const RETRY_MAX: Duration = Duration::from_secs(3600);

fn scratch(source: &Source) -> PathBuf {
    source.node().config.data_dir.join(SCRATCH)
}

/// Removes the replica of a verification that a crash has interrupted.
pub(super) async fn remove_leftovers(source: &Source) {
    match tokio::fs::remove_dir_all(scratch(source)).await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, "cannot remove the files of an interrupted verification");
        }
        _ => {}
    }
}

pub(super) async fn run(writer: &Writer<'_>) -> Infallible {
    let started = now();
    // Damage that `heliofs backup verify` reports needs a repair too.
    let mut seen = last(writer).map(|it| it.time);
    // The result of a verification is not recorded while a stronger one reports damage.
    let mut completed = 0;
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let last = last(writer);
        if let Some(last) = &last
            && seen.replace(last.time) != Some(last.time)
            && !last.error.is_empty()
        {
            repair(writer).await;
        }
        let settings = writer.retention().ok().and_then(|it| it.backup);
        let interval = Duration::from_secs(settings.unwrap_or_default().verify_seconds);
        let oldest = writer.index().checkpoints().next().map(|it| it.time);
        let since = last.map_or(started.min(oldest.unwrap_or(started)), |it| it.time);
        // A time in the future is from a wrong clock.
        let waited = Duration::from_nanos(now().abs_diff(since).min(now().abs_diff(completed)));
        if interval.is_zero() || waited < interval || !writer.has_base() {
            continue;
        }
        if let Err(error) = drill(writer).await {
            tracing::warn!(volume = writer.job.name, %error, "cannot verify the volume's backup");
            tokio::time::sleep(interval.min(RETRY_MAX)).await;
        } else {
            completed = now();
        }
    }
}

fn last(writer: &Writer<'_>) -> Option<BackupVerification> {
    let state = &writer.term.source.node().state;
    state.backup(writer.job.volume).verification
}

/// The damaged file cannot be replaced, but a new checkpoint makes later moments independent of it.
async fn repair(writer: &Writer<'_>) {
    writer.is_damaged.store(true, Ordering::Relaxed);
    writer.catalog.lock().await.invalidate();
    if let Err(error) = catalog::publish(writer).await {
        tracing::debug!(%error, "the catalog will be written again");
    }
}

async fn drill(writer: &Writer<'_>) -> Result {
    let (source, job) = (&writer.term.source, writer.job);
    let bytes = writer.index().bytes();
    let _turn = writer.term.drills.take(bytes).await?;
    let scratch = scratch(source);
    tokio::fs::create_dir_all(&scratch)
        .await
        .map_err(Error::local)?;
    if writer.key.is_none() {
        expect_free(&scratch, SPACE_FACTOR * bytes + SPACE_SPARE)?;
    }
    let second = source
        .node()
        .state
        .volume(job.volume)
        .and_then(|it| it.second)
        // A mirror's backup must not depend on the source bucket.
        .filter(|_| job.set.is_none());
    let mut buckets = vec![Bucket::open(&job.own, &job.prefix, &Archive::options())?];
    // The former source's bucket may be gone. Its objects then count as missing.
    buckets.extend(second.and_then(|it| Bucket::open(&it, &job.prefix, &Archive::options()).ok()));
    let before = last(writer);
    let uploaded = writer.progress.uploaded();
    let verified = async {
        let reader = Reader {
            contents: writer.archive.contents().await?,
            archive: writer.archive.clone(),
            key: None,
            scratch,
        };
        verify_sparing(&reader, &buckets, uploaded, SPACE_SPARE).await
    };
    match verified.await {
        // The damage may have happened after this verification had read the file.
        Ok(_) if last(writer) != before => Ok(()),
        Ok(verified) => {
            tracing::info!(volume = job.name, "the volume's backup was verified");
            record(writer, String::new(), verified.objects.is_some()).await
        }
        Err(damage @ (Error::Damaged { .. } | Error::Absent(_))) => {
            damaged(writer, &damage).await?;
            // `run` repairs only what was recorded.
            if last(writer) == before {
                repair(writer).await;
            }
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Logs and records that the backup is damaged.
pub(super) async fn damaged(writer: &Writer<'_>, damage: &Error) -> Result {
    tracing::error!(volume = writer.job.name, %damage, "the volume's backup is damaged");
    writer.is_damaged.store(true, Ordering::Relaxed);
    record(writer, damage.to_string(), false).await
}

async fn record(writer: &Writer<'_>, error: String, replayed: bool) -> Result {
    let verification = BackupVerification {
        time: now(),
        error,
        replayed,
    };
    let recorded = writer.term.source.verified(writer.job.volume, verification);
    recorded.await.map_err(Error::local)
}
