//! The shared memory that has the buffered bytes. Beside [`MAGIC`] it has no
//! layout, because the log says what is where.

#![allow(unsafe_code, reason = "blocks are parts of one mapping")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, fallocate};

use super::buddies::{Buddies, CHUNK};
use crate::recovery::log::memory::{map_words, shared_words};

/// The first word of the file.
const MAGIC: u64 = u64::from_be_bytes(*b"HELIOH01");

/// Where address 0 is in the file. It is the size of a huge page.
pub(super) const HEAD_BYTES: u64 = 2 << 20;
const HEAD_WORDS: usize = HEAD_BYTES as usize / 8;

/// Writes wait while so many bytes are returned to the system.
const RELEASED_AT_ONCE: u64 = 8 << 20;

/// See the module.
pub(in crate::file::buffer) struct Heap {
    /// Only blocks access it, and each of them only its own part.
    memory: &'static [AtomicU64],
    file: File,
    buddies: Mutex<Buddies>,
    was_full: AtomicBool,
}

impl std::fmt::Debug for Heap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Heap").finish_non_exhaustive()
    }
}

// The public types that contain it stay unwind safe. Nothing panics under its lock.
impl std::panic::RefUnwindSafe for Heap {}

impl Heap {
    /// An empty heap of at least `bytes`, and its file.
    pub(super) fn create(bytes: u64) -> io::Result<(Arc<Self>, File)> {
        let bytes = bytes.next_multiple_of(CHUNK);
        let (words, file) = shared_words(HEAD_WORDS + (bytes / 8) as usize)?;
        words[0].store(MAGIC, Ordering::Release);
        let buddies = Buddies::new(bytes, &BTreeSet::new(), false);
        Ok((Self::new(&words[HEAD_WORDS..], &file, buddies)?, file))
    }

    fn new(memory: &'static [AtomicU64], file: &File, buddies: Buddies) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            memory,
            file: file.try_clone()?,
            buddies: Mutex::new(buddies),
            was_full: AtomicBool::new(false),
        }))
    }

    /// Continues the heap of a dead process, of which `places` are in use.
    pub(super) fn inherit(
        file: &File,
        places: impl Iterator<Item = Range<u64>>,
    ) -> io::Result<(Arc<Self>, Contents)> {
        let memory = match map_words(file)?.split_at_checked(HEAD_WORDS) {
            Some((head, memory)) if head[0].load(Ordering::Acquire) == MAGIC => memory,
            _ => return Err(io::Error::other("it is damaged or has an unknown layout")),
        };
        let (bytes, mut taken) = (size_of_val(memory) as u64, BTreeSet::new());
        for place in places {
            let chunk = place.start / CHUNK * CHUNK;
            if chunk / CHUNK >= bytes / CHUNK || place.end > chunk + CHUNK {
                return Err(io::Error::other("the log names bytes that do not exist"));
            }
            taken.insert(chunk);
        }
        let heap = Self::new(memory, file, Buddies::new(bytes, &taken, true))?;
        let whole = |&chunk: &u64| {
            let block = Block {
                heap: heap.clone(),
                place: chunk..chunk + CHUNK,
                length: CHUNK as usize,
            };
            (chunk, Bytes::from_owner(block))
        };
        let contents = Contents(taken.iter().map(whole).collect());
        Ok((heap, contents))
    }

    /// An empty block with room for `capacity` bytes, unless the heap is full.
    pub(in crate::file::buffer) fn allocate(self: &Arc<Self>, capacity: usize) -> Option<Block> {
        let place = self.buddies.lock().take(capacity as u64);
        if place.is_none() && !self.was_full.swap(true, Ordering::Relaxed) {
            tracing::error!(
                "the shared memory of the write buffer is full, so a crash of the worker would lose some unflushed writes"
            );
        }
        Some(Block {
            place: place?,
            heap: self.clone(),
            length: 0,
        })
    }

    /// Where `bytes` are, if they are in the heap.
    pub(super) fn address_of(&self, bytes: &[u8]) -> Option<u64> {
        let address = bytes
            .as_ptr()
            .addr()
            .checked_sub(self.memory.as_ptr().addr())?;
        (address < size_of_val(self.memory)).then_some(address as u64)
    }

    pub(super) fn release_idle(&self) -> io::Result<()> {
        let mut idle = self.buddies.lock().take_idle();
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        loop {
            let buddies = self.buddies.lock();
            let Some(free) = buddies.first_free(idle.clone()) else {
                return Ok(());
            };
            idle.start = free.end.min(free.start + RELEASED_AT_ONCE);
            let (offset, length) = (HEAD_BYTES + free.start, idle.start - free.start);
            fallocate(&self.file, punch, offset, length)?;
            MutexGuard::unlock_fair(buddies);
        }
    }
}

/// The chunks in which a dead process has left bytes. Each is free once nothing refers to it.
#[derive(Default)]
pub(in crate::file::buffer) struct Contents(BTreeMap<u64, Bytes>);

impl Contents {
    /// The bytes of a place that [`Heap::inherit`] was given.
    pub(in crate::file::buffer) fn at(&self, place: Range<u64>) -> Bytes {
        let chunk = place.start / CHUNK * CHUNK;
        self.0[&chunk].slice((place.start - chunk) as usize..(place.end - chunk) as usize)
    }
}

/// Like a `Vec<u8>` that never grows beyond its capacity.
#[derive(Debug)]
pub(in crate::file::buffer) struct Block {
    heap: Arc<Heap>,
    place: Range<u64>,
    length: usize,
}

impl Block {
    pub(in crate::file::buffer) fn capacity(&self) -> usize {
        (self.place.end - self.place.start) as usize
    }

    /// The bytes must fit.
    pub(in crate::file::buffer) fn extend_from_slice(&mut self, bytes: &[u8]) {
        let end = self.length;
        assert!(
            bytes.len() <= self.capacity() - end,
            "the block is too small"
        );
        self.length += bytes.len();
        self.as_mut()[end..].copy_from_slice(bytes);
    }

    pub(in crate::file::buffer) fn truncate(&mut self, length: usize) {
        self.length = self.length.min(length);
    }

    fn start(&self) -> *mut u8 {
        let memory = self.heap.memory.as_ptr().cast::<u8>().cast_mut();
        memory.wrapping_add(self.place.start as usize)
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the place is within the mapping, which is never unmapped and whose bytes are all
        // initialized. No other block overlaps it, and no other living process writes to it.
        unsafe { std::slice::from_raw_parts(self.start(), self.length) }
    }
}

impl AsMut<[u8]> for Block {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `as_ref`. The mapping consists of atomics, so it may be written to.
        unsafe { std::slice::from_raw_parts_mut(self.start(), self.length) }
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        self.heap.buddies.lock().give(self.place.clone());
    }
}
