//! Which sessions have which inodes open, so that an unlinked file lives until its last close. Pure: no clock, no I/O.
//!
//! A session's registration of an inode is one, however often it is asked for: the client counts its handles and releases
//! after the last. It has a number, which is new when a create registers the inode once more: the release of before is about an
//! earlier one then. Besides there are pins: a file that a session just created stays until the session acknowledged the
//! reply, since the create counts as an open as soon as the session knows of it.

use std::collections::{BTreeMap, HashMap, HashSet};

use heliofs_proto::v1::FsError;

/// Most inodes that one session may have open; bounds the memory that a hostile client can take.
pub const OPENS_PER_SESSION_MAX: usize = 1 << 20;

#[derive(Default)]
struct SessionOpens {
    /// With the number of the registration; 0: the session's hello named it.
    inos: HashMap<u64, u64>,
    /// By sequence of the create, or of the batch.
    pins: BTreeMap<u64, Vec<u64>>,
}

/// An open that was registered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Registered {
    /// The session did not have it open before.
    pub first: bool,
    /// Somebody held the inode before: also without a name it is there.
    pub was_held: bool,
    /// The registration's number.
    pub number: u64,
}

/// The opens of one volume.
#[derive(Default)]
pub struct Opens {
    /// How many registrations and pins hold an inode.
    holders: HashMap<u64, u32>,
    sessions: HashMap<u64, SessionOpens>,
    /// Inodes for which a reap is proposed: nobody can open them any more.
    reaping: HashSet<u64>,
    /// The greatest registration's number so far.
    numbers: u64,
}

impl Opens {
    /// Registers an open. Register first, read attributes after: what was not unlinked by then stays.
    ///
    /// Errors: `Stale` when the inode is being reaped, `NoSpace` above [`OPENS_PER_SESSION_MAX`].
    pub fn open(&mut self, session: u64, ino: u64) -> Result<Registered, FsError> {
        if self.reaping.contains(&ino) {
            return Err(FsError::Stale);
        }
        let was_held = self.is_held(ino);
        let opens = self.sessions.entry(session).or_default();
        if opens.inos.len() >= OPENS_PER_SESSION_MAX && !opens.inos.contains_key(&ino) {
            return Err(FsError::NoSpace);
        }
        let mut first = false;
        let number = *opens.inos.entry(ino).or_insert_with(|| {
            first = true;
            self.numbers += 1;
            self.numbers
        });
        if first {
            *self.holders.entry(ino).or_default() += 1;
        }
        Ok(Registered {
            first,
            was_held,
            number,
        })
    }

    /// The session is about to be told that it has made these files, or found them when it was to make them: each counts as open, under
    /// a new number, which is returned. Those that can't be held open (any more) are left out.
    pub fn made(&mut self, session: u64, inos: impl IntoIterator<Item = u64>) -> u64 {
        self.numbers += 1;
        let number = self.numbers;
        for ino in inos {
            match self.open(session, ino) {
                Ok(_) => {
                    let opens = self.sessions.entry(session).or_default();
                    opens.inos.insert(ino, number);
                }
                // Only the answer to a repeated create can come this late: the file was removed meanwhile.
                Err(error) => {
                    tracing::debug!(
                        session,
                        ino,
                        ?error,
                        "cannot keep a newly created file open"
                    );
                }
            }
        }
        number
    }

    /// The inodes that a session has open.
    pub(crate) fn of(&self, session: u64) -> impl Iterator<Item = u64> {
        let opens = self.sessions.get(&session).into_iter();
        opens.flat_map(|opens| opens.inos.keys().copied())
    }

    /// The inodes that somebody has open, or has just created.
    pub(crate) fn inos(&self) -> impl Iterator<Item = u64> {
        self.holders.keys().copied()
    }

    /// The number of the session's registration; 0: its hello named it, or there is none.
    pub fn number(&self, session: u64, ino: u64) -> u64 {
        let opens = self.sessions.get(&session);
        let number = opens.and_then(|opens| opens.inos.get(&ino));
        number.copied().unwrap_or(0)
    }

    /// Takes back the session's open, if it is not of a later number than `last`. `true` when nobody holds the inode any more.
    pub fn release(&mut self, session: u64, ino: u64, last: u64) -> bool {
        let Some(opens) = self.sessions.get_mut(&session) else {
            return false;
        };
        if opens.inos.get(&ino).is_none_or(|number| *number > last) {
            return false;
        }
        opens.inos.remove(&ino);
        self.drop_holder(ino)
    }

    /// A create by `session` under `sequence` was applied: holds the inode until the reply is acknowledged.
    pub fn pin(&mut self, session: u64, sequence: u64, ino: u64) {
        let opens = self.sessions.entry(session).or_default();
        let pinned = opens.pins.entry(sequence).or_default();
        if !pinned.contains(&ino) {
            pinned.push(ino);
            *self.holders.entry(ino).or_default() += 1;
        }
    }

    /// Like [`Self::made`], for a file that was pinned under `sequence`. The open replaces the pin,
    /// which would last until the session's next command.
    pub(crate) fn open_pinned(&mut self, session: u64, sequence: u64, ino: u64) -> u64 {
        let number = self.made(session, [ino]);
        if self.has(session, ino)
            && let Some(opens) = self.sessions.get_mut(&session)
            && let Some(pinned) = opens.pins.remove(&sequence)
        {
            self.drop_holders(pinned.into_iter());
        }
        number
    }

    /// The session holds the replies of all sequences below `below`. Returns the inodes that nobody holds any more.
    pub fn acknowledge(&mut self, session: u64, below: u64) -> Vec<u64> {
        let Some(opens) = self.sessions.get_mut(&session) else {
            return Vec::new();
        };
        if opens.pins.keys().next().is_none_or(|first| *first >= below) {
            return Vec::new();
        }
        let kept = opens.pins.split_off(&below);
        let dropped = std::mem::replace(&mut opens.pins, kept);
        self.drop_holders(dropped.into_values().flatten())
    }

    /// Replaces the session's opens by what it says it has open; pins stay. Returns the inodes that nobody holds any more.
    pub fn reassert(&mut self, session: u64, inos: &[u64]) -> Vec<u64> {
        let opens = self.sessions.entry(session).or_default();
        let before = std::mem::take(&mut opens.inos);
        for ino in inos.iter().take(OPENS_PER_SESSION_MAX) {
            // What is being reaped is lost: the session was away for longer than anybody waits.
            if !self.reaping.contains(ino) && opens.inos.insert(*ino, 0).is_none() {
                *self.holders.entry(*ino).or_default() += 1;
            }
        }
        self.drop_holders(before.into_keys())
    }

    /// Drops all of a session. Returns the inodes that nobody holds any more.
    pub fn end_session(&mut self, session: u64) -> Vec<u64> {
        let opens = self.sessions.remove(&session).unwrap_or_default();
        let pinned = opens.pins.into_values().flatten();
        self.drop_holders(opens.inos.into_keys().chain(pinned))
    }

    /// Somebody has it open, or just created it.
    pub fn is_held(&self, ino: u64) -> bool {
        self.holders.contains_key(&ino)
    }

    /// `session` has it open, or just created it.
    pub fn is_open(&self, session: u64, ino: u64) -> bool {
        self.sessions.get(&session).is_some_and(|opens| {
            // Whoever asks about a pin mostly has just set it.
            let mut pins = opens.pins.values().rev().flatten();
            opens.inos.contains_key(&ino) || pins.any(|pinned| *pinned == ino)
        })
    }

    /// `session` has it open.
    pub fn has(&self, session: u64, ino: u64) -> bool {
        let opens = self.sessions.get(&session);
        opens.is_some_and(|opens| opens.inos.contains_key(&ino))
    }

    /// No other session than `session` has it open, or just created it.
    pub fn is_alone(&self, session: u64, ino: u64) -> bool {
        let own = self.sessions.get(&session).map_or(0, |opens| {
            let pins = opens.pins.values().flatten().filter(|it| **it == ino);
            u32::from(opens.inos.contains_key(&ino)) + pins.count() as u32
        });
        self.holders.get(&ino).copied().unwrap_or(0) <= own
    }

    /// From now on nobody can open the inode. `false` when somebody holds it: it must not be reaped.
    pub fn begin_reap(&mut self, ino: u64) -> bool {
        let free = !self.is_held(ino);
        if free {
            self.reaping.insert(ino);
        }
        free
    }

    /// The inodes whose reap has begun.
    pub(crate) fn reaping(&self) -> &HashSet<u64> {
        &self.reaping
    }

    /// The reap is done.
    pub fn end_reap(&mut self, ino: u64) {
        self.reaping.remove(&ino);
    }

    /// Each inode that a session has open, and the session.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        let sessions = self.sessions.iter();
        sessions.flat_map(|(session, opens)| opens.inos.keys().map(|ino| (*ino, *session)))
    }

    /// Number of inodes that a session has open.
    pub fn count(&self, session: u64) -> usize {
        self.sessions
            .get(&session)
            .map_or(0, |opens| opens.inos.len())
    }

    /// Number of inodes that somebody holds.
    pub fn held(&self) -> usize {
        self.holders.len()
    }

    /// Returns the inodes that nobody holds any more.
    fn drop_holders(&mut self, inos: impl Iterator<Item = u64>) -> Vec<u64> {
        inos.filter(|ino| self.drop_holder(*ino)).collect()
    }

    /// `true` when nobody is left.
    fn drop_holder(&mut self, ino: u64) -> bool {
        let Some(count) = self.holders.get_mut(&ino) else {
            return true;
        };
        *count = count.saturating_sub(1);
        let gone = *count == 0;
        if gone {
            self.holders.remove(&ino);
        }
        gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inode_is_held_until_the_last_session_released_it() {
        let mut opens = Opens::default();
        let registered = |first, was_held, number| {
            Ok(Registered {
                first,
                was_held,
                number,
            })
        };
        assert_eq!(opens.open(1, 7), registered(true, false, 1));
        assert_eq!(opens.open(1, 7), registered(false, true, 1));
        assert_eq!(opens.open(2, 7), registered(true, true, 2));
        assert!(!opens.release(1, 7, u64::MAX));
        assert!(!opens.release(1, 7, u64::MAX));
        assert!(!opens.begin_reap(7));
        assert!(opens.release(2, 7, u64::MAX));
        assert!(opens.begin_reap(7));
        assert_eq!(opens.open(1, 7), Err(FsError::Stale));
        opens.end_reap(7);
        assert_eq!(opens.held(), 0);
    }

    #[test]
    fn a_release_is_about_what_the_session_was_told_of() {
        let mut opens = Opens::default();
        let first = opens.open(1, 7).unwrap().number;
        let second = opens.made(1, [7]);
        assert!(!opens.release(1, 7, first) && opens.is_open(1, 7));
        assert_eq!(opens.number(1, 7), second);
        assert!(opens.release(1, 7, second) && !opens.is_open(1, 7));
        // A new stream's hello names what is open, and numbers begin anew for the session.
        opens.open(1, 7).unwrap();
        opens.reassert(1, &[7]);
        assert!(opens.release(1, 7, 0));
    }

    #[test]
    fn one_is_alone_with_what_nobody_else_holds() {
        let mut opens = Opens::default();
        opens.pin(1, 5, 70);
        opens.open(1, 70).unwrap();
        assert!(opens.is_alone(1, 70));
        assert!(!opens.is_alone(2, 70));
        opens.open(2, 70).unwrap();
        assert!(!opens.is_alone(1, 70));
        opens.end_session(1);
        assert!(opens.is_alone(2, 70));
    }

    #[test]
    fn a_created_file_is_held_until_its_reply_is_acknowledged() {
        let mut opens = Opens::default();
        opens.pin(1, 5, 70);
        opens.pin(1, 6, 71);
        assert!(!opens.begin_reap(70));
        assert!(opens.acknowledge(1, 5).is_empty());
        assert_eq!(opens.acknowledge(1, 6), [70]);
        // The open that the reply registered outlives the acknowledgement.
        opens.open(1, 71).unwrap();
        assert!(opens.acknowledge(1, 7).is_empty());
        assert!(opens.release(1, 71, u64::MAX));
        assert!(opens.end_session(1).is_empty());
    }

    #[test]
    fn a_resumed_session_replaces_its_opens_and_keeps_its_pins() {
        let mut opens = Opens::default();
        opens.open(1, 7).unwrap();
        opens.open(1, 8).unwrap();
        opens.pin(1, 3, 9);
        assert_eq!(opens.reassert(1, &[8, 8]), [7]);
        assert!(opens.is_held(9));
        assert!(opens.release(1, 8, u64::MAX));
        assert!(opens.begin_reap(7));
        assert!(opens.reassert(1, &[7, 10]).is_empty());
        assert!(!opens.is_held(7));
        let mut freed = opens.end_session(1);
        freed.sort_unstable();
        assert_eq!(freed, [9, 10]);
        assert_eq!(opens.held(), 0);
    }
}
