//! The ranges that programs may have locked. It may list too much, but never too little.

use std::collections::HashMap;

use heliofs_proto::v1::LockKind;
use parking_lot::Mutex;

use super::lock::LockRange;

/// See the module. It has `None` for a file whose ranges are unknown.
#[derive(Default)]
pub(super) struct LockedRanges(Mutex<HashMap<u64, Option<Vec<LockRange>>>>);

fn has_same_owner(one: &LockRange, other: &LockRange) -> bool {
    (one.owner, one.flock) == (other.owner, other.flock)
}

impl LockedRanges {
    /// Records a grant or an unlock.
    pub(super) fn set(&self, ino: u64, lock: &LockRange) {
        let mut all = self.0.lock();
        if let Some(ranges) = all.entry(ino).or_insert_with(|| Some(Vec::new())) {
            ranges.retain(|it| {
                !has_same_owner(it, lock) || it.start < lock.start || lock.end < it.end
            });
            ranges.extend((lock.kind != LockKind::Unlock).then_some(*lock));
        }
    }

    /// An owner has given up all of its locks.
    pub(super) fn released(&self, ino: u64, owner: u64, flock: bool) {
        if let Some(Some(ranges)) = self.0.lock().get_mut(&ino) {
            ranges.retain(|it| (it.owner, it.flock) != (owner, flock));
        }
    }

    /// An earlier worker has granted locks.
    pub(super) fn inherited(&self, ino: u64) {
        self.0.lock().insert(ino, None);
    }

    /// The strongest lock that the owner of `lock` may have on a part of its range.
    pub(super) fn strongest(&self, ino: u64, lock: &LockRange) -> LockKind {
        let overlaps = |it: &&LockRange| {
            has_same_owner(it, lock) && it.start <= lock.end && lock.start <= it.end
        };
        match self.0.lock().get(&ino) {
            None => LockKind::Unlock,
            Some(None) => LockKind::Write,
            Some(Some(ranges)) => {
                let kinds = ranges.iter().filter(overlaps).map(|it| it.kind);
                kinds
                    .max_by_key(|kind| *kind == LockKind::Write)
                    .unwrap_or(LockKind::Unlock)
            }
        }
    }

    /// No lock of the file is left.
    pub(super) fn clear(&self, ino: u64) {
        self.0.lock().remove(&ino);
    }
}
