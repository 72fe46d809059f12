//! The ranges that programs may have locked. It may list too much, but never too little.

use std::collections::HashMap;
use std::time::Instant;

use heliofs_proto::v1::LockKind;
use parking_lot::Mutex;

use super::lock::LockRange;

/// See the module.
pub(super) struct LockedRanges {
    files: Mutex<HashMap<u64, Locked>>,
    /// Inherited locks count as taken at this time, which precedes all else that this worker saw.
    started: Instant,
}

#[derive(Default)]
struct Locked {
    ranges: Vec<LockRange>,
    /// An earlier worker has granted locks, whose ranges are unknown.
    /// They count as write locks since this time.
    inherited: Option<Instant>,
    /// Since when there has been a write lock without a break.
    written_since: Option<Instant>,
}

impl Locked {
    fn changed(&mut self) {
        let is_written = self.ranges.iter().any(|it| it.kind == LockKind::Write);
        self.written_since = is_written.then(|| self.written_since.unwrap_or_else(Instant::now));
    }
}

impl Default for LockedRanges {
    fn default() -> Self {
        Self {
            files: Mutex::default(),
            started: Instant::now(),
        }
    }
}

fn has_same_owner(one: &LockRange, other: &LockRange) -> bool {
    (one.owner, one.flock) == (other.owner, other.flock)
}

impl LockedRanges {
    /// Records a grant or an unlock.
    pub(super) fn set(&self, ino: u64, lock: &LockRange) {
        let mut files = self.files.lock();
        let file = files.entry(ino).or_default();
        let ranges = &mut file.ranges;
        ranges.retain(|it| !has_same_owner(it, lock) || it.start < lock.start || lock.end < it.end);
        ranges.extend((lock.kind != LockKind::Unlock).then_some(*lock));
        file.changed();
    }

    /// An owner has given up all of its locks.
    pub(super) fn released(&self, ino: u64, owner: u64, flock: bool) {
        if let Some(file) = self.files.lock().get_mut(&ino) {
            file.ranges
                .retain(|it| (it.owner, it.flock) != (owner, flock));
            file.changed();
        }
    }

    /// An earlier worker has granted locks.
    pub(super) fn inherited(&self, ino: u64) {
        self.files.lock().entry(ino).or_default().inherited = Some(self.started);
    }

    /// Since when the file may have had a write lock, if it may have one now.
    pub(super) fn write_locked_since(&self, ino: u64) -> Option<Instant> {
        let files = self.files.lock();
        let file = files.get(&ino)?;
        file.inherited.into_iter().chain(file.written_since).min()
    }

    /// What was closed before `until` is flushed. An inherited lock may be a lasting read lock, for
    /// which every later unlock would repeat that.
    pub(super) fn flushed(&self, ino: u64, until: Instant) {
        if let Some(file) = self.files.lock().get_mut(&ino) {
            file.inherited = file.inherited.and(Some(until));
        }
    }

    /// The strongest lock that the owner of `lock` may have on a part of its range.
    pub(super) fn strongest(&self, ino: u64, lock: &LockRange) -> LockKind {
        let overlaps = |it: &&LockRange| {
            has_same_owner(it, lock) && it.start <= lock.end && lock.start <= it.end
        };
        match self.files.lock().get(&ino) {
            None => LockKind::Unlock,
            Some(file) if file.inherited.is_some() => LockKind::Write,
            Some(file) => {
                let kinds = file.ranges.iter().filter(overlaps).map(|it| it.kind);
                kinds
                    .max_by_key(|kind| *kind == LockKind::Write)
                    .unwrap_or(LockKind::Unlock)
            }
        }
    }

    /// No lock of the file is left.
    pub(super) fn clear(&self, ino: u64) {
        self.files.lock().remove(&ino);
    }
}
