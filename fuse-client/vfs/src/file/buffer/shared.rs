//! The write buffer of a mount, in memory that its keeper shares, so that it outlives a worker.
//!
//! - `heap` has the bytes, and `buddies` decides where. A worker continues its predecessor's heap.
//! - `index` says in the [log](crate::recovery::log) which bytes belong to which file.
//! - `facts` is what else the commit of a file's data needs.
//! - `commits` says which of those bytes the cluster has accepted, or how to find out.
//!
//! A write is entered before what it replaces is erased, and an entry is erased before its bytes
//! are freed.

mod buddies;
pub(crate) mod commits;
pub(crate) mod facts;
pub(super) mod heap;
pub(crate) mod index;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use self::commits::Commit;
use self::facts::Doubt;
use self::heap::Heap;
use self::index::{FileIndex, Found, InFlight};
use super::pieces::Pieces;
use crate::recovery::log::RecoveryLog;

/// The heap is only address space until it is used. Beside the budget it has to hold rejected data,
/// uploads of overwritten data, the queue of the disk cache, and the unused ends of blocks.
const HEAP_BUDGETS: u64 = 8;
const HEAP_BYTES_MIN: u64 = 8 << 30;

/// See the module.
#[derive(Debug)]
pub(crate) struct SharedBuffer {
    heap: Arc<Heap>,
    log: RecoveryLog,
    /// The data of a crashed worker that is not taken over yet, by inode. It is already safe against
    /// another crash.
    pub(crate) inherited: Mutex<BTreeMap<u64, Pieces>>,
}

impl SharedBuffer {
    /// An empty buffer for a budget of `bytes`, and the file of its heap.
    pub(crate) fn create(bytes: u64, log: &RecoveryLog) -> io::Result<(Self, File)> {
        let capacity = bytes.saturating_mul(HEAP_BUDGETS).max(HEAP_BYTES_MIN);
        let (heap, file) = match Heap::create(capacity) {
            // The address space is limited.
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => Heap::create(2 * bytes)?,
            created => created?,
        };
        Ok((Self::with_heap(heap, log), file))
    }

    fn with_heap(heap: Arc<Heap>, log: &RecoveryLog) -> Self {
        Self {
            heap,
            log: log.clone(),
            inherited: Mutex::default(),
        }
    }

    /// Like [`Self::create`], with the `files` that a crashed worker has left in the heap
    /// `previous`. Also returns the inodes whose bytes are lost.
    ///
    /// The bytes stay where they are. A copy would need more memory than the worker had, and lack
    /// of memory is the likeliest cause of its death.
    pub(crate) fn inherit(
        bytes: u64,
        log: &RecoveryLog,
        previous: File,
        mut files: Vec<Found>,
    ) -> io::Result<(Self, File, Vec<u64>)> {
        // Its writer has had no reply, so the kernel repeats or fails that write.
        files.retain(|file| !file.facts.is_tentative);
        let inherited = Heap::inherit(&previous, files.iter().flat_map(Found::places));
        let ((mut buffer, file), contents) = match inherited {
            Ok((heap, contents)) => ((Self::with_heap(heap, log), previous), contents),
            Err(error) => {
                tracing::error!(%error, "cannot recover the write buffer; see `heliofs losses`");
                files.iter_mut().for_each(Found::lose_bytes);
                (Self::create(bytes, log)?, heap::Contents::default())
            }
        };
        let mut lost = Vec::new();
        for found in files {
            if found.is_lost() {
                lost.push(found.facts.ino);
            } else {
                let pieces = Pieces::inherit(buffer.index(), &found, &contents);
                buffer.inherited.get_mut().insert(found.facts.ino, pieces);
            }
        }
        Ok((buffer, file, lost))
    }

    /// Drops what the crashed worker's `commits` have stored of the inherited `files`.
    pub(crate) fn drop_committed(&self, files: &[InFlight], commits: &BTreeMap<u64, Commit>) {
        let mut inherited = self.inherited.lock();
        let accepted: HashSet<(u64, u64)> = commits
            .iter()
            .flat_map(|(id, commit)| commit.accepted.iter().map(|ino| (*id, *ino)))
            .collect();
        for file in files {
            let Some(pieces) = inherited.get_mut(&file.ino) else {
                continue;
            };
            for (commit, range) in &file.runs {
                if accepted.contains(&(*commit, file.ino)) {
                    pieces.drop_committed(range.clone());
                }
            }
            let has_outcome = |it: &Doubt| commits.get(&it.commit).is_some_and(Commit::has_outcome);
            if let Some(doubt) = file.doubt.filter(has_outcome) {
                pieces.amend(|facts| facts.appended_from = doubt.appended_from);
            }
        }
        // Attributes are buffered only before a file's first commit, so every commit has all of them.
        for (_, ino) in accepted {
            if let Some(pieces) = inherited.get_mut(&ino) {
                pieces.amend(|facts| facts.attributes = None);
            }
        }
    }

    /// The index for a file that becomes dirty.
    pub(in crate::file::buffer) fn index(&self) -> FileIndex {
        FileIndex::new(&self.log, &self.heap)
    }

    /// Returns to the system the free memory that was not needed since the last call.
    pub(crate) fn release_idle(&self) -> io::Result<()> {
        self.heap.release_idle()
    }
}

impl Drop for SharedBuffer {
    fn drop(&mut self) {
        // The next worker needs what this one has not taken over.
        std::mem::forget(std::mem::take(self.inherited.get_mut()));
    }
}
