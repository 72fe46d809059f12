//! The thread that writes the log: what queued up while it synced becomes the next batch and the next sync.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use heliofs_proto::planted::Bug;
use openraft::storage::IOFlushed;
use prost::Message;
use rocksdb::{WriteBatch, WriteOptions};
use tokio::sync::oneshot;

use super::io_error;
use super::log::{COMMITTED, PURGED, START, Shared, VOTE, entry_key};
use super::seal::Seal;
use super::zeros::Zeros;
use crate::raft::types::{Entry, LogId, TypeConfig, Vote};
use crate::raft::wire::{entry_to_wire, log_id_to_wire, vote_to_wire};

/// Larger batches would make the first waiter of the next one wait too long.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// How long a commit index waits for an append to travel with.
const COMMITTED_DELAY_MAX: Duration = Duration::from_millis(20);

type Done = oneshot::Sender<std::io::Result<()>>;

/// One write to the log; they take effect in the order in which they were sent.
pub(super) enum Job {
    Append {
        entries: Vec<Entry>,
        /// Set when the log begins with these entries and not at 0.
        start: Option<u64>,
        flushed: IOFlushed<TypeConfig>,
    },
    Vote(Vote, Done),
    /// Removes entries above the index, up to the last one that exists.
    Truncate {
        keep: Option<u64>,
        last: u64,
        done: Done,
    },
    Purge {
        upto: LogId,
        done: Done,
    },
    /// The commit index has changed while the writer was not watching it.
    Committed,
    Stop(Done),
}

enum Completion {
    Appended(u64, IOFlushed<TypeConfig>),
    Truncated(Option<u64>, Done),
    Done(Done),
}

#[derive(Default)]
struct Batch {
    batch: WriteBatch,
    bytes: usize,
    buffer: Vec<u8>,
    /// Who waits for the sync.
    completions: Vec<Completion>,
    committed: Option<LogId>,
    stop: Option<Done>,
    zeros: Zeros,
}

/// Runs until told to stop or until all senders are gone.
pub(super) fn run(jobs: Receiver<Job>, shared: Arc<Shared>) {
    let mut batch = Batch::default();
    // After a failed write RocksDB's state is not known: nothing may be acknowledged any more.
    let mut failed: Option<std::io::ErrorKind> = None;
    let mut saved = shared.tail.lock().committed;
    let mut is_watching = false;
    loop {
        let job = if is_watching {
            jobs.recv_timeout(COMMITTED_DELAY_MAX)
        } else {
            jobs.recv().map_err(RecvTimeoutError::from)
        };
        let (committed, has_timed_out) = {
            let mut tail = shared.tail.lock();
            // Each commit would otherwise wake this thread a second time.
            is_watching = job.is_ok() || tail.committed != saved;
            tail.is_committed_watched = is_watching;
            (tail.committed, job.is_err())
        };
        match job {
            Ok(job) => batch.add(job, &shared.seal),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        // The entries up to `committed` were queued before it was read, and it must not be on disk
        // without them.
        let mut is_drained = false;
        while batch.bytes < BATCH_BYTES_MAX && !is_drained {
            match jobs.try_recv() {
                Ok(_) if batch.stop.is_some() => break,
                Ok(job) => batch.add(job, &shared.seal),
                Err(_) => is_drained = true,
            }
        }
        if is_drained && committed != saved && (batch.is_awaited() || has_timed_out) {
            (batch.committed, saved) = (committed, committed);
        } else if !batch.is_awaited() {
            continue;
        }
        if batch.write(&shared, &mut failed) {
            return;
        }
    }
}

impl Batch {
    fn is_awaited(&self) -> bool {
        !self.completions.is_empty() || self.stop.is_some()
    }

    fn add(&mut self, job: Job, seal: &Seal) {
        match job {
            Job::Append {
                entries,
                start,
                flushed,
            } => {
                if let Some(start) = start {
                    self.batch.put(START, start.to_be_bytes());
                }
                let Some(last) = entries.last().map(|entry| entry.log_id.index) else {
                    flushed.io_completed(Ok(()));
                    return;
                };
                for entry in &entries {
                    put_entry(&mut self.batch, seal, entry, &mut self.buffer);
                    self.bytes += self.buffer.len();
                }
                self.completions.push(Completion::Appended(last, flushed));
            }
            Job::Vote(vote, done) => {
                self.batch.put(VOTE, vote_to_wire(&vote).encode_to_vec());
                self.completions.push(Completion::Done(done));
            }
            Job::Truncate { keep, last, done } => {
                // One by one and within one batch: a range tombstone would also cover the entries that take their place.
                for index in keep.map_or(0, |keep| keep + 1)..=last {
                    self.batch.delete(entry_key(index));
                }
                self.completions.push(Completion::Truncated(keep, done));
            }
            Job::Purge { upto, done } => {
                self.batch.put(PURGED, log_id_to_wire(upto).encode_to_vec());
                self.batch
                    .delete_range(entry_key(0), entry_key(upto.index + 1));
                self.completions.push(Completion::Done(done));
            }
            Job::Committed => {}
            Job::Stop(done) => self.stop = Some(done),
        }
    }

    /// Writes and answers; true: stop.
    fn write(&mut self, shared: &Shared, failed: &mut Option<std::io::ErrorKind>) -> bool {
        if let Some(committed) = self.committed.take() {
            self.batch
                .put(COMMITTED, log_id_to_wire(committed).encode_to_vec());
        }
        let mut options = WriteOptions::default();
        // Also if nobody waits, because `torn` relies on there being one unsynced record at most.
        options.set_sync(!Bug::UnsyncedLog.is_planted());
        let batch = std::mem::take(&mut self.batch);
        if failed.is_none()
            && let Err(error) = self.zeros.prepare(shared.db.path(), batch.size_in_bytes())
        {
            // The write reports a disk that is full or broken.
            tracing::debug!(%error, "cannot extend the log ahead of its writes");
        }
        let result = match failed {
            Some(kind) => Err(std::io::Error::new(
                *kind,
                "an earlier write to the log failed",
            )),
            None => shared.db.write_opt(batch, &options).map_err(io_error),
        };
        if let Err(error) = &result
            && failed.is_none()
        {
            match crate::room::is_full(&error.to_string()) {
                true => tracing::error!(
                    %error,
                    "the metadata disk is full, so this node is stopping: free some space and \
                     start it again; nothing is lost"
                ),
                false => {
                    tracing::error!(%error, "cannot write the log; this node stops participating in Raft")
                }
            }
            *failed = Some(error.kind());
        }
        self.bytes = 0;
        let again = || match &result {
            Ok(()) => Ok(()),
            Err(error) => Err(std::io::Error::new(error.kind(), error.to_string())),
        };
        // The cache learns what is on disk before anybody is told, so that it may drop what was acknowledged.
        if result.is_ok() {
            let mut tail = shared.tail.lock();
            for completion in &self.completions {
                match completion {
                    Completion::Appended(last, _) => tail.persisted(*last),
                    Completion::Truncated(keep, _) => tail.persisted_truncated(*keep),
                    Completion::Done(_) => {}
                }
            }
            tail.evict();
        }
        for completion in self.completions.drain(..) {
            match completion {
                Completion::Appended(_, flushed) => flushed.io_completed(again()),
                Completion::Truncated(_, done) | Completion::Done(done) => {
                    // A caller that is gone was dropped with the runtime.
                    done.send(again()).ok();
                }
            }
        }
        match self.stop.take() {
            Some(done) => {
                done.send(again()).ok();
                true
            }
            None => false,
        }
    }
}

/// CRC32 of what follows (4 bytes, little endian), then the entry as protobuf. That is left in `buffer`, unsealed.
pub(super) fn put_entry(batch: &mut WriteBatch, seal: &Seal, entry: &Entry, buffer: &mut Vec<u8>) {
    let message = entry_to_wire(entry);
    buffer.clear();
    buffer.reserve(4 + message.encoded_len());
    buffer.extend_from_slice(&[0; 4]);
    message.encode(buffer).expect("a vector grows as needed");
    let crc = crc32fast::hash(&buffer[4..]);
    buffer[..4].copy_from_slice(&crc.to_le_bytes());
    let key = entry_key(entry.log_id.index);
    batch.put(key, seal.close(&key, buffer));
}
