//! Opens, and orphans that wait for their last close.

use std::collections::BTreeSet;
use std::time::Instant;

use heliofs_proto::v1::{self, FileKind, FsError, command::Op};

use super::{VolumeState, Wake};
use crate::opens::Registered;

impl VolumeState {
    /// Registers an open before its attributes are read. `Ok` says whether somebody held the inode before, and whether this
    /// session did not.
    pub fn open(&mut self, session: u64, ino: u64) -> Result<Registered, FsError> {
        let mut registered = self.opens.open(session, ino)?;
        // The recorded survey would let the next leader free an orphan that is opened now.
        registered.was_held &= !(registered.first && self.survey.is_outdated);
        Ok(registered)
    }

    /// The open files of the sessions other than `by` whose delegations are not indexed.
    pub(crate) fn open_in_unindexed(&self, by: u64) -> Vec<u64> {
        let holders = self.sessions.other_holders(by);
        let unindexed = holders.filter(|it| !self.claims.is_indexed(*it));
        unindexed.flat_map(|it| self.opens.of(it)).collect()
    }

    /// Releases an open. `last` is the latest registration that the session knows, and a later one stays.
    pub fn release(&mut self, session: u64, ino: u64, last: u64) -> Wake {
        if self.opens.number(session, ino) > last {
            return Wake::default();
        }
        let requests = &mut self.grants.debts.requests;
        self.delegations
            .recalls
            .return_earlier(requests, session, ino);
        self.writers.remove(session, ino);
        let is_free = self.opens.release(session, ino, last);
        self.freed(is_free.then_some(ino).as_slice())
    }

    /// Keeps `view` for as long as the session has `ino` open, and returns the position of that
    /// file's view. `None`: it is not open.
    #[doc(hidden)]
    pub fn pin_view(
        &mut self,
        session: u64,
        ino: u64,
        view: std::sync::Arc<dyn crate::Pinned>,
    ) -> Option<heliofs_proto::ids::Position> {
        let is_open = self.opens.is_open(session, ino);
        is_open.then(|| self.views.pin(session, ino, view).position())
    }

    /// Most files that are closed still have a name: only an orphan among them is worth a look.
    pub(super) fn freed(&mut self, inos: &[u64]) -> Wake {
        self.survey.closed(inos);
        let opens = &self.opens;
        self.views
            .retain(|session, ino| opens.is_open(session, ino));
        Wake::reaper(self.orphans.freed(inos))
    }

    /// At most `max` orphans that nobody holds; from now on nobody can open them. Fewer than `max`: those are all that are
    /// known, but see [`VolumeState::orphan_search`].
    pub fn begin_reaps(&mut self, max: usize, now: Instant) -> Vec<u64> {
        let (mut free, knows_all) = (BTreeSet::new(), self.grace.may_reap(now));
        self.survey.is_restricting = !knows_all;
        while free.len() < max {
            let cleared = self.survey.cleared.pop_first();
            let Some(ino) = cleared.or_else(|| knows_all.then(|| self.orphans.pop())?) else {
                break;
            };
            // A reader says whether it has the file open when it returns its lease.
            self.grants.recall(ino, self.sessions.post(self.seen, now));
            if !self.grants.is_recalled(ino) && self.opens.begin_reap(ino) {
                self.orphans.remove(ino);
                free.insert(ino);
            } else {
                self.orphans.hold(ino);
            }
        }
        free.into_iter().collect()
    }

    /// Orphan records above this inode are to be searched.
    pub fn orphan_search(&self) -> Option<u64> {
        self.orphans
            .search_after()
            .filter(|_| !self.survey.is_restricting)
    }

    /// What the search found; `more`: there may be further ones.
    pub fn orphans_found(&mut self, inos: impl IntoIterator<Item = u64>, more: bool) {
        self.orphans.found(inos, more);
    }

    /// The orphans of which [`VolumeState::awaits_reap`] is true. `None`: a search has yet to find some.
    pub(crate) fn awaiting_reap(&self, now: Instant) -> Option<Vec<u64>> {
        if self.orphans.search_after().is_some() && self.grace.misses_nobody(now) {
            return None;
        }
        let known = (self.orphans.candidates().iter())
            .chain(&self.survey.cleared)
            .chain(self.opens.reaping());
        let known = known.copied().chain(self.grants.recalled());
        Some(known.filter(|ino| self.awaits_reap(*ino, now)).collect())
    }

    /// Whether `ino` is an orphan that waits neither for a close nor for an absent session.
    pub(crate) fn awaits_reap(&self, ino: u64, now: Instant) -> bool {
        let is_due = self.opens.reaping().contains(&ino)
            || self.survey.cleared.contains(&ino)
            || self.orphans.candidates().contains(&ino) && self.grace.misses_nobody(now)
            || self.orphans.is_held(ino) && self.grants.is_recalled(ino);
        is_due && !self.opens.is_held(ino)
    }

    /// A reap that was begun is to be gone on with.
    pub fn reap_again(&mut self, ino: u64) {
        self.survey.cleared.insert(ino);
    }

    /// The reap is done.
    pub fn end_reap(&mut self, ino: u64) {
        self.opens.end_reap(ino);
        self.survey.reaped(ino);
    }

    /// Nothing may be reaped yet; [`VolumeState::look`] tells when.
    pub fn rests(&self, now: Instant) -> bool {
        !self.grace.may_reap(now) && self.survey.cleared.is_empty()
    }

    /// Begins a survey of the orphans from `before` this time, unless reports may be on their way.
    /// Its `open` still includes the files that are no orphans.
    pub(crate) fn begin_survey(&mut self, before: i64, now: Instant) -> Option<v1::OrphanSurvey> {
        let absent = self.grace.absent();
        if absent.is_empty() || !self.grace.has_rested(now) {
            return None;
        }
        let open = self.opens.inos().chain(self.grants.recalled()).collect();
        self.survey.current = Some(v1::OrphanSurvey {
            before,
            absent,
            open,
            ..v1::OrphanSurvey::default()
        });
        self.survey.current.clone()
    }
}

/// The regular files that a command is to make.
pub enum Makes {
    /// One, which the reply names.
    File,
    /// Of a batch: which of its changes makes which.
    Files(Vec<(usize, u64)>),
}

impl Makes {
    /// Of any command.
    pub fn of(command: &v1::Command) -> Self {
        let file = |(at, change): (usize, &v1::Change)| match &change.op {
            Some(v1::change::Op::Create(it)) if it.ino != 0 && it.kind() == FileKind::File => {
                Some((at, it.ino))
            }
            _ => None,
        };
        match &command.op {
            Some(Op::Create(op)) if op.kind() == FileKind::File => Self::File,
            Some(Op::Batch(op)) => {
                Self::Files(op.changes.iter().enumerate().filter_map(file).collect())
            }
            _ => Self::Files(Vec::new()),
        }
    }

    /// Those that the reply confirms, made or found.
    pub fn made(self, reply: &v1::Reply) -> Vec<u64> {
        match self {
            _ if reply.error() != FsError::None => Vec::new(),
            Self::File => reply.attr.iter().map(|attr| attr.ino).collect(),
            Self::Files(files) => {
                let made = files
                    .into_iter()
                    .filter(|(at, _)| *at < reply.applied as usize);
                made.map(|(_, ino)| ino).collect()
            }
        }
    }
}
