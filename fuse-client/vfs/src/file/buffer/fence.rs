//! Which descriptors and which data do not outlive a lost session. Pure.

use std::collections::HashSet;

use crate::recovery::cause::Overtaken;

/// How far a program has got with a file's uncommitted data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    /// Its writer may still have had the file open when the session ended.
    Written {
        /// Who has opened the descriptors that wrote it. `None`: several users, or an unknown one.
        opener: Option<u32>,
        /// Who has made the last `write`. A daemon may open its files before it changes its user.
        writer: Option<u32>,
    },
    /// Its `close` began before the session ended, whatever the call returned.
    Closed,
    /// Some of it is in the staging directory, so an `fsync` may have acknowledged it.
    Staged,
}

impl Progress {
    pub(crate) fn of(
        is_staged: bool,
        is_closed: bool,
        opener: Option<u32>,
        writer: Option<u32>,
    ) -> Self {
        match (is_staged, is_closed) {
            (true, _) => Self::Staged,
            (false, true) => Self::Closed,
            (false, false) => Self::Written { opener, writer },
        }
    }
}

/// The locks that have ended with the session.
pub(crate) struct Fence {
    pub(crate) locked: HashSet<u64>,
    /// Who had opened the descriptors that took write locks, and as whom their processes and those
    /// processes' descendants run now. `None` stands for an unknown user.
    /// Such a lock may have protected any other file of that user, such as the log of a database.
    pub(crate) users: HashSet<Option<u32>>,
}

impl Fence {
    pub(crate) fn had_write_lock(&self) -> bool {
        !self.users.is_empty()
    }

    fn may_have_locked(&self, user: Option<u32>) -> bool {
        match user {
            Some(_) => self.users.contains(&user) || self.users.contains(&None),
            None => self.had_write_lock(),
        }
    }

    /// Whether a descriptor with this opener and these other writers fails until it is closed.
    pub(crate) fn stops(
        &self,
        ino: u64,
        is_writable: bool,
        opener: Option<u32>,
        writers: &[u32],
    ) -> bool {
        let mut users = writers.iter().copied().map(Some).chain([opener]);
        self.locked.contains(&ino) || is_writable && users.any(|it| self.may_have_locked(it))
    }

    /// Fails if the data must not commit even to an unchanged file, because it would appear while
    /// the next holder has the lock.
    pub(crate) fn check(&self, ino: u64, progress: Progress) -> Result<(), Overtaken> {
        let is_stopped = match progress {
            Progress::Staged => false,
            Progress::Closed => self.locked.contains(&ino),
            Progress::Written { opener, writer } => {
                self.stops(ino, true, opener, writer.as_slice())
            }
        };
        if is_stopped {
            return Err(Overtaken::Unlocked);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_stay_only_in_an_unlocked_file_of_a_user_who_surely_had_no_write_lock() {
        let stays = |users: &[Option<u32>], ino, opener| {
            let fence = Fence {
                locked: HashSet::from([7]),
                users: users.iter().copied().collect(),
            };
            let stays = fence
                .check(
                    ino,
                    Progress::Written {
                        opener,
                        writer: None,
                    },
                )
                .is_ok();
            assert_eq!(stays, !fence.stops(ino, true, opener, &[]));
            stays
        };
        assert!(stays(&[Some(0)], 8, Some(99)));
        assert!(!stays(&[Some(0)], 7, Some(99)));
        assert!(!stays(&[Some(99)], 8, Some(99)));
        assert!(!stays(&[None], 8, Some(99)));
        assert!(!stays(&[Some(0)], 8, None));
        assert!(stays(&[], 8, None));
    }
}
