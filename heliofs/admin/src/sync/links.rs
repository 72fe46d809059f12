//! Remembers the symbolic links to files that the walks of a tree have found.

use std::collections::{BTreeSet, HashMap, HashSet};

use parking_lot::Mutex;

#[derive(Debug, Default)]
struct Found {
    keys: HashSet<String>,
    by_target: HashMap<u64, BTreeSet<String>>,
}

#[derive(Debug, Default)]
pub(super) struct Links(Mutex<Found>);

impl Links {
    pub(super) fn add(&self, key: &str, target: u64) {
        let mut found = self.0.lock();
        found.keys.insert(key.to_owned());
        let keys = found.by_target.entry(target).or_default();
        keys.insert(key.to_owned());
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.0.lock().keys.contains(key)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().keys.is_empty()
    }

    /// The keys of the links that led to a file with this inode number.
    pub(super) fn to(&self, target: u64) -> BTreeSet<String> {
        let found = self.0.lock();
        found.by_target.get(&target).cloned().unwrap_or_default()
    }
}
