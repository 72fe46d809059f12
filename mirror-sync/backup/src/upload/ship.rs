//! Uploads the changelog about once a second, and nothing while the volume is idle.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{BackupLog, BackupPieces, command::Op};
use meta_server::backup::{Batch, Cursor};
use prost::Message;
use tokio::time::Instant;

use super::writer::{Activity, Writer};
use super::{catalog, mirror, pause_or_request};
use crate::codec::encode_piece;
use crate::error::{Error, Result};
use crate::index::{Name, Point};

/// A commit waits at most this long and for one upload. A shorter time would cost more requests:
/// a volume that is always busy makes 86,400 a day.
const UPLOAD_EVERY: Duration = Duration::from_secs(1);

/// The same for a mirror, whose copies lag anyway.
const MIRROR_UPLOAD_EVERY: Duration = Duration::from_secs(10);

/// How soon the first commit after a pause is noticed.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The entries of one file, before compression.
const BATCH_BYTES: usize = 4 << 20;

/// Proxies with writeback normally upload within this time, and a mirror's clients copy.
pub(super) const DIRTY_MAX: Duration = Duration::from_secs(60);

/// Entries that may be uploaded.
struct Read {
    batch: Batch,
    /// That of the last one, or the cursor's if there is none.
    position: Position,
    /// If they are all that was applied, no later one was committed before this time.
    at: i64,
}

impl Read {
    async fn next(writer: &Writer<'_>, cursor: &mut Cursor) -> Result<Self> {
        let at = writer.term.source.current_until(writer.job.volume);
        let batch = cursor.read(BATCH_BYTES).await.map_err(Error::local)?;
        if writer.job.set.is_some() {
            mirror::open(writer)?;
        }
        let position = cursor.position();
        Ok(Self {
            batch,
            position,
            at,
        })
    }

    /// Adds entries until `due`. Reading them now, and not at the upload, saves them for a set that
    /// ends meanwhile. After an error, the earlier ones are still to be uploaded.
    async fn gather(&mut self, writer: &Writer<'_>, cursor: &mut Cursor, due: Instant) -> Result {
        let size = |it: &Self| {
            it.batch
                .entries
                .iter()
                .map(Message::encoded_len)
                .sum::<usize>()
        };
        let mut bytes = size(self);
        while Instant::now() < due && bytes < BATCH_BYTES {
            tokio::time::sleep(LOOK_EVERY).await;
            let mut more = Self::next(writer, cursor).await?;
            bytes += size(&more);
            self.batch.entries.append(&mut more.batch.entries);
            (self.batch.digest, self.position, self.at) =
                (more.batch.digest, more.position, more.at);
        }
        Ok(())
    }
}

/// Runs until a file cannot be stored, the log was trimmed, or the set has ended.
pub(super) async fn run(writer: &Writer<'_>, mut cursor: Cursor) -> Result {
    let mut requests = writer.term.source.requests();
    let (mut time, mut was_idle, mut advanced) = (0, false, Instant::now());
    let mut due = Instant::now();
    loop {
        let (began, after) = (Instant::now(), cursor.position());
        let mut read = Read::next(writer, &mut cursor).await?;
        let mut gathered = Ok(());
        if writer.job.set.is_some() && !read.batch.entries.is_empty() {
            gathered = read.gather(writer, &mut cursor, due).await;
            due = Instant::now() + MIRROR_UPLOAD_EVERY;
        }
        let Read {
            batch,
            position,
            at: read_at,
        } = read;
        let (is_current, is_empty) = (batch.digest.is_some(), batch.entries.is_empty());
        if position.epoch != after.epoch {
            // The next epoch gets a writer of its own, which begins with a checkpoint.
            return std::future::pending().await;
        }
        if !is_empty {
            for entry in &batch.entries {
                let Some(command) = &entry.command else {
                    continue;
                };
                time = command.time_after(time, entry.time);
                if command.corrects_clock() {
                    // Readers need the catalog to find the times that follow.
                    catalog::publish(writer).await?;
                }
            }
            let last = Point { position, time };
            upload(writer, Name::Log { after, last }, batch).await?;
        }
        if !is_empty || is_current && !was_idle {
            writer.ship(position, if is_current { read_at } else { time });
            writer.progress.succeeded(Activity::Upload);
            writer.needs_upkeep.notify_one();
        } else if is_current {
            // If the next upload fails, the recovery point is now and not the last commit.
            writer.progress.update(|progress| {
                if progress.uploaded == Some(after.into()) {
                    progress.recovery_point = read_at;
                    // The clock may have been set back since.
                    progress.started = progress.started.min(read_at);
                }
            });
        }
        gathered?;
        if is_current || !is_empty {
            advanced = began;
        } else if advanced.elapsed() > DIRTY_MAX {
            writer
                .progress
                .failed(Activity::Upload, &writer.lacks_objects());
        }
        was_idle = is_empty && is_current;
        let pause = match (is_empty, is_current) {
            (true, _) => LOOK_EVERY,
            // Entries whose objects are still on proxies trickle in, and can wait too.
            (false, false)
                if writer
                    .term
                    .source
                    .is_in_bucket(writer.job.volume, writer.head()) =>
            {
                continue;
            }
            (false, _) if writer.job.set.is_some() => LOOK_EVERY,
            (false, _) => UPLOAD_EVERY.saturating_sub(began.elapsed()),
        };
        pause_or_request(pause, &mut requests).await;
    }
}

async fn upload(writer: &Writer<'_>, name: Name, batch: Batch) -> Result {
    let commands = || batch.entries.iter().flat_map(|entry| &entry.command);
    let sessions: BTreeSet<u64> = commands().map(|command| command.session).collect();
    // The backup's own commands do not count. Otherwise each checkpoint would lead to the next.
    let changes = commands().filter(|it| !matches!(it.op, Some(Op::Retain(_))));
    let count = changes.count() as u64;
    let (source, volume) = (&writer.term.source, writer.job.volume);
    let log = BackupLog {
        sessions: (sessions
            .into_iter()
            .filter_map(|it| source.client(volume, it)))
        .collect(),
        entries: batch.entries,
        digest: batch.digest,
    };
    let key = writer.key.clone();
    let piece = tokio::task::spawn_blocking(move || encode_piece(&log, key.as_deref()));
    let pieces = vec![piece.await??];
    writer.write(name, &BackupPieces { pieces }).await?;
    writer.commands.fetch_add(count, Ordering::Relaxed);
    Ok(())
}
