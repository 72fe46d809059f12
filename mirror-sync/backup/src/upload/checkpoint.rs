//! Uploads all records of a volume as they are at one position.

use std::sync::atomic::Ordering;
use std::time::Duration;

use blockstore::AgeKey;
use bytes::Bytes;
use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1::{BackupManifest, BackupPieces, BackupRecords, CopyEnd, retain::Change};
use meta_core::records::{HeadRecord, Record};
use meta_core::{keys, query};
use meta_leader::clock::now;
use meta_server::store::State;
use tokio::sync::mpsc;

use super::ship::DIRTY_MAX;
use super::writer::{Activity, Writer};
use crate::codec::encode_piece;
use crate::error::{Error, Result};
use crate::index::{Name, Point};

/// The compressed size at which a part is stored.
const PART_BYTES: usize = 4 << 20;

/// A checkpoint is due once the log since the last one is larger than it, so checkpoints cost a
/// constant share of the work. These minimums keep small volumes from taking them all the time.
const LOG_BYTES_MIN: u64 = 16 << 20;
const CHANGED_RECORDS_MIN: u64 = 250_000;

/// A short command can change a thousand records, so the log is also limited by those: one for each
/// of this many bytes of the checkpoint. Replaying them then takes about as long as loading it.
const BYTES_PER_CHANGE: u64 = 32;

/// About what a checkpoint needs for an inode or a segment.
const BYTES_PER_ITEM: u64 = 32;

/// How often the writer looks whether a checkpoint's objects are in the bucket.
const DIRTY_LOOK: Duration = Duration::from_millis(250);

/// Whether a checkpoint is needed. `retention` is in nanoseconds.
pub(super) fn is_due(writer: &Writer<'_>, retention: i64) -> bool {
    let index = writer.index();
    let newest = index
        .checkpoints()
        .next_back()
        .filter(|_| writer.has_base());
    let Some(newest) = newest.filter(|_| !writer.is_damaged.load(Ordering::Relaxed)) else {
        return true;
    };
    let (bytes, log_bytes) = index.growth(newest.position);
    let changed = writer
        .term
        .source
        .node()
        .state
        .changed_records(writer.job.volume);
    let changed = changed.saturating_sub(writer.changed_records.load(Ordering::Relaxed));
    let has_commands = writer.commands.load(Ordering::Relaxed) > 0;
    // Files expire only up to a checkpoint, so the bucket holds at most one and a half periods.
    let present = match writer.job.set {
        // The stamps are by the source's clock.
        Some(_) => index.newest().map_or(0, |it| it.time),
        None => now(),
    };
    let is_old = has_commands && (present - newest.time).abs() > retention / 2;
    is_old
        || log_bytes > bytes.max(LOG_BYTES_MIN)
        || changed > (bytes / BYTES_PER_CHANGE).max(CHANGED_RECORDS_MIN)
}

/// Takes a checkpoint. It exists once its manifest does.
pub(super) async fn take(writer: &Writer<'_>) -> Result {
    match store(writer).await {
        // An immutable bucket keeps the parts of an earlier attempt at this position. Encrypted
        // ones differ each time, and the leader cannot read them. An idle volume would never get
        // other names, so this command moves the position. It changes no existing horizon.
        Err(Error::Occupied(_)) if writer.job.set.is_none() => {
            writer.retain(Change::Begin(true)).await?;
            store(writer).await
        }
        stored => stored,
    }
}

async fn store(writer: &Writer<'_>) -> Result {
    let (source, volume) = (&writer.term.source, writer.job.volume);
    if writer.job.set.is_some() {
        // Until the first scan has ended, a freed segment may never be copied.
        wait_for_objects(writer, writer.horizon().position).await;
    }
    let counters = query::counters(&source.node().state.view(), volume)?;
    let items = counters.used_inodes.saturating_add(counters.segments);
    let turn = writer
        .term
        .checkpoints
        .take(items.saturating_mul(BYTES_PER_ITEM))
        .await?;
    let commands = writer.commands.load(Ordering::Relaxed);
    let changed = source.node().state.changed_records(volume);
    let (state, key) = (source.node().state.clone(), writer.key.clone());
    let (sender, mut receiver) = mpsc::channel(1);
    let read = tokio::task::spawn_blocking(move || read(&state, volume, key.as_deref(), &sender));
    let mut parts = 0;
    while let Some((position, pieces)) = receiver.recv().await {
        // The reader's snapshot keeps every record that changes meanwhile on the disk. Only the
        // last part can be short, and by then the snapshot is released.
        let is_full = pieces.iter().map(Bytes::len).sum::<usize>() >= PART_BYTES;
        if is_full && source.node().room().is_short() {
            return Err(Error::local(
                "the node's disk has too little free space for a checkpoint",
            ));
        }
        let name = Name::Part(position, parts);
        writer.write(name, &BackupPieces { pieces }).await?;
        parts += 1;
    }
    let end = read.await??;
    drop(turn);
    let head = HeadRecord::decode(&keys::head(volume), &end.head)?;
    wait_for_objects(writer, head.position).await;
    let at = Point {
        position: head.position,
        time: head.time.0,
    };
    let end = Some(end);
    writer
        .write(Name::Checkpoint(at), &BackupManifest { parts, end })
        .await?;
    writer.commands.fetch_sub(commands, Ordering::Relaxed);
    writer.changed_records.store(changed, Ordering::Relaxed);
    writer.is_damaged.store(false, Ordering::Relaxed);
    let position = at.position;
    tracing::debug!(volume = writer.job.name, %position, parts, "stored a checkpoint");
    Ok(())
}

async fn wait_for_objects(writer: &Writer<'_>, position: Position) {
    let began = tokio::time::Instant::now();
    while !writer.term.source.is_in_bucket(writer.job.volume, position) {
        if began.elapsed() > DIRTY_MAX {
            (writer.progress).failed(Activity::Checkpoint, &writer.lacks_objects());
        }
        tokio::time::sleep(DIRTY_LOOK).await;
    }
}

/// Compresses the records into parts, until all are sent or the receiver is gone. Blocks.
fn read(
    state: &State,
    volume: VolumeId,
    key: Option<&AgeKey>,
    parts: &mpsc::Sender<(Position, Vec<Bytes>)>,
) -> Result<CopyEnd> {
    let position = std::cell::Cell::new(Position::START);
    let send = |pieces| parts.blocking_send((position.get(), pieces)).is_ok();
    let (mut pieces, mut bytes, mut failed) = (Vec::new(), 0, None);
    let begin = |at| {
        position.set(at);
        true
    };
    let page = |records| match encode_piece(&BackupRecords { records }, key) {
        Ok(piece) => {
            bytes += piece.len();
            pieces.push(piece);
            if bytes < PART_BYTES {
                return !parts.is_closed();
            }
            bytes = 0;
            send(std::mem::take(&mut pieces))
        }
        Err(error) => {
            failed = Some(error);
            false
        }
    };
    let copied = state.copy(volume, begin, page).map_err(Error::local)?;
    let copied = copied.filter(|_| pieces.is_empty() || send(pieces));
    let copied = copied.ok_or_else(|| failed.unwrap_or(Error::local("the upload has stopped")))?;
    Ok(CopyEnd {
        digest: Bytes::copy_from_slice(&copied.digest.to_le_bytes()),
        head: copied.head,
        records: copied.records,
    })
}
