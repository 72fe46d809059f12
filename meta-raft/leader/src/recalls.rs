//! What a leader knows of holds beside the records: which it has recalled, who waits, and what is over and not logged yet. Pure.
//!
//! All of it may be lost. Then a record names a hold that its session has forgotten, and that session returns it when it is recalled.

pub(crate) mod queries;

use std::collections::HashMap;

use heliofs_proto::v1::Grant;
use tokio::sync::oneshot;

/// Ends (without a value) when the hold that was waited for is over.
pub type Returned = oneshot::Receiver<()>;

/// Holds that are returned unasked and kept in mind until they are logged; bounds the memory that a hostile client can take.
const RETURNED_MAX: usize = 1 << 20;

/// Of one volume.
#[derive(Default)]
pub(crate) struct Recalls {
    /// By session: asked for and not returned, and who waits for that.
    asked: HashMap<u64, HashMap<Grant, Vec<oneshot::Sender<()>>>>,
    /// Returned and not logged, with the seq by which all that was answered under them had taken effect.
    returned: HashMap<Grant, u64>,
    /// By session: its grants up to this number are over.
    passed_over: HashMap<u64, u64>,
    /// What the next `Yield` is to say.
    unlogged: Vec<Grant>,
    /// Somebody was kept waiting by one of them, or would have been: its next command is.
    is_urgent: bool,
    /// Which sessions wait for an inode: nobody else is granted it meanwhile.
    wanted: HashMap<u64, Vec<u64>>,
    pub(crate) queries: queries::Queries,
}

/// For who has nothing to wait for, but must look again.
pub(crate) fn at_once() -> Returned {
    oneshot::channel().1
}

impl Recalls {
    /// Somebody has met a hold in the records. If it is over: the seq from which they show all that was answered under it.
    pub(crate) fn meet(&mut self, hold: Grant) -> Option<u64> {
        let is_passed_over = hold.number <= self.passed_over(hold.session);
        let returned = is_passed_over.then_some(&0).or(self.returned.get(&hold));
        self.is_urgent |= returned.is_some();
        returned.copied()
    }

    /// Notes who waits for a hold, or for the answer to a recall of all. `true`: its session has yet to be asked.
    pub(crate) fn ask(&mut self, hold: Grant) -> (Returned, bool) {
        let (waiter, returned) = oneshot::channel();
        let asked = self.asked.entry(hold.session).or_default();
        let is_asked = asked.contains_key(&hold);
        let waiters = asked.entry(hold).or_default();
        // Those that gave up since (their streams ended) make room.
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(waiter);
        (returned, !is_asked)
    }

    /// What a session has yet to return.
    pub(crate) fn asked_of(&self, session: u64) -> impl Iterator<Item = Grant> {
        let asked = self.asked.get(&session).into_iter();
        asked.flat_map(|asked| asked.keys().copied())
    }

    /// Whether somebody waits for a hold of this session.
    pub(crate) fn is_waited_for(&self, session: u64) -> bool {
        let asked = self.asked.get(&session).into_iter();
        let mut waiters = asked.flat_map(|asked| asked.values().flatten());
        self.queries.is_waited_for(session) || waiters.any(|waiter| !waiter.is_closed())
    }

    /// A recall is answered: who waits goes on. Whether there was one.
    pub(crate) fn answered(&mut self, hold: Grant) -> bool {
        let was_queried = self.queries.end(hold);
        let asked = self.asked.get_mut(&hold.session);
        asked.is_some_and(|asked| asked.remove(&hold).is_some()) || was_queried
    }

    /// A hold that the records name is returned, at seq `at`.
    pub(crate) fn give_back(&mut self, hold: Grant, at: u64) {
        let was_asked = self.answered(hold);
        self.is_urgent |= was_asked;
        let has_room = was_asked || self.returned.len() < RETURNED_MAX;
        if has_room && self.returned.insert(hold, at).is_none() {
            self.unlogged.push(hold);
        }
    }

    /// All of a session's holds that were granted up to seq `at` end before they are returned.
    pub(crate) fn pass_over(&mut self, session: u64, at: u64) {
        self.end_session(session);
        self.passed_over.insert(session, at);
        self.unlogged.push(Grant {
            ino: 0,
            session,
            number: at,
        });
        self.is_urgent = true;
    }

    /// The number up to which this leader has ended a session's grants.
    pub(crate) fn passed_over(&self, session: u64) -> u64 {
        self.passed_over.get(&session).copied().unwrap_or(0)
    }

    /// Nobody waits for the session any more.
    pub(crate) fn end_session(&mut self, session: u64) {
        self.asked.remove(&session);
        self.queries.end_session(session);
        self.passed_over.remove(&session);
    }

    /// Takes what is to be logged; `if_urgent`: nothing, unless it is in somebody's way.
    pub(crate) fn take_unlogged(&mut self, if_urgent: bool) -> Vec<Grant> {
        match std::mem::take(&mut self.is_urgent) || !if_urgent {
            true => std::mem::take(&mut self.unlogged),
            false => Vec::new(),
        }
    }

    /// What was taken could not be logged.
    pub(crate) fn put_back(&mut self, holds: &[Grant]) {
        self.unlogged.extend(holds);
    }

    /// The records know that these are over.
    pub(crate) fn logged(&mut self, holds: &[Grant]) {
        for hold in holds {
            self.returned.remove(hold);
        }
    }

    /// `session` waits for an inode, until [`Recalls::unwant`].
    pub(crate) fn want(&mut self, session: u64, ino: u64) {
        self.wanted.entry(ino).or_default().push(session);
    }

    pub(crate) fn unwant(&mut self, session: u64, ino: u64) {
        let sessions = self.wanted.entry(ino).or_default();
        if let Some(at) = sessions.iter().position(|one| *one == session) {
            sessions.swap_remove(at);
        }
        if sessions.is_empty() {
            self.wanted.remove(&ino);
        }
    }

    /// Whether another session than `session` waits for the inode.
    pub(crate) fn is_wanted_against(&self, session: u64, ino: u64) -> bool {
        let mut sessions = self.wanted.get(&ino).into_iter().flatten();
        sessions.any(|one| *one != session)
    }
}
