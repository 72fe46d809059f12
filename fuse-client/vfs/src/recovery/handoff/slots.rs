//! Short records in shared memory, for the FUSE requests that kernels before 6.9 cannot resend.
//!
//! The layout is a sequence of slots of 16 native 64-bit words, which later releases must be able
//! to read. The first slot has [`MAGIC`], the number of slots that were ever used, a flag that a
//! record did not fit, and a counter. Each other slot has a length, or 0, and then that many bytes.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::recovery::log::memory::shared_words;

const MAGIC: u64 = u64::from_be_bytes(*b"HELIOS01");
const USED_AT: usize = 1;
const OVERFLOWED_AT: usize = 2;
const COUNTER_AT: usize = 3;

const SLOT_WORDS: usize = 16;
const SLOT_BYTES: usize = 8 * SLOT_WORDS;

/// Far more than the requests that can wait at once. Only the pages that are used take memory.
const SLOTS: usize = 1 << 19;

/// See the module.
pub struct Slots {
    words: &'static [AtomicU64],
    free: Mutex<Vec<usize>>,
}

impl std::fmt::Debug for Slots {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Slots").finish_non_exhaustive()
    }
}

/// A record, which is erased when this is dropped.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    /// `None`: it did not fit.
    index: Option<usize>,
}

impl Slots {
    /// An empty set, and the file from which another process can [read](Slots::read) it.
    ///
    /// Errors: no memory or file descriptor is left.
    pub fn create() -> io::Result<(Arc<Self>, File)> {
        let (words, file) = shared_words(SLOTS * SLOT_WORDS)?;
        words[0].store(MAGIC, Ordering::SeqCst);
        let free = Mutex::default();
        Ok((Arc::new(Self { words, free }), file))
    }

    /// Adds a record of 1 to 120 bytes. A crash leaves all of it or nothing.
    pub fn add(self: &Arc<Self>, record: &[u8]) -> Slot {
        let unused = || self.words[USED_AT].fetch_add(1, Ordering::SeqCst) as usize + 1;
        let index = self.free.lock().pop().unwrap_or_else(unused);
        let fits = index < SLOTS && record.len() <= SLOT_BYTES - 8;
        if fits {
            let slot = &self.words[index * SLOT_WORDS..];
            for (word, chunk) in slot[1..].iter().zip(record.chunks(8)) {
                let mut bytes = [0; 8];
                bytes[..chunk.len()].copy_from_slice(chunk);
                word.store(u64::from_ne_bytes(bytes), Ordering::Release);
            }
            slot[0].store(record.len() as u64, Ordering::Release);
        } else {
            self.words[OVERFLOWED_AT].store(1, Ordering::Release);
        }
        Slot {
            slots: self.clone(),
            index: fits.then_some(index),
        }
    }

    /// Raises the counter to at least `value`.
    pub fn raise_counter(&self, value: u64) {
        self.words[COUNTER_AT].fetch_max(value, Ordering::Release);
    }

    /// The records and the counter of a process that has stopped changing them.
    ///
    /// Errors: a record is missing, or the layout is unknown.
    pub fn read(file: &File) -> io::Result<(Vec<Vec<u8>>, u64)> {
        let word = |slot: &[u8], index: usize| u64::from_ne_bytes(slot.as_chunks().0[index]);
        let unknown = || io::Error::other("the previous worker's records have an unknown layout");
        let mut head = [0; SLOT_BYTES];
        file.read_exact_at(&mut head, 0)?;
        if word(&head, 0) != MAGIC {
            return Err(unknown());
        }
        if word(&head, OVERFLOWED_AT) != 0 || word(&head, USED_AT) >= SLOTS as u64 {
            return Err(io::Error::other(
                "the previous worker's records have overflowed",
            ));
        }
        let mut slots = vec![0; word(&head, USED_AT) as usize * SLOT_BYTES];
        file.read_exact_at(&mut slots, SLOT_BYTES as u64)?;
        let mut records = Vec::new();
        for slot in slots.chunks(SLOT_BYTES).filter(|slot| word(slot, 0) != 0) {
            let record = slot[8..].get(..word(slot, 0) as usize);
            records.push(record.ok_or_else(unknown)?.to_vec());
        }
        Ok((records, word(&head, COUNTER_AT)))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(index) = self.index {
            self.slots.words[index * SLOT_WORDS].store(0, Ordering::Release);
            self.slots.free.lock().push(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_exactly_the_live_records_until_one_does_not_fit() {
        let (slots, file) = Slots::create().unwrap();
        let [first, _second] = [1, 2].map(|byte| slots.add(&[byte; 120]));
        drop(first);
        let _third = slots.add(b"odd");
        slots.raise_counter(7);
        slots.raise_counter(5);
        let records = vec![b"odd".to_vec(), vec![2; 120]];
        assert_eq!(Slots::read(&file).unwrap(), (records, 7));
        drop(slots.add(&[0; 121]));
        assert!(Slots::read(&file).is_err());
    }
}
