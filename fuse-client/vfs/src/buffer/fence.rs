//! Which descriptors and which data do not outlive a lost session. Pure.

use std::collections::HashSet;

use crate::cause::Overtaken;

/// How far a program has got with a file's uncommitted data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    /// Its writer may still have had the file open when the session ended.
    Written,
    /// Its `close` began before that, whatever the call returned.
    Closed,
    /// Some of it is in the staging directory, so an `fsync` may have acknowledged it.
    Staged,
}

impl Progress {
    pub(crate) fn of(is_staged: bool, is_closed: bool) -> Self {
        match (is_staged, is_closed) {
            (true, _) => Self::Staged,
            (false, true) => Self::Closed,
            (false, false) => Self::Written,
        }
    }
}

/// The locks that have ended with the session.
pub(crate) struct Fence {
    pub(crate) locked: HashSet<u64>,
    /// A write lock may have protected any other file, such as the log of a database.
    pub(crate) had_write_lock: bool,
}

impl Fence {
    /// Whether a descriptor fails until it is closed.
    pub(crate) fn stops(&self, ino: u64, is_writable: bool) -> bool {
        self.locked.contains(&ino) || self.had_write_lock && is_writable
    }

    /// Fails if the data must not commit even to an unchanged file, because it would appear while
    /// the next holder has the lock.
    pub(crate) fn check(&self, ino: u64, progress: Progress) -> Result<(), Overtaken> {
        if progress != Progress::Staged && self.stops(ino, progress == Progress::Written) {
            return Err(Overtaken::Unlocked);
        }
        Ok(())
    }
}
