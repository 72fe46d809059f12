//! The state of a worker that its successor needs, in shared memory that outlives the process.
//!
//! The log is a set of [`Record`]s. Each one is added before the reply that makes it matter, and
//! erased when it is no longer true. That takes no system call. The log is complete after every
//! single store, so an upgrade and a crash recovery [replay](crate::recovery::handoff) it in the same way.
//!
//! The layout consists of native 64-bit words, which later releases must be able to read:
//!
//! | words | content |
//! |---|---|
//! | 0 | [`MAGIC`] |
//! | 1 | the end of the last block |
//! | 2 | the number of records that did not fit |
//! | 3 | the last sequence number that the session may have sent |
//! | from 4 | blocks, each a [`Header`] and then an [`Envelope`] |
//!
//! A header is stored last and erased first, so a crash leaves a whole record or none. A record is
//! replaced by adding its next version before the former one is erased.

pub(crate) mod memory;
pub(crate) mod operations;
mod record;
pub(crate) mod session;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering, compiler_fence};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use prost::Message;

use self::record::Envelope;
pub(crate) use self::record::{
    LockOwner, OpenFile, Opener, Record, SavedGeneration, SavedLoss, Uncreated,
};

/// It changes with the layout.
const MAGIC: u64 = u64::from_be_bytes(*b"HELIOL01");
const END_AT: usize = 1;
const MISSING_AT: usize = 2;
const SEQUENCE_AT: usize = 3;
const HEAD_WORDS: usize = 4;

/// 1 GiB holds 16 million unflushed writes that do not touch each other. Only the pages that are
/// used take memory.
const WORDS: usize = 1 << 27;

/// The first word of a block.
#[derive(Clone, Copy)]
struct Header {
    checksum: u32,
    /// The binary logarithm of the block's size in words.
    class: u8,
    /// The length of the envelope in bytes, or 0 for a free block.
    length: usize,
}

impl Header {
    const LENGTH_MAX: usize = (1 << 24) - 1;

    fn of(envelope: &[u8]) -> Self {
        Self {
            checksum: crc32fast::hash(envelope),
            class: (1 + envelope.len().div_ceil(8)).next_power_of_two().ilog2() as u8,
            length: envelope.len(),
        }
    }

    fn free(class: u8) -> Self {
        Self {
            checksum: 0,
            class,
            length: 0,
        }
    }

    fn encode(self) -> u64 {
        u64::from(self.checksum) << 32 | u64::from(self.class) << 24 | self.length as u64
    }

    fn decode(word: u64) -> Self {
        Self {
            checksum: (word >> 32) as u32,
            class: (word >> 24) as u8,
            length: word as usize & Self::LENGTH_MAX,
        }
    }
}

/// Where the current version of an entry is.
#[derive(Clone, Copy, Debug, Default)]
enum Place {
    #[default]
    Nowhere,
    Block {
        start: usize,
        class: u8,
    },
    /// It did not fit, so the log cannot be trusted until it is erased.
    Missing,
}

/// The first words of the free blocks, by class.
type FreeBlocks = [Vec<usize>; 32];

struct Memory {
    words: &'static [AtomicU64],
    /// Every change of the blocks holds this lock.
    free: Mutex<FreeBlocks>,
    last_id: AtomicU64,
    observer: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

// The public types that contain an entry stay unwind safe. It is consistent after every store.
impl std::panic::RefUnwindSafe for Memory {}

impl Memory {
    fn load(&self, word: usize) -> u64 {
        self.words[word].load(Ordering::Relaxed)
    }

    fn observe(&self) {
        if let Some(observer) = self.observer.get() {
            observer();
        }
    }

    /// Makes a change that the next worker would see.
    fn publish(&self, word: usize, value: u64) {
        self.observe();
        self.words[word].store(value, Ordering::Release);
        // The next write to the heap may reuse bytes that this store has given up.
        compiler_fence(Ordering::SeqCst);
    }

    fn allocate(&self, free: &mut FreeBlocks, class: u8) -> Option<usize> {
        free[usize::from(class)].pop().or_else(|| {
            let start = self.load(END_AT) as usize;
            let end = Some(start + (1 << class)).filter(|end| *end <= self.words.len())?;
            self.words[start].store(Header::free(class).encode(), Ordering::Release);
            self.words[END_AT].store(end as u64, Ordering::Release);
            Some(start)
        })
    }

    /// Adds `envelope`, if there is one, and then erases what is at `former`.
    fn replace(&self, former: Place, envelope: Option<&[u8]>) -> Place {
        let added = envelope.map(|bytes| (Header::of(bytes), bytes));
        let free = &mut *self.free.lock();
        let place = added.map_or(Place::Nowhere, |(header, bytes)| {
            self.write(free, header, bytes)
        });
        match former {
            Place::Nowhere => {}
            Place::Missing => self.publish(MISSING_AT, self.load(MISSING_AT) - 1),
            Place::Block { start, class } => {
                self.publish(start, Header::free(class).encode());
                free[usize::from(class)].push(start);
            }
        }
        place
    }

    fn write(&self, free: &mut FreeBlocks, header: Header, bytes: &[u8]) -> Place {
        let fits = header.length <= Header::LENGTH_MAX;
        let Some(start) = fits.then(|| self.allocate(free, header.class)).flatten() else {
            let missing = self.load(MISSING_AT);
            if missing == 0 {
                tracing::error!(
                    "the mount's shared memory is full, so a crash of its worker would end the mount; mount the volume again"
                );
            }
            self.publish(MISSING_AT, missing + 1);
            return Place::Missing;
        };
        let (whole, rest) = bytes.as_chunks();
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        let chunks = whole.iter().chain((!rest.is_empty()).then_some(&last));
        for (word, chunk) in self.words[start + 1..].iter().zip(chunks) {
            word.store(u64::from_ne_bytes(*chunk), Ordering::Relaxed);
        }
        self.publish(start, header.encode());
        Place::Block {
            start,
            class: header.class,
        }
    }
}

/// See the module. The default records nothing, for a client without a keeper.
#[derive(Clone, Default)]
pub(crate) struct RecoveryLog(Option<Arc<Memory>>);

impl std::fmt::Debug for RecoveryLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RecoveryLog").finish_non_exhaustive()
    }
}

impl RecoveryLog {
    /// An empty log, and the file from which another process can [`read`] it.
    pub(crate) fn create() -> io::Result<(Self, File)> {
        Self::with_words(WORDS)
    }

    fn with_words(count: usize) -> io::Result<(Self, File)> {
        let (words, file) = memory::shared_words(count)?;
        words[END_AT].store(HEAD_WORDS as u64, Ordering::Release);
        words[0].store(MAGIC, Ordering::Release);
        let memory = Memory {
            words,
            free: Mutex::default(),
            last_id: AtomicU64::new(0),
            observer: OnceLock::new(),
        };
        Ok((Self(Some(Arc::new(memory))), file))
    }

    pub(crate) fn is_kept(&self) -> bool {
        self.0.is_some()
    }

    /// An entry that has no record yet.
    pub(crate) fn entry(&self) -> Entry {
        let next_id = |memory: &Arc<Memory>| memory.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        Entry {
            log: self.clone(),
            id: self.0.as_ref().map_or(0, next_id),
            version: 0,
            place: Place::Nowhere,
        }
    }

    /// Keeps `record` until the result is dropped.
    pub(crate) fn add(&self, record: Record) -> Entry {
        let mut entry = self.entry();
        entry.set(record);
        entry
    }

    /// No command of the session has a higher sequence number than `last`.
    pub(crate) fn set_sequence(&self, last: u64) {
        if let Some(memory) = &self.0 {
            memory.publish(SEQUENCE_AT, last);
        }
    }

    /// Calls `observer` before every change, and in [`Self::observe`]. It must not use the client.
    pub(crate) fn observe_with(&self, observer: Box<dyn Fn() + Send + Sync>) {
        if let Some(memory) = &self.0 {
            memory.observer.get_or_init(|| observer);
        }
    }

    /// Marks a moment at which a simulated worker may crash.
    pub(crate) fn observe(&self) {
        if let Some(memory) = &self.0 {
            memory.observe();
        }
    }

    /// What the next worker would [`read`] now.
    pub(crate) fn contents(&self) -> io::Result<Contents> {
        let memory = self.0.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let words: Vec<u64> = {
            let _unchanged = memory.free.lock();
            let used = memory.words.get(..memory.load(END_AT) as usize);
            let used = used.ok_or_else(damaged)?.iter();
            used.map(|word| word.load(Ordering::Relaxed)).collect()
        };
        parse(&words)
    }
}

/// A record that can be replaced in one step. It is erased when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Entry {
    log: RecoveryLog,
    id: u64,
    version: u64,
    place: Place,
}

impl Entry {
    /// No other entry of its log has this number, and later ones have higher numbers.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn log(&self) -> &RecoveryLog {
        &self.log
    }

    pub(crate) fn set(&mut self, record: Record) {
        let Some(memory) = &self.log.0 else { return };
        self.version += 1;
        let envelope = Envelope {
            id: self.id,
            version: self.version,
            record: Some(record),
        };
        self.place = memory.replace(self.place, Some(&envelope.to_bytes()));
    }

    pub(crate) fn clear(&mut self) {
        if let Some(memory) = &self.log.0 {
            self.place = memory.replace(self.place, None);
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.clear();
    }
}

/// What a log has.
#[derive(Debug)]
pub(crate) struct Contents {
    /// By the [ID](Entry::id) of their entries.
    pub(crate) records: BTreeMap<u64, Record>,
    /// See [`RecoveryLog::set_sequence`].
    pub(crate) last_sequence: u64,
}

fn damaged() -> io::Error {
    io::Error::other("the worker's log is damaged or has an unknown layout")
}

/// Reads the log of a process that has stopped changing it.
///
/// Errors: it is incomplete or damaged, so nobody knows what the worker has acknowledged.
pub(crate) fn read(file: &File) -> io::Result<Contents> {
    match memory::read_words(file, 0, 2)?[..] {
        [MAGIC, end] if end <= WORDS as u64 => parse(&memory::read_words(file, 0, end as usize)?),
        _ => Err(damaged()),
    }
}

/// Like [`RecoveryLog::set_sequence`], for the log of a process that has ended.
pub(crate) fn set_sequence_in(file: &File, last: u64) -> io::Result<()> {
    file.write_all_at(&last.to_ne_bytes(), 8 * SEQUENCE_AT as u64)
}

/// Replaces the entry `id` for good, in the log of a process that has ended.
pub(crate) fn replace_in(file: &File, id: u64, record: Record) -> io::Result<()> {
    let envelope = Envelope {
        id,
        version: u64::MAX,
        record: Some(record),
    };
    let bytes = envelope.to_bytes();
    let header = Header::of(&bytes);
    let start = memory::read_words(file, 0, HEAD_WORDS)?[END_AT];
    let end = start + (1 << header.class);
    if end > WORDS as u64 {
        return Err(io::Error::other("the worker's log is full"));
    }
    let block = [&header.encode().to_ne_bytes()[..], &bytes].concat();
    file.write_all_at(&block, 8 * start)?;
    file.write_all_at(&end.to_ne_bytes(), 8 * END_AT as u64)
}

fn parse(words: &[u64]) -> io::Result<Contents> {
    let (head, mut rest) = words
        .split_first_chunk::<HEAD_WORDS>()
        .ok_or_else(damaged)?;
    if head[MISSING_AT] != 0 {
        return Err(io::Error::other("the worker's log was full"));
    }
    let mut versions = Vec::new();
    while let Some(header) = rest.first().copied().map(Header::decode) {
        let size = 1_usize.checked_shl(header.class.into());
        let block = size.and_then(|size| rest.split_off(..size));
        let content = block.ok_or_else(damaged)?[1..].iter();
        if header.length == 0 && header.checksum == 0 {
            continue;
        }
        let bytes = content.flat_map(|word| word.to_ne_bytes());
        let bytes: Vec<u8> = bytes.take(header.length).collect();
        if bytes.len() != header.length || crc32fast::hash(&bytes) != header.checksum {
            return Err(damaged());
        }
        let envelope = Envelope::decode(&bytes[..])?;
        let record = envelope.record.ok_or_else(damaged)?;
        versions.push((envelope.version, envelope.id, record));
    }
    versions.sort_by_key(|(version, ..)| *version);
    let mut records = BTreeMap::new();
    for (_, id, record) in versions {
        records.insert(id, record);
    }
    Ok(Contents {
        records,
        last_sequence: head[SEQUENCE_AT],
    })
}
