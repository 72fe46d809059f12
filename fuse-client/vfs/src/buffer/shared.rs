//! The write buffer of a mount, in memory that its keeper shares, so that it outlives a worker.
//!
//! - `heap` has the bytes, and `buddies` decides where. A worker continues its predecessor's heap.
//! - `index` says which bytes belong to which file. Each worker has its own.
//! - `facts` is what else the commit of a file's data needs.
//!
//! The index describes the buffer after every single store. A write is entered before what it
//! replaces is erased, and an entry is erased before its bytes are freed.

mod buddies;
pub(crate) mod facts;
pub(super) mod heap;
pub(super) mod index;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

use self::heap::Heap;
use self::index::{Index, Record};
use super::pieces::Pieces;
use crate::journal::{Journal, Kind, Mark};

/// The heap is only address space until it is used. Beside the budget it has to hold rejected data,
/// uploads of overwritten data, the queue of the disk cache, and the unused ends of blocks.
const HEAP_BUDGETS: u64 = 8;
const HEAP_BYTES_MIN: u64 = 8 << 30;

/// The files through which another process can continue a write buffer.
#[derive(Debug)]
pub struct BufferFiles {
    /// Says which bytes belong to which file.
    pub index: File,
    /// Has the bytes.
    pub heap: File,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct SharedBuffer {
    heap: Arc<Heap>,
    index: Arc<Index>,
    /// Whether everything that a crashed worker had buffered was found.
    pub(crate) is_recovered: bool,
    /// The data of a crashed worker that is not taken over yet, by inode.
    pub(crate) inherited: Mutex<BTreeMap<u64, Inherited>>,
}

/// A file of a crashed worker. It is already safe against another crash.
#[derive(Debug)]
pub(crate) struct Inherited {
    pub(crate) pieces: Pieces,
    /// The file in the journal, in case no worker can recover it.
    _mark: Mark,
}

impl SharedBuffer {
    /// A buffer for a budget of `bytes`, with the content of the `previous` one. If that cannot be
    /// read, the previous journal reports its files as lost.
    pub(crate) fn start(
        bytes: u64,
        previous: Option<BufferFiles>,
        journal: &Journal,
    ) -> io::Result<(Self, BufferFiles)> {
        match previous.map(|previous| Self::inherit(previous, journal)) {
            Some(Ok(started)) => return Ok(started),
            Some(Err(error)) => {
                tracing::error!(%error, "cannot recover the write buffer; see `heliofs losses`");
            }
            None => {}
        }
        let capacity = bytes.saturating_mul(HEAP_BUDGETS).max(HEAP_BYTES_MIN);
        let (heap, file) = match Heap::create(capacity) {
            // The address space is limited.
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => Heap::create(2 * bytes)?,
            created => created?,
        };
        Self::with_heap(heap, file)
    }

    fn with_heap(heap: Arc<Heap>, file: File) -> io::Result<(Self, BufferFiles)> {
        let (index, index_file) = Index::create()?;
        let buffer = Self {
            heap,
            index,
            is_recovered: false,
            inherited: Mutex::default(),
        };
        let files = BufferFiles {
            index: index_file,
            heap: file,
        };
        Ok((buffer, files))
    }

    /// The bytes stay where they are. A copy would need more memory than the worker had, and lack
    /// of memory is the likeliest cause of its death.
    fn inherit(previous: BufferFiles, journal: &Journal) -> io::Result<(Self, BufferFiles)> {
        let files = index::read(&previous.index)?;
        let places = files.iter().flat_map(|file| file.places());
        let (heap, contents) = Heap::inherit(&previous.heap, places)?;
        let (mut buffer, shared) = Self::with_heap(heap, previous.heap)?;
        buffer.is_recovered = true;
        for file in files {
            // Its writer has had no reply, so the kernel repeats or fails that write.
            if !file.facts.notes.is_tentative {
                let inherited = Inherited {
                    pieces: Pieces::inherit(buffer.record(), &file, &contents),
                    _mark: journal.mark(Kind::Data, file.facts.ino, 0),
                };
                buffer.inherited.get_mut().insert(file.facts.ino, inherited);
            }
        }
        Ok((buffer, shared))
    }

    /// The record for a file that becomes dirty.
    pub(crate) fn record(&self) -> Record {
        Record::new(&self.index, &self.heap)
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
