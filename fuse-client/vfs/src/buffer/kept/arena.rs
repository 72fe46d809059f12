//! The shared memory that holds closed data, and its layout, which later releases must be able to
//! read. It begins with native 64-bit words:
//!
//! | words | content |
//! |---|---|
//! | 2 | [`MAGIC`], and the number of pages, P |
//! | P × 11 | a slot for each file: its [`Status`], and then its [`Facts`] |
//! | P × 3 | the extent that begins in each page: its length or 0, its file's slot, its file offset |
//!
//! The pages follow at the next multiple of their size. The first word of a slot or an extent is
//! stored last and erased first, so a crash leaves all of it or nothing.
//!
//! The pages are written with `pwrite`, because the page faults of a mapping cost more than the
//! copy. The lowest free pages are used first, so that they are likely to be in memory already.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, fallocate};

use crate::base::Base;
use crate::buffer::runs::reaching;
use crate::journal::memory::shared_words;

const MAGIC: u64 = u64::from_be_bytes(*b"HELIOD01");
const HEAD_WORDS: u64 = 2;
const SLOT_WORDS: u64 = 11;
const EXTENT_WORDS: u64 = 3;

pub(super) const PAGE: u64 = 4096;

/// The largest arena. Closed data waits for about a second, and few hosts upload more in that time.
const BYTES_MAX: u64 = 1 << 30;

/// Closes and commits wait while so many pages are returned to the system.
const RELEASED_AT_ONCE: u64 = 2048;

/// The first word of a file's slot.
#[derive(Clone, Copy)]
pub(super) enum Status {
    Free = 0,
    /// The file was written after its last close.
    Partial = 1,
    /// Everything that was written is committed, staged or kept.
    Complete = 2,
}

/// What the commit of a file's data needs beside the bytes. The fields change one at a time, so
/// each must be valid with both the old and the new values of the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Facts {
    pub(crate) ino: u64,
    pub(crate) epoch: u64,
    pub(crate) base: Base,
    /// As in a commit, where 0 means that there is none.
    pub(crate) mtime: i64,
    pub(crate) writer: Option<u32>,
    /// The volume's position at the last close.
    pub(crate) closed_at: u64,
    /// The file has had committed content while its data was kept.
    pub(crate) had_content: bool,
    /// The session of the last close, and up to which grant its delegations had been revoked.
    pub(crate) session: u64,
    pub(crate) revoked_to: u64,
}

impl Facts {
    fn encode(self) -> [u64; SLOT_WORDS as usize - 1] {
        [
            self.ino,
            self.epoch,
            self.base.known_seq,
            self.base.data_seq,
            self.mtime.cast_unsigned(),
            self.writer.map_or(u64::MAX, u64::from),
            self.closed_at,
            self.had_content.into(),
            self.session,
            self.revoked_to,
        ]
    }

    fn decode(words: &[u64]) -> Self {
        Self {
            ino: words[0],
            epoch: words[1],
            base: Base {
                known_seq: words[2],
                data_seq: words[3],
            },
            mtime: words[4].cast_signed(),
            writer: u32::try_from(words[5]).ok(),
            closed_at: words[6],
            had_content: words[7] != 0,
            session: words[8],
            revoked_to: words[9],
        }
    }
}

/// A file as the next worker finds it.
#[derive(Debug)]
pub(crate) struct ClosedFile {
    pub(crate) facts: Facts,
    /// Nothing was written after its last close.
    pub(crate) is_complete: bool,
    /// The bytes by file offset. They do not overlap.
    pub(crate) parts: BTreeMap<u64, Vec<u8>>,
}

/// Consecutive bytes of a file in consecutive pages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub(super) page: u64,
    pub(super) length: u64,
}

/// Free numbers, as the start and the end of each run.
struct FreeList(BTreeMap<u64, u64>);

impl FreeList {
    fn below(end: u64) -> Self {
        Self(BTreeMap::from([(0, end)]))
    }

    /// Takes up to `wanted` numbers from the lowest run.
    fn take(&mut self, wanted: u64) -> io::Result<Range<u64>> {
        let (start, end) = self.0.pop_first().ok_or(io::ErrorKind::StorageFull)?;
        if start + wanted < end {
            self.0.insert(start + wanted, end);
        }
        Ok(start..end.min(start + wanted))
    }

    fn give(&mut self, run: Range<u64>) {
        let end = self.0.remove(&run.end).unwrap_or(run.end);
        let before = self.0.range(..run.start).next_back();
        let adjacent = before.filter(|(_, end)| **end == run.start);
        let start = adjacent.map_or(run.start, |(start, _)| *start);
        self.0.insert(start, end);
    }
}

struct Free {
    slots: FreeList,
    pages: FreeList,
    /// No page from this one on was allocated since the last [`Arena::release_idle`].
    idle_from: u64,
}

/// See the module.
pub(crate) struct Arena {
    words: &'static [AtomicU64],
    file: File,
    pages: u64,
    free: Mutex<Free>,
    /// What a crash would have left after each store.
    #[cfg(test)]
    pub(super) crashes: Mutex<Vec<Vec<ClosedFile>>>,
}

impl std::fmt::Debug for Arena {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Arena").finish_non_exhaustive()
    }
}

// The public types that contain it stay unwind safe. It is consistent after every store.
impl std::panic::RefUnwindSafe for Arena {}

fn slot_word(slot: u64) -> u64 {
    HEAD_WORDS + slot * SLOT_WORDS
}

fn extent_word(pages: u64, page: u64) -> u64 {
    slot_word(pages) + page * EXTENT_WORDS
}

fn page_byte(pages: u64, page: u64) -> u64 {
    (8 * extent_word(pages, pages)).next_multiple_of(PAGE) + page * PAGE
}

impl Arena {
    /// An empty arena for about `bytes`, and the file from which another process can [`read`] it.
    pub(crate) fn create(bytes: u64) -> io::Result<(Arc<Self>, File)> {
        let pages = bytes.clamp(PAGE, BYTES_MAX) / PAGE;
        let (words, file) = shared_words(extent_word(pages, pages) as usize)?;
        words[1].store(pages, Ordering::Release);
        words[0].store(MAGIC, Ordering::Release);
        let arena = Self {
            words,
            file: file.try_clone()?,
            pages,
            free: Mutex::new(Free {
                slots: FreeList::below(pages),
                pages: FreeList::below(pages),
                idle_from: 0,
            }),
            #[cfg(test)]
            crashes: Mutex::default(),
        };
        Ok((Arc::new(arena), file))
    }

    fn store(&self, word: u64, value: u64) {
        self.words[word as usize].store(value, Ordering::Release);
        #[cfg(test)]
        self.crashes
            .lock()
            .push(read(&self.file).expect("a crash leaves a readable arena"));
    }

    /// The slot's status is [`Status::Free`] until the caller sets another.
    pub(super) fn take_slot(&self) -> io::Result<u64> {
        Ok(self.free.lock().slots.take(1)?.start)
    }

    /// The slot must have no extents left.
    pub(super) fn free_slot(&self, slot: u64) {
        self.free.lock().slots.give(slot..slot + 1);
    }

    pub(super) fn set_status(&self, slot: u64, status: Status) {
        self.store(slot_word(slot), status as u64);
    }

    pub(super) fn set_facts(&self, slot: u64, facts: Facts) {
        for (word, value) in (slot_word(slot) + 1..).zip(facts.encode()) {
            self.store(word, value);
        }
    }

    /// Adds an extent with the first of `bytes`, which must not be empty.
    pub(super) fn add(&self, slot: u64, offset: u64, bytes: &[u8]) -> io::Result<Extent> {
        let run = {
            let mut free = self.free.lock();
            let run = free.pages.take((bytes.len() as u64).div_ceil(PAGE))?;
            free.idle_from = free.idle_from.max(run.end);
            run
        };
        let fitting = bytes.len().min(((run.end - run.start) * PAGE) as usize);
        let mut extent = Extent {
            page: run.start,
            length: 0,
        };
        let word = extent_word(self.pages, extent.page);
        self.store(word + 1, slot);
        self.store(word + 2, offset);
        self.extend(&mut extent, &bytes[..fitting])
            .inspect_err(|_| self.free.lock().pages.give(run))?;
        Ok(extent)
    }

    /// Appends `bytes`, which must fit into the extent's pages.
    pub(super) fn extend(&self, extent: &mut Extent, bytes: &[u8]) -> io::Result<()> {
        self.write(*extent, extent.length, bytes)?;
        extent.length += bytes.len() as u64;
        self.store(extent_word(self.pages, extent.page), extent.length);
        Ok(())
    }

    pub(super) fn write(&self, extent: Extent, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.file
            .write_all_at(bytes, page_byte(self.pages, extent.page) + at)
    }

    pub(super) fn remove(&self, Extent { page, length }: Extent) {
        self.store(extent_word(self.pages, page), 0);
        self.free
            .lock()
            .pages
            .give(page..page + length.div_ceil(PAGE));
    }

    /// Returns to the system the free pages that were not needed since the last call.
    pub(crate) fn release_idle(&self) -> io::Result<()> {
        let mut from = std::mem::take(&mut self.free.lock().idle_from);
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        loop {
            let free = self.free.lock();
            let run = reaching(&free.pages.0, from..u64::MAX).find(|(_, end)| **end > from);
            let Some((&start, &end)) = run else {
                return Ok(());
            };
            let start = start.max(from);
            from = end.min(start + RELEASED_AT_ONCE);
            fallocate(
                &self.file,
                punch,
                page_byte(self.pages, start),
                (from - start) * PAGE,
            )?;
            MutexGuard::unlock_fair(free);
        }
    }
}

/// The files in the arena of a process that has stopped changing it.
///
/// Errors: it is damaged, or its layout is unknown.
pub(crate) fn read(file: &File) -> io::Result<Vec<ClosedFile>> {
    let read_words = |count: u64| {
        let mut bytes = vec![0; 8 * count as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let words = bytes.as_chunks().0.iter().copied().map(u64::from_ne_bytes);
        io::Result::Ok(words.collect::<Vec<u64>>())
    };
    let unknown = || io::Error::other("the records of closed data have an unknown layout");
    let pages = match read_words(HEAD_WORDS)?[..] {
        [MAGIC, pages] if pages <= BYTES_MAX / PAGE => pages,
        _ => return Err(unknown()),
    };
    let words = read_words(extent_word(pages, pages))?;
    let mut files = BTreeMap::new();
    for slot in 0..pages {
        let words = &words[slot_word(slot) as usize..];
        if words[0] > Status::Complete as u64 {
            return Err(unknown());
        }
        if words[0] != Status::Free as u64 {
            let closed = ClosedFile {
                facts: Facts::decode(&words[1..]),
                is_complete: words[0] == Status::Complete as u64,
                parts: BTreeMap::new(),
            };
            files.insert(slot, closed);
        }
    }
    let mut unused_from = 0;
    for page in 0..pages {
        let words = &words[extent_word(pages, page) as usize..];
        let (length, slot, offset) = (words[0], words[1], words[2]);
        if length == 0 {
            continue;
        }
        let end = page + length.div_ceil(PAGE);
        if page < unused_from
            || end > pages
            || slot >= pages
            || offset.checked_add(length).is_none()
        {
            return Err(unknown());
        }
        unused_from = end;
        // Without its slot, the file was being added or erased.
        if let Some(closed) = files.get_mut(&slot) {
            let mut bytes = vec![0; length as usize];
            file.read_exact_at(&mut bytes, page_byte(pages, page))?;
            closed.parts.insert(offset, bytes);
        }
    }
    Ok(files.into_values().collect())
}
