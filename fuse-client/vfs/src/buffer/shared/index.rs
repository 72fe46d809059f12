//! The shared memory that says which bytes of the heap belong to which file, and its layout, which
//! later releases must be able to read. It consists of native 64-bit words:
//!
//! | words | content |
//! |---|---|
//! | 4 | [`MAGIC`]; 1 if the index has missed data; how many files and entries were ever in use |
//! | [`FILES`] × 33 | 0 for a free slot, or 1 or 2 for the valid one of two copies of [`Facts`] |
//! | [`ENTRIES`] × 4 | 0 or the file's slot plus 1; the offset, address and length of the bytes |
//!
//! The first word of a slot is stored last and erased first, so a crash leaves all of it or nothing.
//! Entries overlap only while a write is under way, and then either of them will do.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering, compiler_fence};

use parking_lot::Mutex;

use super::facts::{self, Facts};
use super::heap::Heap;
use crate::journal::memory::{read_words, shared_words};

const MAGIC: u64 = u64::from_be_bytes(*b"HELIOD02");
const HEAD_WORDS: usize = 4;
const HAS_MISSED: usize = 1;

/// The usual limit of open files. Only the pages that are used take memory.
const FILES: Table = Table {
    counter: 2,
    start: HEAD_WORDS,
    slots: 1 << 20,
    words: 1 + 2 * facts::WORDS,
};
const ENTRIES: Table = Table {
    counter: 3,
    start: FILES.word(FILES.slots),
    slots: 16 << 20,
    words: 4,
};

const OFFSET: usize = 1;
const ADDRESS: usize = 2;
const LENGTH: usize = 3;

/// The address of bytes that are committed, and that an older staged record must not replace.
const COMMITTED: u64 = u64::MAX;

struct Table {
    /// The word that counts the slots which were ever in use.
    counter: usize,
    start: usize,
    slots: usize,
    words: usize,
}

impl Table {
    const fn word(&self, slot: usize) -> usize {
        self.start + slot * self.words
    }
}

/// See the module.
pub(super) struct Index {
    words: &'static [AtomicU64],
    /// The first words of the slots that were given back.
    free_files: Mutex<Vec<usize>>,
    free_entries: Mutex<Vec<usize>>,
    /// Runs before and after every store.
    #[cfg(test)]
    pub(super) observer: Mutex<Option<Box<dyn FnMut() + Send>>>,
}

impl std::fmt::Debug for Index {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Index").finish_non_exhaustive()
    }
}

// The public types that contain it stay unwind safe. It is consistent after every store.
impl std::panic::RefUnwindSafe for Index {}

impl Index {
    /// An empty index, and the file from which another process can [`read`] it.
    pub(super) fn create() -> io::Result<(Arc<Self>, File)> {
        let (words, file) = shared_words(ENTRIES.word(ENTRIES.slots))?;
        words[0].store(MAGIC, Ordering::Release);
        let index = Self {
            words,
            free_files: Mutex::default(),
            free_entries: Mutex::default(),
            #[cfg(test)]
            observer: Mutex::default(),
        };
        Ok((Arc::new(index), file))
    }

    fn load(&self, word: usize) -> u64 {
        self.words[word].load(Ordering::Relaxed)
    }

    fn store(&self, word: usize, value: u64) {
        #[cfg(test)]
        self.observe();
        self.words[word].store(value, Ordering::Release);
        // The next write to the heap may reuse bytes that this store has given up.
        compiler_fence(Ordering::SeqCst);
        #[cfg(test)]
        self.observe();
    }

    #[cfg(test)]
    fn observe(&self) {
        if let Some(observer) = &mut *self.observer.lock() {
            observer();
        }
    }

    /// The first word of a free slot.
    fn take(&self, table: &Table, free: &Mutex<Vec<usize>>) -> Option<usize> {
        let mut free = free.lock();
        free.pop().or_else(|| {
            let used = self.load(table.counter) as usize;
            if used == table.slots {
                return self.miss();
            }
            self.store(table.counter, used as u64 + 1);
            Some(table.word(used))
        })
    }

    /// Records that the index lacks buffered data, so that a crash reports all of it as lost.
    fn miss<T>(&self) -> Option<T> {
        if self.words[HAS_MISSED].swap(1, Ordering::SeqCst) == 0 {
            tracing::error!(
                "the shared memory of the write buffer is full, so a crash of the worker would lose unflushed writes; `heliofs upgrade` repairs that"
            );
        }
        None
    }
}

/// A file's slot, which is not used again while an entry names it.
#[derive(Debug)]
struct Owner {
    index: Arc<Index>,
    heap: Arc<Heap>,
    /// `None` if the index is full.
    word: Option<usize>,
}

impl Owner {
    /// `offset` counts from the file's origin.
    fn enter(self: &Arc<Self>, offset: u64, address: u64, length: u64) -> Option<Entry> {
        let (index, slot) = (&self.index, (self.word? - FILES.start) / FILES.words);
        let word = index.take(&ENTRIES, &index.free_entries)?;
        index.store(word + OFFSET, offset);
        index.store(word + ADDRESS, address);
        index.store(word + LENGTH, length);
        index.store(word, slot as u64 + 1);
        let owner = self.clone();
        Some(Entry { owner, word })
    }

    fn address_of(&self, bytes: &[u8]) -> Option<u64> {
        self.heap.address_of(bytes).or_else(|| self.index.miss())
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.index.free_files.lock().extend(self.word);
    }
}

/// One dirty file in the index. The next worker ignores it until it is published.
#[derive(Debug)]
pub(crate) struct Record {
    owner: Arc<Owner>,
    /// See [`Facts::origin`].
    pub(in crate::buffer) origin: u64,
    published: Option<Facts>,
    /// The ranges that were committed over the bytes of staged records.
    pub(in crate::buffer) committed: Vec<Entry>,
}

impl Record {
    pub(super) fn new(index: &Arc<Index>, heap: &Arc<Heap>) -> Self {
        let owner = Owner {
            word: index.take(&FILES, &index.free_files),
            index: index.clone(),
            heap: heap.clone(),
        };
        Self {
            owner: Arc::new(owner),
            origin: 0,
            published: None,
            committed: Vec::new(),
        }
    }

    pub(in crate::buffer) fn heap(&self) -> &Arc<Heap> {
        &self.owner.heap
    }

    pub(in crate::buffer) fn facts(&self) -> Option<Facts> {
        self.published
    }

    /// Replaces all facts in one step.
    pub(in crate::buffer) fn publish(&mut self, facts: Facts) {
        let is_new = self.published.replace(facts) != Some(facts);
        let (index, Some(word)) = (&self.owner.index, self.owner.word.filter(|_| is_new)) else {
            return;
        };
        let copy = usize::from(index.load(word) == 1);
        for (word, value) in (word + 1 + copy * facts::WORDS..).zip(facts.encode()) {
            index.store(word, value);
        }
        index.store(word, copy as u64 + 1);
    }

    /// Hides all of the file's entries from the next worker in one step.
    pub(in crate::buffer) fn withdraw(&mut self) {
        if let (Some(word), Some(_)) = (self.owner.word, self.published.take()) {
            self.owner.index.store(word, 0);
        }
    }

    /// Records that the file has `bytes` at `offset`, until the result is dropped.
    pub(in crate::buffer) fn enter(&self, offset: u64, bytes: &[u8]) -> Option<Entry> {
        let (offset, address) = (
            offset.wrapping_sub(self.origin),
            self.owner.address_of(bytes)?,
        );
        self.owner.enter(offset, address, bytes.len() as u64)
    }

    /// Records that `range` is committed, whatever the file's staged records have there.
    pub(in crate::buffer) fn enter_committed(&mut self, range: Range<u64>) {
        let (offset, length) = (
            range.start.wrapping_sub(self.origin),
            range.end - range.start,
        );
        self.committed
            .extend(self.owner.enter(offset, COMMITTED, length));
    }

    pub(in crate::buffer) fn committed_ranges(&self) -> Vec<Range<u64>> {
        let range = |entry: &Entry| {
            let start = entry.load(OFFSET).wrapping_add(self.origin);
            start..start + entry.load(LENGTH)
        };
        self.committed.iter().map(range).collect()
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// A run of a file's bytes in the index, which is erased when this is dropped.
#[derive(Debug)]
pub(in crate::buffer) struct Entry {
    owner: Arc<Owner>,
    word: usize,
}

impl Entry {
    fn load(&self, field: usize) -> u64 {
        self.owner.index.load(self.word + field)
    }

    /// The heap in which a copy of these bytes belongs.
    pub(in crate::buffer) fn heap(&self) -> &Arc<Heap> {
        &self.owner.heap
    }

    /// The run has grown, or has moved to a larger block.
    pub(in crate::buffer) fn extend_to(&self, bytes: &[u8]) {
        if let Some(address) = self.owner.address_of(bytes) {
            self.owner.index.store(self.word + ADDRESS, address);
            self.owner
                .index
                .store(self.word + LENGTH, bytes.len() as u64);
        }
    }

    /// The run ends after `at` bytes. The result describes the `rest`.
    pub(in crate::buffer) fn split_off(&self, at: usize, rest: &[u8]) -> Option<Self> {
        let offset = self.load(OFFSET).wrapping_add(at as u64);
        let address = self.owner.address_of(rest)?;
        let entry = self.owner.enter(offset, address, rest.len() as u64);
        self.owner.index.store(self.word + LENGTH, at as u64);
        entry
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.owner.index.store(self.word, 0);
        self.owner.index.free_entries.lock().push(self.word);
    }
}

/// A file as the next worker finds it.
#[derive(Debug)]
pub(in crate::buffer) struct Found {
    pub(in crate::buffer) facts: Facts,
    /// The file offsets of its runs, and their places in the heap.
    pub(in crate::buffer) runs: Vec<(u64, Range<u64>)>,
    /// See [`Record::enter_committed`].
    pub(in crate::buffer) committed: Vec<Range<u64>>,
}

impl Found {
    pub(super) fn places(&self) -> impl Iterator<Item = Range<u64>> {
        self.runs.iter().map(|(_, place)| place.clone())
    }
}

/// The files in the index of a process that has stopped changing it.
///
/// Errors: it has missed data or is damaged, or its layout is unknown.
pub(super) fn read(file: &File) -> io::Result<Vec<Found>> {
    let unknown = || io::Error::other("its index has an unknown layout");
    let head = read_words(file, 0, HEAD_WORDS)?;
    match head[..] {
        [MAGIC, 0, ..] => {}
        [MAGIC, ..] => return Err(io::Error::other("its shared memory was full")),
        _ => return Err(unknown()),
    }
    let slots_of = |table: &Table| match head[table.counter] as usize {
        used if used <= table.slots => read_words(file, table.start, used * table.words),
        _ => Err(unknown()),
    };
    let mut files = BTreeMap::new();
    for (owner, words) in (1_u64..).zip(slots_of(&FILES)?.chunks(FILES.words)) {
        let facts = match words[0] {
            0 => continue,
            1 => Facts::decode(&words[1..]),
            2 => Facts::decode(&words[1 + facts::WORDS..]),
            _ => return Err(unknown()),
        };
        let found = Found {
            facts,
            runs: Vec::new(),
            committed: Vec::new(),
        };
        files.insert(owner, found);
    }
    for words in slots_of(&ENTRIES)?.chunks(ENTRIES.words) {
        if words[0] > head[FILES.counter] {
            return Err(unknown());
        }
        // Without its file, the entry was being added or erased.
        let Some(found) = files.get_mut(&words[0]) else {
            continue;
        };
        let offset = words[OFFSET].wrapping_add(found.facts.origin);
        let range = |start: u64| match start.checked_add(words[LENGTH]) {
            Some(end) if end > start => Ok(start..end),
            _ => Err(unknown()),
        };
        let range_in_file = range(offset)?;
        match words[ADDRESS] {
            COMMITTED => found.committed.push(range_in_file),
            address => found.runs.push((offset, range(address)?)),
        }
    }
    Ok(files.into_values().collect())
}
