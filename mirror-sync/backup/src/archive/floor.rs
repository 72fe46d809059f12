//! Lists a backup from its *floor*, a position before which all log files and parts are deleted.
//!
//! A store with versioning or soft delete walks over deleted objects when it lists, and a busy
//! volume deletes 86,400 log files a day. The floor only saves time: whenever it cannot be used,
//! the whole directory is listed.

use blockstore::object::marker::checksum;
use blockstore::{Bucket, StoreError};
use futures::future::{BoxFuture, try_join_all};
use heliofs_proto::ids::{Epoch, Position};
use serde::{Deserialize, Serialize};

use crate::index::{DIRECTORY, Index, Name};

/// Earlier releases take any name that begins like the backup's directory for a part of it.
pub(crate) const NAME: &str = ".heliofs-backup-floor";

/// Its approximate length.
const BYTES: u64 = 128;

/// Fewer commits leave less than a page of deleted files, which is not worth a write.
const STEP: u64 = 1000;

/// Each epoch since the floor takes two listings. This bounds what a forged name can cause.
const EPOCHS_MAX: u32 = 64;

/// Names pad sequence numbers to twelve digits. Longer ones still sort after this one.
const SKIPPED_MAX: u64 = 100_000_000_000;

type Result<T = ()> = std::result::Result<T, StoreError>;

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u32,
    epoch: u32,
    seq: u64,
}

async fn read(bucket: &Bucket) -> Result<Option<Position>> {
    let bytes = match bucket.get_about(NAME, BYTES).await {
        // S3 denies a missing object to credentials that may not list. The listing reports that.
        Err(StoreError::NotFound { .. } | StoreError::Denied { .. }) => return Ok(None),
        read => read?,
    };
    match checksum::decode::<Stored>(&bytes) {
        Ok(stored) => Ok((stored.format == 1).then_some(Position {
            epoch: Epoch(stored.epoch),
            seq: stored.seq,
        })),
        Err(error) => {
            tracing::warn!(key = bucket.key(NAME), %error, "ignoring a damaged marker");
            Ok(None)
        }
    }
}

/// Records that no file begins before `oldest`, and that none will.
pub(crate) async fn record(bucket: &Bucket, oldest: Position) -> Result {
    let is_current = match read(bucket).await? {
        Some(floor) => {
            floor.epoch == oldest.epoch && floor <= oldest && oldest.seq - floor.seq < STEP
        }
        None => oldest.seq < STEP,
    };
    if is_current {
        return Ok(());
    }
    let bytes = checksum::encode(&Stored {
        format: 1,
        epoch: oldest.epoch.0,
        seq: oldest.seq,
    });
    match bucket.put(NAME, bytes.clone()).await {
        // Azure lets an immutable blob be deleted after its retention, but never be overwritten.
        Err(StoreError::Denied { .. }) => {
            bucket.delete(NAME).await?;
            bucket.put(NAME, bytes).await
        }
        stored => stored,
    }
}

/// Lists the files of the backup in `bucket`.
pub(crate) fn list(bucket: &Bucket) -> BoxFuture<'_, Result<Index>> {
    Box::pin(async move {
        if let Some(floor) = read(bucket).await?
            && let Some(index) = list_from(bucket, floor).await?
        {
            return Ok(index);
        }
        Ok(Index(files(bucket.list(DIRECTORY).await?).collect()))
    })
}

/// Returns `None` if the floor does not fit the checkpoints. It may be that of a former backup, an
/// operator may have restored deleted versions, or the backup may be damaged.
async fn list_from(bucket: &Bucket, floor: Position) -> Result<Option<Index>> {
    // This prefix selects the catalogs and the manifests of checkpoints.
    let roots = bucket.list_prefix(&format!("{DIRECTORY}/.c"), "").await?;
    let mut index = Index(files(roots).collect());
    let (Some(first), Some(last), Some(catalog)) = (
        index.checkpoints().next(),
        index.checkpoints().next_back(),
        index.catalogs().next_back(),
    ) else {
        return Ok(None);
    };
    // The writer of an epoch stores a catalog before any other file.
    let latest = catalog.epoch.max(last.position.epoch);
    if first.position < floor || latest.0 - floor.epoch.0 > EPOCHS_MAX {
        return Ok(None);
    }
    // Epochs are not padded, so 10 sorts before 9, and each needs listings of its own.
    let mut listings = Vec::new();
    for epoch in floor.epoch.0..=latest.0 {
        let seq = if epoch == floor.epoch.0 { floor.seq } else { 0 };
        for kind in ["log", "part"] {
            let prefix = format!("{DIRECTORY}/.{kind}-{epoch}-");
            let after = format!("{prefix}{:012}", seq.min(SKIPPED_MAX));
            listings.push(async move { bucket.list_prefix(&prefix, &after).await });
        }
    }
    for listed in try_join_all(listings).await? {
        index.0.extend(files(listed));
    }
    // The log that continues a checkpoint may begin before it. If that file was absent when the
    // floor was recorded, as it can be during a move to another bucket, it is below the floor.
    let is_later = |at: Position| at.epoch == first.position.epoch && at > first.position;
    let has_later = index
        .names()
        .filter_map(Name::end)
        .any(|it| is_later(it.position));
    let has_gap = has_later && index.chain(first.position).is_empty();
    Ok((!has_gap).then_some(index))
}

fn files(listed: Vec<(String, u64)>) -> impl Iterator<Item = (Name, u64)> {
    listed.into_iter().filter_map(|(key, bytes)| {
        let file = key.strip_prefix(DIRECTORY)?.strip_prefix("/.")?;
        Some((Name::parse(file)?, bytes))
    })
}
