//! The interface to a volume's [delegations](crate::delegations) and [flush calls](crate::flushes).

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{ALL_HOLDS, Position};
use heliofs_proto::v1::{self, Grant};

use super::VolumeState;
use crate::delegations::recalls::Returned;
use crate::delegations::{Granting, Recalling};
use crate::flushes;
use crate::interest::StreamId;
use crate::sessions::Session;

impl VolumeState {
    pub(crate) fn granting(&self) -> Granting<'_> {
        Granting {
            state: &self.delegations,
            has_holders: self.delegations.is_supported && !self.mirror,
            sessions: &self.sessions,
            flushes: &self.flushes,
            claims: &self.claims,
            grace: &self.grace,
            interest: &self.grants.interest,
            opens: &self.opens,
            views: &self.views,
        }
    }

    pub(crate) fn recalling(&mut self) -> Recalling<'_> {
        Recalling {
            has_holders: self.granting().has_holders,
            state: &mut self.delegations,
            sessions: &self.sessions,
            requests: &mut self.grants.debts.requests,
            flushes: &mut self.flushes,
            claims: &self.claims,
            seen: self.seen,
        }
    }

    delegate::delegate! {
        to self.granting() {
            /// Whether a session that opens a file for writing gets its delegation.
            pub fn may_hold_file(&self, session: u64, ino: u64) -> bool;
            /// Clears the requests for delegations in a command's creates, unless they are granted.
            pub fn screen(&self, command: &mut v1::Command);
            /// Whether a session other than `by` may have any delegation.
            pub fn has_other_holders(&self, by: u64) -> bool;
            /// Whether others may have used the directories that a mount of release 20d24e1 resumes
            /// with. `missed` says that there may have been a leader which it did not reach in time.
            pub fn comes_late(&self, session: u64, missed: bool, lease: Duration, now: Instant) -> bool;
            /// Whether the command is from such a mount, and could undo what others have written since.
            pub fn refuses(&self, command: &v1::Command) -> bool;
        }
        to self.recalling() {
            /// Recalls a delegation that the records name as of `at`. `None` means that it has ended
            /// and they show all its changes. Otherwise wait, and then look again.
            pub fn recall(&mut self, hold: Grant, at: Position) -> Option<Returned>;
            /// Recalls `ALL_DIRECTORIES` or `ALL_HOLDS` from the sessions other than `by`.
            pub fn recall_all(&mut self, by: u64, all: u64) -> Vec<Returned>;
            /// A session returns a delegation, or all that were recalled together.
            pub fn return_lease(&mut self, session: u64, lease: v1::WriteLease);
            /// Recalls all directories, and grants no more. A second call does nothing.
            pub fn end_directories(&mut self);
            /// While the metadata disks are `full`, directories are recalled and nothing is granted.
            pub fn refuse_directories(&mut self, full: bool);
            /// Recalls the leases that a mount of release 20d24e1 resumes with. Others wait for them,
            /// except for its directories if it is `late`.
            pub fn bring_along(&mut self, session: u64, hello: &v1::Hello, late: bool);
            /// What `by` has to wait for, if these inodes have such leases.
            pub fn wait_for_earlier(&mut self, by: u64, inos: impl FnOnce() -> Vec<u64>) -> Vec<Returned>;
        }
        to self.opens {
            /// Whether no other session has the file open.
            #[call(is_alone)]
            pub fn is_alone_with(&self, session: u64, ino: u64) -> bool;
        }
        to self.sessions {
            /// The sessions of the records that have not attached here have nothing unflushed.
            pub fn expect_nothing(&mut self);
        }
        to self.flushes {
            /// Begins to ask mounts to flush, and returns the number to continue with. Unless `call`
            /// is 0, it continues that one, which may be an earlier leader's.
            #[call(begin)]
            pub fn begin_call(&mut self, call: u64) -> u64;
        }
    }

    /// Whether a session that requests a directory gets its delegation.
    pub fn may_hold_directory(
        &self,
        (session, _): (u64, StreamId),
        ino: u64,
        _now: Instant,
    ) -> bool {
        self.granting().may_hold_directory(session, ino, None)
    }

    /// The same for a session that may have been `busy` for some time.
    pub(crate) fn may_hold_in_burst(
        &mut self,
        session: u64,
        ino: u64,
        busy: Option<Duration>,
        now: Instant,
    ) -> bool {
        self.tick(now);
        self.granting().may_hold_directory(session, ino, busy)
    }

    /// Whether a mount of release 20d24e1 has a lease of the inode.
    pub fn has_earlier_lease(&self, ino: u64) -> bool {
        self.delegations.recalls.earlier.contains_key(&ino)
    }

    /// The sessions that are unresponsive while somebody waits for their delegations or flushes.
    pub fn overdue(&self, now: Instant) -> Vec<u64> {
        let requests = &self.grants.debts.requests;
        let overdue = (self.sessions.iter()).filter(|(id, it)| {
            !it.ending && it.is_unresponsive(now) && requests.is_waited_for(**id)
        });
        overdue.map(|(id, _)| *id).collect()
    }

    /// Revokes all delegations of a session, because whoever waits for one file will want others too.
    /// The session keeps its locks and open files. Its unflushed changes commit only to unchanged files.
    pub fn pass_over(&mut self, session: u64) {
        if self.recalling().revoke(session) {
            self.grace.pass_over(session);
            self.survey.forget_new();
        }
    }

    /// Grants nothing until [`Self::end_stop`], and recalls everything.
    pub fn begin_stop(&mut self) {
        // Nobody waits, so a silent session does not lose its delegations for this.
        drop(self.recall_all(0, ALL_HOLDS));
        self.flushes.begin_stop();
    }

    /// See [`Self::begin_stop`].
    pub fn end_stop(&mut self) {
        self.flushes.end_stops(1);
    }

    /// The volume stays writable here after all.
    pub fn grant_directories_again(&mut self) {
        self.delegations.resume();
        self.flushes.end_stops(usize::MAX);
    }

    /// The mounts that have not flushed since `call` began, or cannot. Asks those that were not asked
    /// yet. During a stop they must return their delegations first, so nothing follows their response.
    pub fn unstored(&mut self, call: u64, now: Instant) -> Vec<v1::Unstored> {
        let unstored = self.unstored_among(call, |_| true, now);
        unstored.into_iter().map(|(_, mount)| mount).collect()
    }

    /// The same, of the `wanted` sessions and with their IDs.
    pub(crate) fn unstored_among(
        &mut self,
        call: u64,
        wanted: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Vec<(u64, v1::Unstored)> {
        let parties = (&self.sessions, &mut self.grants.debts.requests);
        self.flushes.unflushed(parties, call, wanted, now)
    }

    /// A mount responds to a call. With call 0, which is never made, it declares that its delegations
    /// cover all that it has acknowledged.
    pub fn stored(&mut self, session: u64, answer: v1::Stored) {
        let requests = &mut self.grants.debts.requests;
        flushes::flushed(&mut self.sessions, requests, session, answer);
    }

    /// Pauses staging until the view of `keeper` is pinned. Returns whether the pause is new, or
    /// `None` if the session does not have that file open.
    #[doc(hidden)]
    pub fn pause_staging(&mut self, session: u64, keeper: u64) -> Option<bool> {
        let is_open = self.opens.is_open(session, keeper);
        is_open.then(|| self.views.pause(session, keeper))
    }

    /// Like [`VolumeState::unstored_among`] during the `pause` of a session and keeper. A mount that may stage counts
    /// until it has also returned its delegations, and no other mount counts.
    pub(crate) fn staging_among(
        &mut self,
        pause: (u64, u64),
        call: u64,
        wanted: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Vec<(u64, v1::Unstored)> {
        // Nothing is known about a session that has not come to this leader yet.
        let may_stage = |it: &Session| it.facts.takes_leases || !it.met;
        let sessions = self.sessions.iter();
        let staging = sessions.filter(|(id, it)| may_stage(it) && wanted(**id));
        let staging: BTreeSet<u64> = staging.map(|(id, _)| *id).collect();
        let mut left = self.unstored_among(call, |it| staging.contains(&it), now);
        for session in staging {
            if self.views.begin_recall(pause, session) {
                self.recalling().ask_for_all(session);
            }
            if self.grants.debts.requests.owes_delegation(session)
                && !left.iter().any(|it| it.0 == session)
                && let Some(known) = self.sessions.get(session)
            {
                let why = "it has not returned its delegations".to_owned();
                left.push((session, known.unstored(0, why)));
            }
        }
        left
    }
}
