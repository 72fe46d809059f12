//! Write delegations: who is granted one, and how other sessions get past it. The records say who has one.
//!
//! [`Delegations`] is the state in the leader's memory. [`Granting`] decides on grants with it, and
//! [`Recalling`] takes them back. `earlier` adds the leases of release 20d24e1, and `trees` finds the
//! delegations below a directory.

mod earlier;
pub mod recalls;
pub(crate) mod trees;

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use heliofs_proto::ids::{ALL_DIRECTORIES, ALL_HOLDS, Position};
use heliofs_proto::v1::{self, FileKind, Grant, change::Op as Change, command::Op};

use self::recalls::{Recalls, Returned, at_once};
use crate::chores::Views;
use crate::claims::Claims;
use crate::flushes::FlushCalls;
use crate::grace::Grace;
use crate::grants::requests::{Request, Requests, send};
use crate::interest::Interest;
use crate::opens::Opens;
use crate::sessions::{Session, Sessions};

/// A directory is granted only if no other session has used it for this long, or it would be recalled at once.
pub(crate) const ALONE_FOR: Duration = Duration::from_secs(5);

/// See the module.
#[derive(Default)]
pub(crate) struct Delegations {
    pub(crate) recalls: Recalls,
    /// The volume's feature version records holders. Until then nothing is granted.
    pub(crate) is_supported: bool,
    /// No directory is granted, because the volume is about to move.
    is_stopped: bool,
    /// Nothing is granted, because the metadata disks are nearly full and deferred operations must not fail.
    is_full: bool,
    /// By session and directory, when it was last granted on request.
    directory_grants: HashMap<(u64, u64), Instant>,
}

impl Delegations {
    pub(crate) fn directory_granted(&mut self, session: u64, ino: u64, now: Instant) {
        self.directory_grants.insert((session, ino), now);
    }

    pub(crate) fn resume(&mut self) {
        self.is_stopped = false;
    }

    pub(crate) fn prune(&mut self, now: Instant) {
        self.directory_grants.retain(|_, at| now < *at + ALONE_FOR);
    }
}

/// Decides who is granted a delegation.
pub(crate) struct Granting<'a> {
    pub(crate) state: &'a Delegations,
    /// The records name holders that count here. Those of a mirror are the source's.
    pub(crate) has_holders: bool,
    pub(crate) sessions: &'a Sessions,
    pub(crate) flushes: &'a FlushCalls,
    pub(crate) claims: &'a Claims,
    pub(crate) grace: &'a Grace,
    pub(crate) interest: &'a Interest,
    pub(crate) opens: &'a Opens,
    pub(crate) views: &'a Views,
}

impl Granting<'_> {
    /// Whether the session is granted this kind of inode now.
    fn delegates(&self, session: u64, kind: FileKind) -> bool {
        let Some(known) = self.sessions.get(session).filter(|it| !it.ending) else {
            return false;
        };
        let is_wanted = |all| self.state.recalls.is_wanted_against(session, all);
        let takes = match kind {
            FileKind::Directory => {
                known.facts.takes_directories
                    && !self.state.is_stopped
                    && !is_wanted(ALL_DIRECTORIES)
            }
            _ => known.facts.takes_leases,
        };
        let is_paused = known.facts.takes_leases && self.views.is_paused();
        let is_stopped =
            self.flushes.stops_grants() || is_paused || self.claims.is_flushed(session);
        takes && self.has_holders && !self.state.is_full && !is_stopped && !is_wanted(ALL_HOLDS)
    }

    pub(crate) fn may_hold_file(&self, session: u64, ino: u64) -> bool {
        self.delegates(session, FileKind::File)
            && self.opens.is_alone(session, ino)
            && !self.state.recalls.is_wanted_against(session, ino)
    }

    /// The session may have been `busy` for some time, and whoever has not used the directory in that
    /// time has probably finished. If the session has to ask again soon, that guess was wrong, and
    /// repeating it would pass the directory back and forth.
    pub(crate) fn may_hold_directory(
        &self,
        session: u64,
        ino: u64,
        busy: Option<Duration>,
    ) -> bool {
        let busy = busy.filter(|_| !self.state.directory_grants.contains_key(&(session, ino)));
        let alone_for = busy.map_or(ALONE_FOR, |it| it.min(ALONE_FOR));
        self.delegates(session, FileKind::Directory)
            && !self.interest.is_asked_about(ino, session, alone_for)
            && !self.state.recalls.is_wanted_against(session, ino)
    }

    /// Whether the holder of a file's directory may use the file without asking. A session that has
    /// not resumed may have any file open.
    pub(crate) fn may_cover(&self, session: u64, ino: u64, now: Instant) -> bool {
        self.grace.is_over(now) && self.opens.is_alone(session, ino)
    }

    /// Whether the session can have a delegation for data that it has already acknowledged.
    pub(crate) fn may_reclaim(&self, session: u64) -> bool {
        let takes = |it: &Session| it.facts.takes_leases || it.flushes_files && it.may_hold();
        self.has_holders
            && self
                .sessions
                .get(session)
                .is_some_and(|it| takes(it) && !it.ending)
    }

    pub(crate) fn screen(&self, command: &mut v1::Command) {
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

    pub(crate) fn has_other_holders(&self, by: u64) -> bool {
        self.has_holders && self.sessions.other_holders(by).next().is_some()
            || !self.state.recalls.earlier.is_empty()
    }

    /// The sessions that have acknowledged nothing outside the delegations that the records show.
    pub(crate) fn fully_delegated(&self) -> HashSet<u64> {
        let is_delegated = |session: &u64| {
            self.sessions.get(*session).is_some_and(|it| it.has_declared)
                && self.claims.is_indexed(*session)
                // A declaration may have been on its way during the revocation.
                && self.state.recalls.passed_over(*session) == 0
        };
        self.sessions
            .other_holders(0)
            .filter(is_delegated)
            .collect()
    }
}

/// Recalls and revokes delegations.
pub(crate) struct Recalling<'a> {
    pub(crate) state: &'a mut Delegations,
    /// See [`Granting::has_holders`].
    pub(crate) has_holders: bool,
    pub(crate) sessions: &'a Sessions,
    pub(crate) requests: &'a mut Requests,
    pub(crate) flushes: &'a mut FlushCalls,
    pub(crate) claims: &'a Claims,
    pub(crate) seen: Position,
}

impl Recalling<'_> {
    fn knows(&self, session: u64) -> bool {
        self.sessions.get(session).is_some()
    }

    /// Asks the holder once, however many wait.
    fn ask(&mut self, grant: Grant) -> Returned {
        self.requests
            .ask(self.sessions, grant.session, grant.into(), 0)
    }

    /// Recalls all delegations of a session. Nobody waits, so a silent one does not lose them for this.
    pub(crate) fn ask_for_all(&mut self, session: u64) {
        let (ino, number) = (ALL_HOLDS, self.flushes.begin(0));
        drop(self.ask(Grant {
            ino,
            session,
            number,
        }));
    }

    pub(crate) fn recall(&mut self, grant: Grant, at: Position) -> Option<Returned> {
        if self.has_ended(grant, at) {
            None
        } else if self.knows(grant.session) && self.state.recalls.meet(grant).is_none() {
            Some(self.ask(grant))
        } else {
            Some(at_once())
        }
    }

    /// Whether a delegation that the records name as of `at` has ended, and they show all that was
    /// acknowledged under it. It recalls nothing.
    pub(crate) fn has_ended(&mut self, grant: Grant, at: Position) -> bool {
        if !self.knows(grant.session) {
            return at >= self.seen;
        }
        self.state
            .recalls
            .meet(grant)
            .is_some_and(|since| at.seq >= since)
    }

    /// Like [`Self::recall`], but the wait also ends when the holder reports the attributes.
    pub(crate) fn query_attr(&mut self, grant: Grant, at: Position) -> Option<Returned> {
        if !self.knows(grant.session) || self.state.recalls.meet(grant).is_some() {
            return self.recall(grant, at);
        }
        Some(
            self.state
                .recalls
                .queries
                .wait(self.requests, self.sessions, grant),
        )
    }

    /// The holder responds to [`Self::query_attr`].
    pub(crate) fn attr_reported(&mut self, session: u64, report: v1::Unflushed) {
        let queries = &mut self.state.recalls.queries;
        queries.reported(self.requests, session, report, self.seen);
    }

    pub(crate) fn recall_all(&mut self, by: u64, all: u64) -> Vec<Returned> {
        let waits = self.recall_from(by, all, |_| true);
        waits.into_iter().map(|(_, returned)| returned).collect()
    }

    /// Recalls `all` from the sessions other than `by`. Of those whose delegations are indexed, it
    /// asks only the `concerned` ones. Returns whom each wait is for.
    pub(crate) fn recall_from(
        &mut self,
        by: u64,
        all: u64,
        concerned: impl Fn(u64) -> bool,
    ) -> Vec<(u64, Returned)> {
        let (ino, number) = (all, self.flushes.begin(0));
        let holders = self.sessions.other_holders(by).filter(|_| self.has_holders);
        let asked = holders.filter(|it| concerned(*it) || !self.claims.is_indexed(*it));
        let mut grants = Vec::from_iter(asked.map(|session| Grant {
            ino,
            session,
            number,
        }));
        let earlier = self.state.recalls.earlier.values().map(|lease| lease.hold);
        grants.extend(earlier.filter(|grant| grant.session != by));
        Vec::from_iter(grants.into_iter().map(|it| (it.session, self.ask(it))))
    }

    pub(crate) fn return_lease(&mut self, session: u64, lease: v1::WriteLease) {
        let (ino, number) = (lease.ino, lease.grant);
        let (grant, recalls) = (
            Grant {
                ino,
                session,
                number,
            },
            &mut self.state.recalls,
        );
        let may_hold = self.sessions.get(session).is_some_and(Session::may_hold);
        recalls.return_earlier(self.requests, session, ino);
        if [ALL_DIRECTORIES, ALL_HOLDS].contains(&ino) {
            recalls.answered(self.requests, grant);
        } else if self.has_holders && (may_hold || recalls.answered(self.requests, grant)) {
            recalls.give_back(self.requests, grant, self.seen.seq);
        }
    }

    /// Revokes all delegations of a session. Returns whether it may have had any.
    pub(crate) fn revoke(&mut self, session: u64) -> bool {
        self.requests.end_file_flushes(session);
        self.state.recalls.forget_earlier(self.requests, session);
        if !(self.has_holders && self.knows(session)) {
            self.state.recalls.end_session(self.requests, session);
            return false;
        }
        self.state
            .recalls
            .pass_over(self.requests, session, self.seen.seq);
        let all = Request::Return(ALL_HOLDS, self.flushes.begin(0));
        send(self.sessions, session, all, 0);
        true
    }

    pub(crate) fn end_directories(&mut self) {
        if !std::mem::replace(&mut self.state.is_stopped, true) {
            drop(self.recall_all(0, ALL_DIRECTORIES));
        }
    }

    pub(crate) fn refuse_directories(&mut self, is_full: bool) {
        if is_full && !self.state.is_full {
            drop(self.recall_all(0, ALL_DIRECTORIES));
        }
        self.state.is_full = is_full;
    }
}
