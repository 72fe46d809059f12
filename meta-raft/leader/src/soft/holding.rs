//! Holds: who is granted one, and how others get past it. Who has one stands in the records.

use std::time::{Duration, Instant};

use heliofs_proto::ids::{ALL_DIRECTORIES, ALL_HOLDS, Position};
use heliofs_proto::v1::{self, FileKind, Grant, change::Op as Change, command::Op};

use super::{Session, Soft};
use crate::grants::requests::{Request, send};
use crate::interest::StreamId;
use crate::recalls::{Returned, at_once};

/// Nobody else has asked about a directory for so long before it is held: whoever works there would only recall it.
pub(super) const ALONE_FOR: Duration = Duration::from_secs(5);

/// Others are let in past the holds of a session that is silent for this long, and was not seen to end. A machine that stands still for some
/// seconds, say while it is moved, comes back with what it has not stored. Shorter than operations wait.
pub(super) const STANDSTILL: Duration = Duration::from_secs(10);

impl Soft {
    /// Whether the session is granted holds of this kind of inode now.
    fn delegates(&self, session: u64, kind: FileKind) -> bool {
        let Some(known) = self.sessions.get(session).filter(|it| !it.ending) else {
            return false;
        };
        let is_wanted = |all| self.recalls.is_wanted_against(session, all);
        let takes = match kind {
            FileKind::Directory => {
                known.facts.takes_directories && !self.stopped && !is_wanted(ALL_DIRECTORIES)
            }
            _ => known.facts.takes_leases,
        };
        let is_paused = known.facts.takes_leases && self.views.is_paused();
        let is_stopped = self.stops > 0 || is_paused || self.claims.is_flushed(session);
        takes && self.has_holders() && !self.full && !is_stopped && !is_wanted(ALL_HOLDS)
    }

    /// Whether the volume's records name holders that count here. A mirror's are the source's.
    fn has_holders(&self) -> bool {
        self.knows_holders && !self.mirror
    }

    /// Whether a session that opens a file for writing is to hold it: nobody else has it open, or waits for it.
    pub fn may_hold_file(&self, session: u64, ino: u64) -> bool {
        self.delegates(session, FileKind::File)
            && self.is_alone_with(session, ino)
            && !self.recalls.is_wanted_against(session, ino)
    }

    /// Whether a session that asks for a directory on this stream is to hold it.
    pub fn may_hold_directory(
        &self,
        (session, _stream): (u64, StreamId),
        ino: u64,
        _now: Instant,
    ) -> bool {
        self.may_hold_after(session, ino, ALONE_FOR)
    }

    /// Like [`Soft::may_hold_directory`], for a session that may have been `busy` for some time.
    /// Whoever has not used the directory in that time has probably finished. If the session has
    /// to ask again soon, that guess was wrong, and repeating it would pass the directory to and fro.
    pub(crate) fn may_hold_in_burst(
        &mut self,
        (session, stream): (u64, StreamId),
        ino: u64,
        busy: Option<Duration>,
        now: Instant,
    ) -> bool {
        self.tick(now);
        match busy.filter(|_| !self.directory_grants.contains_key(&(session, ino))) {
            Some(busy) => self.may_hold_after(session, ino, busy.min(ALONE_FOR)),
            None => self.may_hold_directory((session, stream), ino, now),
        }
    }

    /// The session has got a directory that it asked for.
    pub(crate) fn directory_granted(&mut self, session: u64, ino: u64, now: Instant) {
        self.directory_grants.insert((session, ino), now);
    }

    fn may_hold_after(&self, session: u64, ino: u64, alone_for: Duration) -> bool {
        self.delegates(session, FileKind::Directory)
            && !self.grants.interest.is_asked_about(ino, session, alone_for)
            && !self.recalls.is_wanted_against(session, ino)
    }

    /// Whether the holder of a file's directory may use the file without asking. A session that has
    /// not come back may have any file open.
    pub(crate) fn may_cover(&self, session: u64, ino: u64, now: Instant) -> bool {
        self.grace.is_over(now) && self.is_alone_with(session, ino)
    }

    /// No other session has the file open.
    pub fn is_alone_with(&self, session: u64, ino: u64) -> bool {
        self.opens.is_alone(session, ino)
    }

    /// Takes the wish for a hold out of a command's creates, unless it is granted.
    pub fn screen(&self, command: &mut v1::Command) {
        let session = command.session;
        let screen =
            |create: &mut v1::Create| create.hold &= self.delegates(session, create.kind());
        match &mut command.op {
            Some(Op::Create(create)) => screen(create),
            Some(Op::Batch(batch)) => {
                for change in &mut batch.changes {
                    if let Some(Change::Create(create)) = &mut change.op {
                        screen(create);
                    }
                }
            }
            _ => {}
        }
    }

    /// Whether another session than `by` may hold anything.
    pub fn has_other_holders(&self, by: u64) -> bool {
        self.has_holders() && self.sessions.other_holders(by).next().is_some()
            || !self.recalls.earlier.is_empty()
    }

    /// Recalls a hold that the records name as of `at`. `None`: it is over, and they show all that was answered under it. Otherwise wait,
    /// then look again.
    pub fn recall(&mut self, hold: Grant, at: Position) -> Option<Returned> {
        if self.has_ended(hold, at) {
            return None;
        }
        match self.knows(hold.session) && self.recalls.meet(hold).is_none() {
            true => Some(self.ask(hold)),
            false => Some(at_once()),
        }
    }

    /// Whether a hold that the records name as of `at` is over, and they show all that was
    /// acknowledged under it. It recalls nothing.
    pub(crate) fn has_ended(&mut self, hold: Grant, at: Position) -> bool {
        match self.knows(hold.session) {
            true => self.recalls.meet(hold).is_some_and(|since| at.seq >= since),
            false => at >= self.seen,
        }
    }

    /// Like [`Soft::recall`], but the wait also ends when the holder reports the attributes.
    pub(crate) fn query_attr(&mut self, hold: Grant, at: Position) -> Option<Returned> {
        if !self.knows(hold.session) || self.recalls.meet(hold).is_some() {
            return self.recall(hold, at);
        }
        let requests = &mut self.grants.debts.requests;
        Some(self.recalls.queries.wait(requests, &self.sessions, hold))
    }

    /// The holder responds to [`Soft::query_attr`].
    pub(crate) fn attr_reported(&mut self, session: u64, report: v1::Unflushed) {
        let (queries, requests) = (&mut self.recalls.queries, &mut self.grants.debts.requests);
        queries.reported(requests, session, report, self.seen);
    }

    /// Whether the session can have a delegation for data that it has already acknowledged.
    pub(crate) fn may_reclaim(&self, session: u64) -> bool {
        let takes = |it: &Session| it.facts.takes_leases || it.flushes_files && it.may_hold();
        let known = self.sessions.get(session);
        self.has_holders() && known.is_some_and(|it| takes(it) && !it.ending)
    }

    /// Waits for a hold; its session is asked once, however many wait.
    pub(super) fn ask(&mut self, hold: Grant) -> Returned {
        let requests = &mut self.grants.debts.requests;
        requests.ask(&self.sessions, hold.session, hold.into(), 0)
    }

    /// Recalls `all` from the other sessions: [`ALL_DIRECTORIES`] or [`ALL_HOLDS`].
    pub fn recall_all(&mut self, by: u64, all: u64) -> Vec<Returned> {
        let waits = self.recall_from(by, all, |_| true);
        waits.into_iter().map(|(_, returned)| returned).collect()
    }

    /// The same, but of the sessions whose delegations are indexed, it asks only those that are
    /// `concerned`. Returns whom each wait is for.
    pub(crate) fn recall_from(
        &mut self,
        by: u64,
        all: u64,
        concerned: impl Fn(u64) -> bool,
    ) -> Vec<(u64, Returned)> {
        let number = self.begin_call(0);
        let holders = self
            .sessions
            .other_holders(by)
            .filter(|_| self.has_holders());
        let asked = holders.filter(|it| concerned(*it) || !self.claims.is_indexed(*it));
        let mut holds = Vec::from_iter(asked.map(|session| Grant {
            ino: all,
            session,
            number,
        }));
        let earlier = self.recalls.earlier.values().map(|lease| lease.hold);
        holds.extend(earlier.filter(|hold| hold.session != by));
        holds
            .into_iter()
            .map(|hold| (hold.session, self.ask(hold)))
            .collect()
    }

    /// A session returns a hold, or all that was recalled at once.
    pub fn return_lease(&mut self, session: u64, lease: v1::WriteLease) {
        let hold = Grant {
            ino: lease.ino,
            session,
            number: lease.grant,
        };
        let may_hold = self.sessions.get(session).is_some_and(Session::may_hold);
        let (has_holders, requests) = (self.has_holders(), &mut self.grants.debts.requests);
        self.recalls.return_earlier(requests, session, hold.ino);
        if [ALL_DIRECTORIES, ALL_HOLDS].contains(&hold.ino) {
            self.recalls.answered(requests, hold);
        } else if has_holders && (may_hold || self.recalls.answered(requests, hold)) {
            self.recalls.give_back(requests, hold, self.seen.seq);
        }
    }

    /// Sessions that are unresponsive while somebody waits for their holds or their flushes.
    pub fn overdue(&self, now: Instant) -> Vec<u64> {
        let sessions = self.sessions.iter();
        let overdue = sessions.filter(|(id, known)| {
            !known.ending
                && known.is_unresponsive(now)
                && self.grants.debts.requests.is_waited_for(**id)
        });
        overdue.map(|(id, _)| *id).collect()
    }

    /// Others are let in past the holds of a session: past all of them, since whoever looks at one of its files looks at others, too. It
    /// goes on, with its locks and open files; what it has answered and not sent is late: it says what it builds on, and the core
    /// refuses it over anything else.
    pub fn pass_over(&mut self, session: u64) {
        let may_hold = self.has_holders() && self.knows(session);
        let requests = &mut self.grants.debts.requests;
        requests.end_file_flushes(session);
        self.recalls.forget_earlier(requests, session);
        if !may_hold {
            return self.recalls.end_session(requests, session);
        }
        self.recalls.pass_over(requests, session, self.seen.seq);
        self.grace.pass_over(session);
        self.survey.forget_new();
        let number = self.begin_call(0);
        let all = Request::Return(ALL_HOLDS, number);
        send(&self.sessions, session, all, 0);
    }

    /// Recalls all directories, and grants no more. Does nothing the second time.
    pub fn end_directories(&mut self) {
        if !std::mem::replace(&mut self.stopped, true) {
            drop(self.recall_all(0, ALL_DIRECTORIES));
        }
    }

    /// While the metadata's disks are `full`, directories are recalled, and nothing is granted.
    pub fn refuse_directories(&mut self, full: bool) {
        if full && !self.full {
            drop(self.recall_all(0, ALL_DIRECTORIES));
        }
        self.full = full;
    }

    /// The volume goes on to be written here.
    pub fn grant_directories_again(&mut self) {
        self.stopped = false;
        self.stops = 0;
    }
}
