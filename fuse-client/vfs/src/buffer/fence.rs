//! Which descriptors and which data do not outlive a lost session. Pure.

use std::collections::HashSet;

use crate::cause::Overtaken;

/// How far a program has got with a file's uncommitted data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    /// Its writer may still have had the file open when the session ended.
    Written,
    /// The same, but one user has written all of it through O_RDWR descriptors, as a database does.
    UpdatedBy(u32),
    /// Its `close` began before the session ended, whatever the call returned.
    Closed,
    /// Some of it is in the staging directory, so an `fsync` may have acknowledged it.
    Staged,
}

impl Progress {
    pub(crate) fn of(is_staged: bool, is_closed: bool, updater: Option<u32>) -> Self {
        match (is_staged, is_closed) {
            (true, _) => Self::Staged,
            (false, true) => Self::Closed,
            (false, false) => updater.map_or(Self::Written, Self::UpdatedBy),
        }
    }
}

/// The locks that have ended with the session.
pub(crate) struct Fence {
    pub(crate) locked: HashSet<u64>,
    /// A write lock may have protected any other file, such as the log of a database.
    pub(crate) had_write_lock: bool,
    /// Who had opened the descriptors that took the locks. `None` stands for an unknown user.
    pub(crate) users: HashSet<Option<u32>>,
}

impl Fence {
    /// Whether a descriptor fails until it is closed.
    pub(crate) fn stops(&self, ino: u64, is_writable: bool) -> bool {
        self.locked.contains(&ino) || self.had_write_lock && is_writable
    }

    /// Fails if the data must not commit even to an unchanged file, because it would appear while
    /// the next holder has the lock.
    ///
    /// The updates of a user without locks stay. A database that has written a page reads it back
    /// later, through any descriptor, and may have no reason to restart before that.
    pub(crate) fn check(&self, ino: u64, progress: Progress) -> Result<(), Overtaken> {
        let may_be_protected = match progress {
            Progress::Staged => return Ok(()),
            Progress::Closed => false,
            Progress::UpdatedBy(user) => {
                self.users.contains(&Some(user)) || self.users.contains(&None)
            }
            Progress::Written => true,
        };
        if self.stops(ino, may_be_protected) {
            return Err(Overtaken::Unlocked);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updates_stay_only_in_an_unlocked_file_of_a_user_who_surely_had_no_lock() {
        let stays = |user: Option<u32>, ino, progress| {
            let fence = Fence {
                locked: HashSet::from([7]),
                had_write_lock: true,
                users: HashSet::from([user]),
            };
            fence.check(ino, progress).is_ok()
        };
        assert!(stays(Some(0), 8, Progress::UpdatedBy(99)));
        assert!(!stays(Some(0), 7, Progress::UpdatedBy(99)));
        assert!(!stays(Some(99), 8, Progress::UpdatedBy(99)));
        assert!(!stays(None, 8, Progress::UpdatedBy(99)));
        assert!(!stays(Some(0), 8, Progress::Written));
    }
}
