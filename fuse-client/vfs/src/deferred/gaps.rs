//! Files that lack acknowledged changes, although they can be opened again. Pure.
//!
//! A program that reopens such a file would continue after a gap, and the descriptor on which it
//! could have learned of the loss is closed. So the next write or `fsync` of the file fails, once.
//! If the file's creation was lost, O_CREAT hides even that, so lost names are remembered too.

use std::collections::{HashMap, HashSet};

use crate::journal::{Journal, Kind, Mark};

const FILE: u64 = 0;

/// The directory was made again under a lost name. The names in its predecessor are recorded
/// under that one's inode number, which nobody knows any more.
const DIRECTORY: u64 = 1;

/// A file, or a name in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub(crate) struct Gap {
    #[prost(uint64, tag = "1")]
    pub(crate) ino: u64,
    /// [`FILE`], [`DIRECTORY`], or the hash of a name. A hash fits into the crash journal, and a collision within one
    /// directory only reports a loss for the wrong one of two files.
    #[prost(uint64, tag = "2")]
    pub(crate) name_hash: u64,
}

impl Gap {
    pub(crate) fn of_file(ino: u64) -> Self {
        Self {
            ino,
            name_hash: FILE,
        }
    }

    pub(crate) fn of_directory(ino: u64) -> Self {
        Self {
            ino,
            name_hash: DIRECTORY,
        }
    }

    pub(crate) fn of_name(parent: u64, name: &[u8]) -> Self {
        Self {
            ino: parent,
            name_hash: 1 << 32 | u64::from(crc32fast::hash(name)),
        }
    }

    /// Makes a crash leave this gap, until the result is dropped.
    pub(crate) fn mark(self, journal: &Journal) -> Mark {
        journal.mark(Kind::Gap, self.ino, self.name_hash)
    }
}

/// The gaps that no program has been told of.
#[derive(Debug, Default)]
pub(crate) struct Gaps {
    pub(crate) journal: Journal,
    unreported: HashMap<Gap, Mark>,
    /// The names that were reported in directories which were made again.
    inherited: HashSet<Gap>,
}

impl Gaps {
    pub(crate) fn record(&mut self, gap: Gap) {
        self.unreported.insert(gap, gap.mark(&self.journal));
    }

    /// Returns whether there was such a gap, which now counts as reported.
    pub(crate) fn take(&mut self, gap: Gap) -> bool {
        if self.unreported.remove(&gap).is_some() {
            return true;
        }
        let is_made_again = self.unreported.contains_key(&Gap::of_directory(gap.ino));
        let is_namesake = |it: &Gap| gap.name_hash > DIRECTORY && it.name_hash == gap.name_hash;
        // The namesake may belong to another directory, so it stays.
        is_made_again && self.all().any(|it| is_namesake(&it)) && self.inherited.insert(gap)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Gap> {
        self.unreported.keys().copied()
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = u64> {
        self.all()
            .filter(|it| it.name_hash == FILE)
            .map(|it| it.ino)
    }
}
