//! The generations of directories that the kernel has seen removed. Pure.
//!
//! The kernel marks the inode of such a directory as dead, and lists it as empty from then on. The
//! trash or a rollback can bring its number back while a working directory still keeps that inode.
//! Only another generation then makes the kernel replace it.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::recovery::log::{Entry, Record, RecoveryLog, SavedGeneration};

struct Generation {
    number: u32,
    /// The kernel may have an inode of this generation, which any other one would make unusable.
    /// A new worker does not know the lookup counts, so no FORGET proves that this has ended.
    is_given: bool,
    _logged: Entry,
}

/// See the module. All other inodes have generation 0.
#[derive(Default)]
pub(crate) struct Generations(Mutex<HashMap<u64, Generation>>);

impl Generations {
    /// The kernel is about to mark the directory as dead.
    pub(crate) fn removed(&self, ino: u64, log: &RecoveryLog) {
        let mut all = self.0.lock();
        let number = all.get(&ino).map_or(0, |it| it.number).wrapping_add(1);
        all.insert(ino, logged(SavedGeneration { ino, number }, false, log));
    }

    /// Continues with a generation of the previous worker.
    pub(crate) fn restore(&self, saved: SavedGeneration, log: &RecoveryLog) {
        self.0.lock().insert(saved.ino, logged(saved, true, log));
    }

    /// The generation that the kernel is about to get.
    pub(super) fn give(&self, ino: u64) -> u32 {
        self.0.lock().get_mut(&ino).map_or(0, |generation| {
            generation.is_given = true;
            generation.number
        })
    }

    /// The kernel has dropped an inode of this number.
    pub(super) fn forget(&self, ino: u64) {
        let mut all = self.0.lock();
        if all.get(&ino).is_some_and(|it| !it.is_given) {
            all.remove(&ino);
        }
    }
}

fn logged(saved: SavedGeneration, is_given: bool, log: &RecoveryLog) -> Generation {
    Generation {
        number: saved.number,
        is_given,
        _logged: log.add(Record::Generation(saved)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generation_ends_with_the_dead_inode_unless_the_kernel_has_got_it() {
        let (generations, log) = (Generations::default(), RecoveryLog::default());
        generations.removed(7, &log);
        generations.forget(7);
        assert_eq!(generations.give(7), 0);

        generations.removed(7, &log);
        assert_eq!(generations.give(7), 1);
        generations.forget(7);
        assert_eq!(generations.give(7), 1);
        generations.removed(7, &log);
        assert_eq!(generations.give(7), 2);
    }
}
