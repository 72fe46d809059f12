//! What a leader knows of holds beside the records: who wants them, and what is over and not logged yet. Pure.
//!
//! All of it may be lost. Then a record names a hold that its session has forgotten, and that session returns it when it is recalled.

pub(crate) mod queries;

use std::collections::HashMap;

use heliofs_proto::v1::Grant;
use tokio::sync::oneshot;

use crate::grants::requests::{Request, Requests};

/// Ends (without a value) when the hold that was waited for is over.
pub type Returned = oneshot::Receiver<()>;

/// Holds that are returned unasked and kept in mind until they are logged; bounds the memory that a hostile client can take.
const RETURNED_MAX: usize = 1 << 20;

/// A lease that a mount of an earlier release has brought along, until it is returned.
pub(crate) struct Lease {
    pub hold: Grant,
    pub is_directory: bool,
}

/// Of one volume.
#[derive(Default)]
pub(crate) struct Recalls {
    /// By inode.
    pub(crate) earlier: HashMap<u64, Lease>,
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

    pub(crate) fn return_earlier(&mut self, requests: &mut Requests, session: u64, ino: u64) {
        let lease = self.earlier.get(&ino).map(|lease| lease.hold);
        if let Some(hold) = lease.filter(|hold| hold.session == session) {
            self.earlier.remove(&ino);
            self.answered(requests, hold);
        }
    }

    pub(crate) fn forget_earlier(&mut self, requests: &mut Requests, session: u64) {
        let own = |_: &u64, lease: &mut Lease| lease.hold.session == session;
        for (_, lease) in Vec::from_iter(self.earlier.extract_if(own)) {
            self.answered(requests, lease.hold);
        }
    }

    pub(crate) fn has_earlier_directories(&self, session: u64) -> bool {
        self.earlier
            .values()
            .any(|it| it.is_directory && it.hold.session == session)
    }

    /// A recall is answered: who waits goes on. Whether there was one.
    pub(crate) fn answered(&mut self, requests: &mut Requests, hold: Grant) -> bool {
        let was_reported = self.queries.latest.remove(&hold).is_some();
        let was_queried = requests.end(hold.session, Request::Report(hold.ino, hold.number));
        requests.end(hold.session, hold.into()) || was_queried || was_reported
    }

    /// A hold that the records name is returned, at seq `at`.
    pub(crate) fn give_back(&mut self, requests: &mut Requests, hold: Grant, at: u64) {
        let was_asked = self.answered(requests, hold);
        self.is_urgent |= was_asked;
        let has_room = was_asked || self.returned.len() < RETURNED_MAX;
        if has_room && self.returned.insert(hold, at).is_none() {
            self.unlogged.push(hold);
        }
    }

    /// All of a session's holds that were granted up to seq `at` end before they are returned.
    pub(crate) fn pass_over(&mut self, requests: &mut Requests, session: u64, at: u64) {
        self.end_session(requests, session);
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
    pub(crate) fn end_session(&mut self, requests: &mut Requests, session: u64) {
        requests.end_delegations(session);
        self.queries.latest.retain(|it, _| it.session != session);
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
