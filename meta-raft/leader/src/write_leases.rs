//! Write leases: which session may let close return before a file's data is committed. Pure: no clock, no I/O.
//!
//! A session that is alone with a file gets its lease with the open. Whoever else wants to see the file recalls the lease and
//! waits until the holder has committed what it has, or is gone.
//!
//! A directory's lease is granted with its making, or when a session is alone with it again. Then it covers files that others know: to
//! them it is as if these were leased.

use std::collections::{HashMap, HashSet};

use heliofs_proto::v1;
use tokio::sync::oneshot;

/// Ends (without a value) when the lease that was waited for is over.
pub type Returned = oneshot::Receiver<()>;

struct Lease {
    session: u64,
    grant: u64,
    directory: bool,
    /// The files that a directory's covers.
    covers: HashSet<u64>,
    /// The holder was asked to return it, and who waits for that.
    recalled: Option<Vec<oneshot::Sender<()>>>,
}

impl Lease {
    /// It is `session`'s, and somebody waits for it.
    fn is_waited_for(&self, session: u64) -> bool {
        let mut waiters = self.recalled.iter().flatten();
        self.session == session && waiters.any(|waiter| !waiter.is_closed())
    }
}

/// A lease that is in the way.
#[derive(Debug)]
pub struct Recall {
    /// The session that is to be sent a recall of this grant, unless it was before.
    pub ask: Option<(u64, v1::WriteLease)>,
    /// What to wait for.
    pub returned: Returned,
}

/// Directories that one session holds leases of; beyond it none are granted.
pub const DIRECTORIES_MAX: usize = 8192;

/// Files of one volume that are covered; about 40 bytes each.
const COVERED_MAX: usize = 2_000_000;

/// The leases of one volume.
#[derive(Default)]
pub struct WriteLeases {
    leases: HashMap<u64, Lease>,
    /// How many of them are of directories, by session.
    directories: HashMap<u64, usize>,
    /// The directory whose lease covers a file.
    covered: HashMap<u64, u64>,
    /// Directories whose leases a session has brought along.
    inherited: HashSet<u64>,
    /// The greatest grant's number so far.
    grants: u64,
}

impl WriteLeases {
    /// Gives `ino`'s lease to `session`, which is alone with the file; false if it or another session holds one already. A
    /// recalled lease stays recalled.
    pub fn grant(&mut self, session: u64, ino: u64) -> bool {
        self.insert(session, ino, false)
    }

    /// Gives a directory's lease to the session that has just made it, unless it holds too many; false if not.
    pub fn grant_directory(&mut self, session: u64, ino: u64) -> bool {
        let held = self.directories.get(&session).copied().unwrap_or(0);
        held < DIRECTORIES_MAX && self.insert(session, ino, true)
    }

    fn insert(&mut self, session: u64, ino: u64, directory: bool) -> bool {
        if self.leases.contains_key(&ino) || self.is_held_against(session, ino) {
            return false;
        }
        self.grants += 1;
        let lease = Lease {
            session,
            grant: self.grants,
            directory,
            covers: HashSet::new(),
            recalled: None,
        };
        self.leases.insert(ino, lease);
        if directory {
            *self.directories.entry(session).or_default() += 1;
        }
        true
    }

    /// Lets a directory's lease cover a file; false if there is no such lease, or another one covers it.
    pub fn cover(&mut self, directory: u64, ino: u64) -> bool {
        let has_room = self.covered.len() < COVERED_MAX;
        let Some(lease) = self.leases.get_mut(&directory).filter(|_| has_room) else {
            return false;
        };
        if *self.covered.entry(ino).or_insert(directory) != directory {
            return false;
        }
        lease.covers.insert(ino);
        true
    }

    /// No lease covers the file any more; false if none did.
    pub fn uncover(&mut self, ino: u64) -> bool {
        let directory = self.covered.remove(&ino);
        let lease = directory.and_then(|directory| self.leases.get_mut(&directory));
        lease.is_some_and(|lease| lease.covers.remove(&ino))
    }

    fn remove(&mut self, ino: u64) {
        let Some(lease) = self.leases.remove(&ino) else {
            return;
        };
        self.inherited.remove(&ino);
        for ino in &lease.covers {
            self.covered.remove(ino);
        }
        if lease.directory
            && let Some(held) = self.directories.get_mut(&lease.session)
        {
            *held = held.saturating_sub(1);
        }
    }

    /// Ends those of a session's leases that `ends` says.
    fn remove_of(&mut self, session: u64, ends: impl Fn(u64, &Lease) -> bool) {
        let own = self.leases.iter();
        let own = own.filter(|(ino, lease)| lease.session == session && ends(**ino, lease));
        for ino in own.map(|(ino, _)| *ino).collect::<Vec<_>>() {
            self.remove(ino);
        }
    }

    /// The leases that stand between `session` and an inode, with their inodes: the one that covers it, and its own.
    fn against(&self, session: u64, ino: u64) -> impl Iterator<Item = (u64, &Lease)> {
        let inos = self.covered.get(&ino).copied().into_iter().chain([ino]);
        let leases = inos.filter_map(|ino| Some((ino, self.leases.get(&ino)?)));
        leases.filter(move |(_, lease)| lease.session != session)
    }

    /// Whether another session than `session` holds the lease of this inode, which is a directory, or of one that covers it.
    pub fn is_directory_held_against(&self, session: u64, ino: u64) -> bool {
        self.against(session, ino).any(|(_, lease)| lease.directory)
    }

    /// Directories whose lease another session than `by` holds.
    pub fn directories_held_against(&self, by: u64) -> Vec<u64> {
        if self.no_directories_against(by) {
            return Vec::new();
        }
        let others = |(_, lease): &(&u64, &Lease)| lease.directory && lease.session != by;
        let others = self.leases.iter().filter(others);
        others.map(|(ino, _)| *ino).collect()
    }

    /// No session but `by` holds a directory's lease.
    pub fn no_directories_against(&self, by: u64) -> bool {
        let mut sessions = self.directories.iter();
        sessions.all(|(session, held)| *session == by || *held == 0)
    }

    /// The grant by which `session` may hold back data of `ino`; 0: none, or it was recalled.
    pub fn holds(&self, session: u64, ino: u64) -> u64 {
        let lease = self.leases.get(&ino);
        let held = lease.filter(|lease| lease.session == session && lease.recalled.is_none());
        held.map_or(0, |lease| lease.grant)
    }

    /// Whether a session other than `session` holds the lease, recalled or not.
    pub fn is_held_against(&self, session: u64, ino: u64) -> bool {
        self.against(session, ino).next().is_some()
    }

    /// Recalls `ino`'s lease for `by`. `None`: it is not in the way.
    pub fn recall(&mut self, by: u64, ino: u64) -> Option<Recall> {
        let (ino, _) = self.against(by, ino).next()?;
        let lease = self.leases.get_mut(&ino)?;
        let (sender, returned) = oneshot::channel();
        let asked = lease.recalled.is_some();
        let waiters = lease.recalled.get_or_insert_default();
        // Those that gave up since (their streams ended) make room.
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(sender);
        let grant = lease.grant;
        let ask = (!asked).then_some((lease.session, v1::WriteLease { ino, grant }));
        Some(Recall { ask, returned })
    }

    /// A number above those of all grants so far. `known`: one that was given before, perhaps by an earlier leader, to go on with.
    pub fn mark(&mut self, known: u64) -> u64 {
        match known {
            0 => {
                self.grants += 1;
                self.grants
            }
            known => {
                self.grants = self.grants.max(known);
                known
            }
        }
    }

    /// Sessions that hold leases which were granted before `mark`.
    pub fn holders(&self, mark: u64) -> HashSet<u64> {
        let before = self.leases.values().filter(|lease| lease.grant < mark);
        before.map(|lease| lease.session).collect()
    }

    /// Files whose lease another session than `by` holds.
    pub fn held_against(&self, by: u64) -> Vec<u64> {
        let others = self.leases.iter().filter(|(_, lease)| lease.session != by);
        others.map(|(ino, _)| *ino).collect()
    }

    /// `session` released the file. Who waits for its lease goes on.
    pub fn end(&mut self, session: u64, ino: u64) {
        if self.is(session, ino, None) {
            self.remove(ino);
        }
    }

    /// `session` returns a lease. Who waits for it goes on. Nothing happens when it is not of the grant that is held now.
    pub fn give_back(&mut self, session: u64, lease: v1::WriteLease) {
        if self.is(session, lease.ino, Some(lease.grant)) {
            self.remove(lease.ino);
        }
    }

    fn is(&self, session: u64, ino: u64, grant: Option<u64>) -> bool {
        self.leases.get(&ino).is_some_and(|lease| {
            lease.session == session && grant.is_none_or(|grant| grant == lease.grant)
        })
    }

    /// A resumed session says which leases it holds: those that it does not name end. Returns those that go on as they were, and
    /// those that are to be recalled (again). `is_alone`: no other session has the file open.
    pub fn reassert(
        &mut self,
        session: u64,
        named: &[v1::WriteLease],
        is_alone: impl Fn(u64) -> bool,
    ) -> (Vec<u64>, Vec<v1::WriteLease>) {
        let inos: HashSet<u64> = named.iter().map(|lease| lease.ino).collect();
        self.remove_of(session, |ino, lease| {
            !lease.directory && !inos.contains(&ino)
        });
        let (mut held, mut recalled) = (Vec::new(), Vec::new());
        for &named in named {
            // Numbers of an earlier leader go on, and none of them comes twice.
            self.grants = self.grants.max(named.grant);
            let alone = is_alone(named.ino);
            let lease = self.leases.entry(named.ino).or_insert(Lease {
                session,
                grant: named.grant,
                directory: false,
                covers: HashSet::new(),
                // Somebody opened the file while the holder was away, and has seen what there was.
                recalled: (!alone).then(Vec::new),
            });
            if lease.session == session && lease.grant == named.grant && lease.recalled.is_none() {
                held.push(named.ino);
            } else {
                recalled.push(named);
            }
        }
        (held, recalled)
    }

    /// As [`WriteLeases::reassert`], of directories. None of them goes on: the session returns them all when what it has answered
    /// has taken effect, and until then others wait, also at a leader that has not granted them.
    pub fn reassert_directories(&mut self, session: u64, named: &[v1::WriteLease]) {
        let inos: HashSet<u64> = named.iter().map(|lease| lease.ino).collect();
        self.remove_of(session, |ino, lease| {
            lease.directory && !inos.contains(&ino)
        });
        for named in named {
            self.grants = self.grants.max(named.grant);
            if !self.leases.contains_key(&named.ino) {
                self.inherited.insert(named.ino);
            }
            let lease = self.leases.entry(named.ino).or_insert(Lease {
                session,
                grant: named.grant,
                directory: true,
                covers: HashSet::new(),
                recalled: None,
            });
            if lease.session == session && lease.directory {
                lease.grant = named.grant;
                lease.recalled.get_or_insert_default();
            }
        }
        let own = |lease: &&Lease| lease.directory && lease.session == session;
        let held = self.leases.values().filter(own).count();
        self.directories.insert(session, held);
    }

    /// Whether any lease of a directory was brought along, not granted here.
    pub fn has_inherited(&self) -> bool {
        !self.inherited.is_empty()
    }

    /// Who has brought this one along.
    pub fn inherited_by(&self, ino: u64) -> Option<u64> {
        Some(self.leases.get(self.inherited.get(&ino)?)?.session)
    }

    /// Whether the session holds leases of directories, recalled or not.
    pub fn has_directories(&self, session: u64) -> bool {
        self.directories.get(&session).is_some_and(|held| *held > 0)
    }

    /// All of the session's leases end before they are returned. Returns those that it was not asked for yet.
    pub fn pass_over(&mut self, session: u64) -> Vec<v1::WriteLease> {
        let leases = self.leases.iter();
        let unasked = leases
            .filter(|(_, lease)| lease.session == session && lease.recalled.is_none())
            .map(|(ino, lease)| v1::WriteLease {
                ino: *ino,
                grant: lease.grant,
            })
            .collect();
        self.end_session(session);
        unasked
    }

    /// All of a session's leases end.
    pub fn end_session(&mut self, session: u64) {
        self.remove_of(session, |_, _| true);
        self.directories.remove(&session);
    }

    /// Whether somebody waits for a lease of this session.
    pub fn is_waited_for(&self, session: u64) -> bool {
        self.leases
            .values()
            .any(|lease| lease.is_waited_for(session))
    }

    /// Number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Nobody holds any.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_over(returned: &mut Returned) -> bool {
        matches!(
            returned.try_recv(),
            Err(oneshot::error::TryRecvError::Closed)
        )
    }

    fn lease(ino: u64, grant: u64) -> v1::WriteLease {
        v1::WriteLease { ino, grant }
    }

    #[test]
    fn the_holder_is_asked_once_and_everybody_waits_for_its_answer() {
        let mut leases = WriteLeases::default();
        assert!(leases.grant(1, 7));
        assert!(!leases.grant(2, 7) && !leases.grant(1, 7));
        assert_eq!((leases.holds(1, 7), leases.holds(2, 7)), (1, 0));
        assert!(leases.recall(1, 7).is_none(), "one's own is not in the way");
        let mut first = leases.recall(2, 7).unwrap();
        let mut second = leases.recall(3, 7).unwrap();
        assert_eq!((first.ask, second.ask), (Some((1, lease(7, 1))), None));
        assert!(leases.is_waited_for(1) && !leases.is_waited_for(2));
        assert_eq!(leases.holds(1, 7), 0, "from the recall on it is of no use");
        assert!(!leases.grant(1, 7), "nor is it granted again");
        leases.end(2, 7);
        leases.give_back(2, lease(7, 1));
        leases.give_back(1, lease(7, 9));
        assert!(!is_over(&mut first.returned), "only its holder ends it");
        leases.give_back(1, lease(7, 1));
        assert!(is_over(&mut first.returned) && is_over(&mut second.returned));
        assert!(leases.grant(1, 7));
        leases.give_back(1, lease(7, 1));
        assert_eq!(leases.holds(1, 7), 2, "an answer to an earlier recall");
        leases.end(1, 7);
        assert!(leases.is_empty());
    }

    #[test]
    fn a_session_that_ends_holds_nobody_up() {
        let mut leases = WriteLeases::default();
        assert!(leases.grant(1, 7) && leases.grant(1, 8) && leases.grant(2, 9));
        let mut waits = leases.recall(2, 8).unwrap().returned;
        leases.end_session(1);
        assert!(is_over(&mut waits));
        assert_eq!(leases.held_against(1), [9]);
    }

    #[test]
    fn directories_outlive_a_stream_only_to_be_returned() {
        let mut leases = WriteLeases::default();
        assert!(leases.grant_directory(1, 7) && leases.grant_directory(1, 8) && leases.grant(1, 9));
        assert_eq!(leases.directories_held_against(2).len(), 2);
        assert!(leases.no_directories_against(1) && leases.directories_held_against(1).is_empty());
        assert!(leases.is_directory_held_against(0, 7) && !leases.is_directory_held_against(0, 9));
        let mut dropped = leases.recall(2, 8).unwrap().returned;
        // 10 was granted by an earlier leader.
        leases.reassert_directories(1, &[lease(7, 1), lease(10, 40)]);
        assert!(is_over(&mut dropped));
        assert_eq!(leases.holds(1, 9), 3, "that is a file's");
        let mut waits: Vec<_> = [7, 10].map(|ino| leases.recall(2, ino).unwrap()).into();
        assert!(waits.iter().all(|wait| wait.ask.is_none()), "asked already");
        leases.reassert(1, &[lease(9, 3)], |_| true);
        assert!(waits.iter_mut().all(|wait| !is_over(&mut wait.returned)));
        leases.give_back(1, lease(7, 1));
        leases.give_back(1, lease(10, 40));
        assert!(waits.iter_mut().all(|wait| is_over(&mut wait.returned)));
        assert!(leases.no_directories_against(2));
    }

    #[test]
    fn a_session_holds_so_many_directories() {
        let mut leases = WriteLeases::default();
        let most = DIRECTORIES_MAX as u64;
        assert!((1..=most).all(|ino| leases.grant_directory(1, ino)));
        assert!(!leases.grant_directory(1, most + 1) && leases.grant_directory(2, most + 1));
        leases.give_back(1, lease(1, 1));
        assert!(leases.grant_directory(1, most + 2));
    }

    #[test]
    fn a_resumed_session_goes_on_with_what_it_names() {
        let mut leases = WriteLeases::default();
        assert!((6..=8).all(|ino| leases.grant(1, ino)));
        let mut kept = leases.recall(2, 7).unwrap().returned;
        let mut dropped = leases.recall(2, 8).unwrap().returned;
        // 9 was granted by an earlier leader, and 10 was opened by somebody else since.
        let named = [lease(6, 1), lease(7, 2), lease(9, 50), lease(10, 51)];
        let (held, recalled) = leases.reassert(1, &named, |ino| ino != 10);
        assert_eq!(held, [6, 9]);
        assert_eq!(recalled, [lease(7, 2), lease(10, 51)]);
        assert!(is_over(&mut dropped) && !is_over(&mut kept));
        assert_eq!((leases.holds(1, 9), leases.holds(1, 10)), (50, 0));
        leases.give_back(1, lease(7, 2));
        assert!(is_over(&mut kept));
        assert!(leases.grant(1, 7));
        assert_eq!(leases.holds(1, 7), 52);
    }
}
