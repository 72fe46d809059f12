//! A copy of the deferred operations in shared memory, which the next worker sends after a crash.
//!
//! The layout is a sequence of native 64-bit words:
//!
//! | words | content |
//! |---|---|
//! | 0 | [`MAGIC`], or 0 after an overflow |
//! | 1 | the mount's id |
//! | 2 | the positions at which the live records start (high half) and end (low half) |
//! | from 3 | a ring of records, each a length in bytes and then a [`Record`] |
//!
//! Records are written behind the live ones. Every change of the queue then takes effect with one
//! store to word 2, so a crash never leaves a part of it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use heliofs_proto::ids::MountId;
use heliofs_proto::v1;
use prost::Message;

use super::queue::Queued;
use crate::journal::memory::shared_words;

#[cfg(test)]
mod tests;

/// It changes with the layout.
const MAGIC: u64 = u64::from_be_bytes(*b"HELIOQ01");
const MOUNT_AT: usize = 1;
const LIVE_AT: usize = 2;
const RING_AT: usize = 3;

/// A full queue of the longest symbolic links takes 2.6 MiB, commits add at most 1 MiB, and a
/// rejection writes all that a second time. This is a power of two, so positions may wrap around.
const RING_WORDS: u32 = 1 << 20;

/// One of the fields is set.
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(message, optional, tag = "1")]
    operation: Option<Operation>,
    #[prost(message, optional, tag = "2")]
    batch: Option<SentBatch>,
}

/// An acknowledged operation without an outcome.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Operation {
    #[prost(message, required, tag = "1")]
    pub(crate) change: v1::Change,
    /// See [`Queued::inos`].
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) inos: Vec<u64>,
    #[prost(bool, tag = "3")]
    pub(crate) moves_directory: bool,
}

/// The first `count` operations may have reached the cluster as a batch with this id.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct SentBatch {
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) count: u32,
    /// The position of its first operation. The record is void once that one has an outcome.
    #[prost(uint32, tag = "3")]
    start: u32,
}

/// What a crashed worker had yet to commit.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Backlog {
    /// The cluster keeps the reserved inode numbers and the last batch under this id.
    #[prost(uint64, tag = "1")]
    pub(crate) mount: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) operations: Vec<Operation>,
    #[prost(message, optional, tag = "3")]
    pub(crate) batch: Option<SentBatch>,
}

/// See the module. The default records nothing.
#[derive(Default)]
pub(crate) struct Log {
    words: Option<&'static [AtomicU64]>,
    /// Where the live records start, and where the next record goes.
    start: u32,
    end: u32,
}

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log").finish_non_exhaustive()
    }
}

impl Log {
    /// An empty log, and the file from which another process can [read](Backlog::read) it.
    pub(crate) fn create(mount: MountId) -> io::Result<(Self, File)> {
        let (words, file) = shared_words(RING_AT + RING_WORDS as usize)?;
        words[MOUNT_AT].store(mount.0, Ordering::Release);
        words[0].store(MAGIC, Ordering::Release);
        let log = Self {
            words: Some(words),
            ..Self::default()
        };
        Ok((log, file))
    }

    /// Writes an operation that is not live yet, and returns its position.
    pub(super) fn write(&mut self, queued: &Queued, moves_directory: bool) -> u32 {
        let position = self.end;
        self.write_record(|| Record {
            operation: Some(Operation {
                change: queued.change.clone(),
                inos: queued.inos.clone(),
                moves_directory,
            }),
            batch: None,
        });
        position
    }

    /// Records that the first `count` live operations are about to be sent.
    pub(super) fn sending(&mut self, id: u64, count: u32) {
        let start = self.start;
        self.write_record(|| Record {
            operation: None,
            batch: Some(SentBatch { id, count, start }),
        });
        self.publish();
    }

    fn write_record(&mut self, record: impl FnOnce() -> Record) {
        let Some(words) = self.words else { return };
        let mut bytes = record().encode_to_vec();
        let length = bytes.len();
        bytes.resize(length.next_multiple_of(8), 0);
        let free = RING_WORDS - self.end.wrapping_sub(self.start);
        if bytes.len() / 8 >= free as usize {
            // The next worker falls back on the journal, and reports the operations as lost.
            words[0].store(0, Ordering::Release);
            self.words = None;
            return;
        }
        let content = bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes);
        for word in std::iter::once(length as u64).chain(content) {
            words[RING_AT + (self.end % RING_WORDS) as usize].store(word, Ordering::Release);
            self.end = self.end.wrapping_add(1);
        }
    }

    /// Makes everything live that has been written.
    pub(super) fn publish(&self) {
        if let Some(words) = self.words {
            let live = u64::from(self.start) << 32 | u64::from(self.end);
            words[LIVE_AT].store(live, Ordering::Release);
        }
    }

    /// Like [`Self::publish`], and erases the records before `first`, or all of them.
    pub(super) fn publish_from(&mut self, first: Option<u32>) {
        // An empty log starts over, because only the pages that are used take memory.
        (self.start, self.end) = first.map_or((0, 0), |first| (first, self.end));
        self.publish();
    }
}

impl Backlog {
    /// Reads the log of a process that has ended.
    ///
    /// Errors: it has overflowed, or has an unknown layout.
    pub(crate) fn read(file: &File) -> io::Result<Self> {
        let unknown = || io::Error::other("their log has overflowed or has an unknown layout");
        let mut head = [[0; 8]; RING_AT];
        file.read_exact_at(head.as_flattened_mut(), 0)?;
        let [magic, mount, live] = head.map(u64::from_ne_bytes);
        let start = (live >> 32) as u32;
        let count = (live as u32).wrapping_sub(start);
        if magic != MAGIC || count > RING_WORDS {
            return Err(unknown());
        }
        let (mut bytes, first) = (vec![0; 8 * count as usize], start % RING_WORDS);
        let (straight, wrapped) = bytes.split_at_mut(8 * count.min(RING_WORDS - first) as usize);
        file.read_exact_at(straight, 8 * (RING_AT as u64 + u64::from(first)))?;
        file.read_exact_at(wrapped, 8 * RING_AT as u64)?;
        let (mut operations, mut batch, mut rest) = (Vec::new(), None, &bytes[..]);
        while let Some((length, content)) = rest.split_first_chunk() {
            let length = u64::from_ne_bytes(*length) as usize;
            let record = Record::decode(content.get(..length).ok_or_else(unknown)?)?;
            operations.extend(record.operation);
            batch = record.batch.filter(|it| it.start == start).or(batch);
            rest = &content[length.next_multiple_of(8)..];
        }
        Ok(Self {
            mount,
            operations,
            batch,
        })
    }
}
