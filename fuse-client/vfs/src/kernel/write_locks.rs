//! Remembers which ranges are locked for writing, so that other unlocks need not flush mappings.

use std::collections::{HashMap, HashSet};

use heliofs_proto::v1;
use parking_lot::Mutex;

use super::lock::LockRange;

/// An owner, whether it uses flock, and the first and last byte.
type Range = (u64, bool, u64, u64);

/// See the module. It may list too much, and has `None` for a file whose ranges are unknown.
#[derive(Default)]
pub(crate) struct WriteLocks(Mutex<HashMap<u64, Option<HashSet<Range>>>>);

impl WriteLocks {
    pub(crate) fn set(&self, ino: u64, lock: &LockRange) {
        let mut all = self.0.lock();
        if let Some(ranges) = all.entry(ino).or_insert_with(|| Some(HashSet::new())) {
            if lock.kind == v1::LockKind::Write {
                ranges.insert((lock.owner, lock.flock, lock.start, lock.end));
            } else {
                ranges.retain(|&(owner, flock, start, end)| {
                    (owner, flock) != (lock.owner, lock.flock)
                        || start < lock.start
                        || lock.end < end
                });
            }
        }
    }

    /// An earlier worker has granted locks, on unknown ranges.
    pub(crate) fn inherited(&self, ino: u64) {
        self.0.lock().insert(ino, None);
    }

    /// Whether an unlock or a read lock may end a write lock.
    pub(crate) fn may_end(&self, ino: u64, lock: &LockRange) -> bool {
        let overlaps = |&(owner, flock, start, end): &Range| {
            (owner, flock) == (lock.owner, lock.flock) && start <= lock.end && lock.start <= end
        };
        let all = self.0.lock();
        all.get(&ino)
            .is_some_and(|ranges| ranges.as_ref().is_none_or(|it| it.iter().any(overlaps)))
    }

    /// No lock of the file is left.
    pub(crate) fn clear(&self, ino: u64) {
        self.0.lock().remove(&ino);
    }
}
