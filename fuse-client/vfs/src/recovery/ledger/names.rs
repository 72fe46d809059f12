//! The names that a crash may have lost. Pure.
//!
//! O_CREAT hides that a file is missing, so a program would start its log again without knowing.

use std::collections::{HashMap, HashSet};

use crate::recovery::log::{Entry, Record, RecoveryLog};

/// The directory was made again under a lost name. The names in its predecessor are recorded
/// under that one's inode number, which nobody knows any more.
const ANY: u64 = 1;

/// A name in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub(crate) struct LostName {
    #[prost(uint64, tag = "1")]
    pub(crate) ino: u64,
    /// [`ANY`], or the hash of a name. A collision within one directory only reports a loss for the
    /// wrong one of two files.
    #[prost(uint64, tag = "2")]
    pub(crate) hash: u64,
}

impl LostName {
    pub(crate) fn of(parent: u64, name: &[u8]) -> Self {
        Self {
            ino: parent,
            hash: 1 << 32 | u64::from(crc32fast::hash(name)),
        }
    }

    pub(super) fn any_in(ino: u64) -> Self {
        Self { ino, hash: ANY }
    }
}

/// The lost names that no program has created again.
#[derive(Debug, Default)]
pub(super) struct LostNames {
    names: HashMap<LostName, Entry>,
    /// The names that were taken in directories which were made again.
    inherited: HashSet<LostName>,
}

impl LostNames {
    pub(super) fn record(&mut self, name: LostName, log: &RecoveryLog) {
        self.names.insert(name, log.add(Record::LostName(name)));
    }

    /// Returns whether the name was lost, and forgets it.
    pub(super) fn take(&mut self, name: LostName) -> bool {
        if self.names.remove(&name).is_some() {
            return true;
        }
        let is_made_again = self.names.contains_key(&LostName::any_in(name.ino));
        // The namesake may belong to another directory, so it stays.
        is_made_again && self.all().any(|it| it.hash == name.hash) && self.inherited.insert(name)
    }

    pub(super) fn clear_in(&mut self, directory: u64) {
        self.names.retain(|name, _| name.ino != directory);
    }

    pub(super) fn all(&self) -> impl Iterator<Item = LostName> {
        self.names.keys().copied()
    }
}
