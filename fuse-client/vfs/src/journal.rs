//! What a mount would lose in a crash, in shared memory that outlives its process.
//!
//! The journal lists the open files, and the inodes that have unsynced data, deferred operations or
//! locks. A fact is recorded before the kernel gets the reply that makes it matter, and erased only
//! when it is no longer true, so the journal may overstate a loss but never misses one. It costs a
//! few stores to memory and no system call.
//!
//! The layout is a sequence of native 64-bit words, which later releases must be able to read:
//!
//! | words | content |
//! |---|---|
//! | 0 | [`MAGIC`] |
//! | 1 | the number of slots that were ever used, or `u64::MAX` after an overflow |
//! | 2n + 2 | slot n: 0 if it is free, or a kind in the top byte and a file handle below |
//! | 2n + 3 | slot n: the inode |

pub(crate) mod memory;

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// It changes with the layout.
const MAGIC: u64 = u64::from_be_bytes(*b"HELIOJ01");

/// Four times the usual limit of open files. Only the pages that are used take memory.
const SLOTS: usize = 4 << 20;

const OVERFLOWED: u64 = u64::MAX;
const KIND_SHIFT: u32 = 56;

/// What a slot says about its inode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Kind {
    /// It is open for reading only.
    Reader = 1,
    /// It is open for writing.
    Writer = 2,
    /// It is open through a handle that already fails with EIO.
    Broken = 3,
    /// It is open for reading only, and `fsync` fails. Only earlier releases write this.
    Unsyncable = 4,
    /// It has acknowledged data that is neither committed nor staged.
    Data = 5,
    /// An acknowledged operation on it, or on a name in it, is not committed.
    Operation = 6,
    /// A program has locked it.
    Locked = 7,
    /// The name in it whose hash takes the place of the handle is lost after a crash. Earlier
    /// releases write 0 for the inode itself.
    Gap = 8,
    /// Only earlier releases write it, and it has no effect.
    Shortened = 9,
    /// Its entry in the ledger takes the place of the handle.
    Loss = 16,
    /// A deferred rename replaces it, so after a crash its name may show outdated content.
    Replaced = 17,
    /// Like `Broken`, for a handle that was opened for writing.
    BrokenWriter = 18,
}

impl Kind {
    pub(crate) fn broken(is_writable: bool) -> Self {
        if is_writable {
            Self::BrokenWriter
        } else {
            Self::Broken
        }
    }

    const ALL: [Self; 12] = [
        Self::Reader,
        Self::Writer,
        Self::Broken,
        Self::Unsyncable,
        Self::Data,
        Self::Operation,
        Self::Locked,
        Self::Gap,
        Self::Shortened,
        Self::Loss,
        Self::Replaced,
        Self::BrokenWriter,
    ];
}

/// The content of a slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Fact {
    pub(crate) kind: Kind,
    pub(crate) ino: u64,
    /// 0 unless the fact is about an open file, a name or a loss.
    pub(crate) handle: u64,
}

struct Table {
    words: &'static [AtomicU64],
    /// The slots that were given back, and the number of slots that were ever used.
    free: Mutex<(Vec<usize>, usize)>,
}

// The public types that contain a mark stay unwind safe. It is consistent after every store.
impl std::panic::RefUnwindSafe for Table {}

/// See the module. The default records nothing.
#[derive(Clone, Default)]
pub(crate) struct Journal(Option<Arc<Table>>);

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").finish_non_exhaustive()
    }
}

impl Journal {
    /// An empty journal, and the file from which another process can [`read`] it.
    pub(crate) fn create() -> io::Result<(Self, File)> {
        Self::with_slots(SLOTS)
    }

    fn with_slots(slots: usize) -> io::Result<(Self, File)> {
        let (words, file) = memory::shared_words(2 + 2 * slots)?;
        words[0].store(MAGIC, Ordering::SeqCst);
        let free = Mutex::default();
        Ok((Self(Some(Arc::new(Table { words, free }))), file))
    }

    /// Records a fact until the result is dropped.
    pub(crate) fn mark(&self, kind: Kind, ino: u64, handle: u64) -> Mark {
        let Some(table) = &self.0 else {
            return Mark(None);
        };
        let slot = {
            let (returned, used) = &mut *table.free.lock();
            match returned.pop() {
                Some(slot) => slot,
                None if 2 + 2 * *used == table.words.len() => {
                    table.words[1].store(OVERFLOWED, Ordering::Release);
                    return Mark(None);
                }
                None => {
                    *used += 1;
                    table.words[1].store(*used as u64, Ordering::Release);
                    *used - 1
                }
            }
        };
        // The inode first: a crash in between leaves a free slot.
        table.words[2 * slot + 3].store(ino, Ordering::Release);
        let mark = Mark(Some((table.clone(), slot)));
        mark.change(kind, handle);
        mark
    }
}

/// A fact in the journal, which is erased when this is dropped.
pub(crate) struct Mark(Option<(Arc<Table>, usize)>);

impl std::fmt::Debug for Mark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mark").finish_non_exhaustive()
    }
}

impl Mark {
    /// Replaces the fact by another one about the same inode.
    pub(crate) fn change(&self, kind: Kind, handle: u64) {
        if let Some((table, slot)) = &self.0 {
            let word = (kind as u64) << KIND_SHIFT | handle;
            table.words[2 * slot + 2].store(word, Ordering::Release);
        }
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        if let Some((table, slot)) = &self.0 {
            table.words[2 * slot + 2].store(0, Ordering::Release);
            table.free.lock().0.push(*slot);
        }
    }
}

/// At most one mark for each inode.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    journal: Journal,
    marked: HashMap<u64, Mark>,
}

impl Marks {
    pub(crate) fn of(journal: &Journal) -> Self {
        Self {
            journal: journal.clone(),
            marked: HashMap::new(),
        }
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(crate) fn set(&mut self, kind: Kind, ino: u64) {
        if self.journal.0.is_some() {
            let mark = || self.journal.mark(kind, ino, 0);
            self.marked.entry(ino).or_insert_with(mark);
        }
    }

    pub(crate) fn clear(&mut self, ino: u64) {
        self.marked.remove(&ino);
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.marked.retain(|ino, _| keep(*ino));
    }
}

/// The facts in the journal of a process that has stopped writing to it.
///
/// Errors: it has overflowed or has an unknown layout, so nobody knows what was lost.
pub(crate) fn read(file: &File) -> io::Result<Vec<Fact>> {
    let words = |first, count| memory::read_words(file, first, count);
    let unknown = || io::Error::other("the crash journal has an unknown layout");
    let used = match words(0, 2)?[..] {
        [MAGIC, OVERFLOWED] => return Err(io::Error::other("the crash journal has overflowed")),
        [MAGIC, used] if used <= SLOTS as u64 => used as usize,
        _ => return Err(unknown()),
    };
    let slots = words(2, 2 * used)?;
    let taken = slots.as_chunks().0.iter().filter(|[word, _]| *word != 0);
    let fact = |&[word, ino]: &[u64; 2]| {
        let mut kinds = Kind::ALL.into_iter();
        let kind = kinds.find(|kind| *kind as u64 == word >> KIND_SHIFT);
        let handle = word & ((1 << KIND_SHIFT) - 1);
        Ok(Fact {
            kind: kind.ok_or_else(unknown)?,
            ino,
            handle,
        })
    };
    taken.map(fact).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_exactly_the_facts_whose_marks_live() {
        let (journal, file) = Journal::with_slots(2).unwrap();
        let fact = |kind, ino, handle| Fact { kind, ino, handle };
        let data = journal.mark(Kind::Data, 7, 0);
        let open = journal.mark(Kind::Writer, 7, 3 << 40);
        let both = [fact(Kind::Data, 7, 0), fact(Kind::Writer, 7, 3 << 40)];
        assert_eq!(read(&file).unwrap(), both);
        drop(data);
        open.change(Kind::Broken, 3 << 40);
        let _locked = journal.mark(Kind::Locked, 8, 0);
        let both = [fact(Kind::Locked, 8, 0), fact(Kind::Broken, 7, 3 << 40)];
        assert_eq!(read(&file).unwrap(), both);
    }

    #[test]
    fn a_journal_that_has_missed_a_fact_is_never_believed_again() {
        let (journal, file) = Journal::with_slots(1).unwrap();
        drop([7, 8].map(|ino| journal.mark(Kind::Data, ino, 0)));
        let _later = journal.mark(Kind::Data, 9, 0);
        assert!(read(&file).unwrap_err().to_string().contains("overflowed"));
    }
}
