//! The files of which a lost file may have been a copy. Pure.
//!
//! A client cannot see that one file is a copy of another, so every file that it has opened counts.
//! They are kept in a bitmap, which may name too many files but never forgets one.

use std::collections::{HashMap, HashSet};

/// Inode numbers share a bit if they are 8 million apart. This limits a bitmap to about 4 MiB.
const WORDS: u64 = 1 << 17;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Sources {
    /// Opened since the last loss, by word of the bitmap.
    opened: HashMap<u64, u64>,
    /// Opened before it.
    protected: HashMap<u64, u64>,
    /// Their removal has failed once since.
    released: HashSet<u64>,
    /// An earlier worker has opened files that the bitmaps lack, so every file counts.
    pub(super) is_incomplete: bool,
}

fn position(ino: u64) -> (u64, u64) {
    (ino / 64 % WORDS, 1 << (ino % 64))
}

impl Sources {
    pub(super) fn opened(&mut self, ino: u64) {
        let (word, bit) = position(ino);
        *self.opened.entry(word).or_default() |= bit;
    }

    /// Protects all files that have been opened so far.
    pub(super) fn protect(&mut self) {
        for (word, bits) in std::mem::take(&mut self.opened) {
            *self.protected.entry(word).or_default() |= bits;
        }
        self.released.clear();
    }

    pub(super) fn is_protected(&self, ino: u64) -> bool {
        let (word, bit) = position(ino);
        let is_listed = self.protected.get(&word).is_some_and(|it| it & bit != 0);
        (is_listed || self.is_incomplete) && !self.released.contains(&ino)
    }

    /// Returns false if the file was released already.
    pub(super) fn release(&mut self, ino: u64) -> bool {
        self.released.insert(ino)
    }
}
