//! The leader's copy of the [replicated claims](meta_core::claims), and the notes that change them.
//! Pure.
//!
//! A session gets a lock on an inode only while the records say that it may have one there. So a
//! claim counts here after it has committed, and stops counting before its release is proposed.
//! One task proposes the notes, in order.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{SessionNote, session_note::Fact};
use meta_core::limits::HOLDS_PER_COMMAND_MAX;

/// Stands for no silence where the record must be reset all the same when the session is heard.
pub(crate) const NEEDS_RESET: Duration = Duration::from_millis(1);

/// A claim outlasts its last lock by this long, so that repeated locks need no commit.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(10);

/// No inode has this number. A claim on it says that the session has flushed for a planned
/// promotion, and has been granted no delegation since.
pub(crate) const FLUSHED: u64 = 0;

/// The state of a claim on [`FLUSHED`]. It binds the leader from before it is proposed until its
/// release has committed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flush {
    KeptUntil(Instant),
    Releasing,
}

#[derive(Default)]
struct Claimant {
    flush: Option<Flush>,
    /// Its committed claims, and when each was last used.
    locks: BTreeMap<u64, Instant>,
    /// Claims that have not committed yet.
    wanted: HashSet<u64>,
    /// The records name all its locks and delegations.
    is_indexed: bool,
    /// It was asked to return the delegations that are older than the index.
    is_recalled: bool,
    /// The silence that the records show, or are about to.
    silence: Duration,
    /// Notes that set its silence to zero and have not committed.
    resets: usize,
}

/// The claims of one volume.
#[derive(Default)]
pub(crate) struct Claims {
    sessions: HashMap<u64, Claimant>,
    /// Sessions that have not come back and may have any lock.
    unknown: HashSet<u64>,
    /// The claims of those that have not come back, by inode and session.
    inherited: BTreeSet<(u64, u64)>,
    /// If the volume was ever taken back: a number that no inode has, and that differs each time.
    /// A claim on it says that the session has claimed the locks that it got before.
    pub(crate) take_back_mark: Option<u64>,
    /// Earlier leaders have discarded the silence that was recorded up to this position.
    pub(crate) silence_discarded: Position,
    notes: VecDeque<SessionNote>,
    is_writing: bool,
}

fn note(session: u64, fact: Fact) -> SessionNote {
    let fact = Some(fact);
    SessionNote { session, fact }
}

impl Claims {
    pub(crate) fn awaiting(sessions: &[u64]) -> Self {
        Self {
            unknown: sessions.iter().copied().collect(),
            ..Self::default()
        }
    }

    /// The records index the session, and show this silence.
    pub(crate) fn indexed(&mut self, session: u64, silence: Duration) {
        let claimant = self.sessions.entry(session).or_default();
        (claimant.is_indexed, claimant.silence) = (true, silence);
    }

    pub(crate) fn is_indexed(&self, session: u64) -> bool {
        self.sessions.get(&session).is_some_and(|it| it.is_indexed)
    }

    /// The session has no locks but those that are given to [`Self::inherit`].
    pub(crate) fn trust(&mut self, session: u64) {
        self.unknown.remove(&session);
    }

    pub(crate) fn inherit(&mut self, session: u64, ino: u64, now: Instant) {
        let claimant = self.sessions.entry(session).or_default();
        claimant.locks.insert(ino, now);
        self.inherited.insert((ino, session));
    }

    /// Whether a session that has not come back may have a lock on `ino`.
    pub(crate) fn is_in_doubt(&self, ino: u64) -> bool {
        let mut claims = self.inherited.range((ino, 0)..=(ino, u64::MAX));
        !self.unknown.is_empty() || claims.next().is_some()
    }

    /// The session has reported its locks.
    pub(crate) fn settle(&mut self, session: u64) {
        self.unknown.remove(&session);
        if let Some(claimant) = self.sessions.get(&session) {
            for ino in claimant.locks.keys() {
                self.inherited.remove(&(*ino, session));
            }
        }
    }

    pub(crate) fn end_session(&mut self, session: u64) {
        self.settle(session);
        self.sessions.remove(&session);
    }

    /// Whether the session has a claim on `ino`. If not, one is queued.
    pub(crate) fn claim(&mut self, session: u64, ino: u64, now: Instant) -> bool {
        if ino == FLUSHED {
            return true;
        }
        let claimant = self.sessions.entry(session).or_default();
        if let Some(used) = claimant.locks.get_mut(&ino) {
            *used = now;
            return true;
        }
        if claimant.wanted.insert(ino) {
            self.notes.push_back(note(session, Fact::Claim(ino)));
        }
        false
    }

    /// Releases the claims that the session has not used for longer than `kept_for`.
    pub(crate) fn release_unused(&mut self, session: u64, kept_for: Duration, now: Instant) {
        if let Some(claimant) = self.sessions.get_mut(&session) {
            let unused = claimant
                .locks
                .extract_if(.., |_, used| *used + kept_for < now);
            let released = unused.map(|(ino, _)| note(session, Fact::Release(ino)));
            self.notes.extend(released);
        }
    }

    pub(crate) fn inherit_flush(&mut self, session: u64, until: Instant) {
        self.sessions.entry(session).or_default().flush = Some(Flush::KeptUntil(until));
    }

    pub(crate) fn record_flush(&mut self, session: u64, now: Instant) {
        let flush = &mut self.sessions.entry(session).or_default().flush;
        if flush.is_none() {
            *flush = Some(Flush::KeptUntil(now));
            self.notes.push_back(note(session, Fact::Claim(FLUSHED)));
        }
    }

    pub(crate) fn release_flush(&mut self, session: u64, now: Instant) {
        if let Some(claimant) = self.sessions.get_mut(&session)
            && matches!(claimant.flush, Some(Flush::KeptUntil(until)) if until <= now)
        {
            claimant.flush = Some(Flush::Releasing);
            self.notes.push_back(note(session, Fact::Release(FLUSHED)));
        }
    }

    /// Whether the records may have the session's claim on [`FLUSHED`].
    pub(crate) fn is_flushed(&self, session: u64) -> bool {
        let claimant = self.sessions.get(&session);
        claimant.is_some_and(|it| it.flush.is_some())
    }

    /// Notes were applied. Some that this node proposed in an earlier term may be among them.
    pub(crate) fn applied(&mut self, notes: &[SessionNote]) {
        for &SessionNote { session, fact } in notes {
            let Some(claimant) = self.sessions.get_mut(&session) else {
                continue;
            };
            match fact {
                Some(Fact::Release(ino)) => {
                    claimant.locks.remove(&ino);
                }
                Some(Fact::Claim(FLUSHED)) if claimant.flush.is_none() => {
                    self.notes.push_back(note(session, Fact::Release(FLUSHED)));
                }
                _ => {}
            }
        }
    }

    /// Records the silence of a session whenever it has grown by `step`.
    pub(crate) fn silent(&mut self, session: u64, silence: Duration, step: Duration) {
        if let Some(claimant) = self.sessions.get_mut(&session)
            && claimant.is_indexed
            && silence >= claimant.silence + step
        {
            claimant.silence = silence;
            let fact = Fact::SilentMs(silence.as_millis() as u64);
            self.notes.push_back(note(session, fact));
        }
    }

    pub(crate) fn heard(&mut self, session: u64) {
        if let Some(claimant) = self.sessions.get_mut(&session)
            && !std::mem::take(&mut claimant.silence).is_zero()
        {
            claimant.resets += 1;
            self.notes.push_back(note(session, Fact::SilentMs(0)));
        }
    }

    /// Whether the records may still call a session silent that has been heard.
    pub(crate) fn is_resetting(&self, session: u64) -> bool {
        let claimant = self.sessions.get(&session);
        claimant.is_some_and(|it| it.is_indexed && it.resets > 0)
    }

    pub(crate) fn is_any_resetting(&self) -> bool {
        self.sessions.keys().any(|it| self.is_resetting(*it))
    }

    /// True once for a session that is not indexed: it is to return its delegations.
    pub(crate) fn begin_indexing(&mut self, session: u64) -> bool {
        let claimant = self.sessions.entry(session).or_default();
        !std::mem::replace(&mut claimant.is_recalled, true)
    }

    /// It has returned them. It is indexed as soon as its locks are claimed too.
    pub(crate) fn finish_indexing(&mut self, session: u64) {
        let claimant = self.sessions.entry(session).or_default();
        if claimant.wanted.is_empty() && claimant.resets == 0 {
            claimant.resets = 1;
            self.notes.push_back(note(session, Fact::SilentMs(0)));
        }
    }

    /// Whether the caller is to start the task that proposes the notes.
    pub(crate) fn begin_writing(&mut self) -> bool {
        !self.notes.is_empty() && !std::mem::replace(&mut self.is_writing, true)
    }

    /// The notes of the next command. If there are none, the task ends.
    pub(crate) fn take_notes(&mut self) -> Vec<SessionNote> {
        let count = self.notes.len().min(HOLDS_PER_COMMAND_MAX);
        self.is_writing = count > 0;
        self.notes.drain(..count).collect()
    }

    pub(crate) fn committed(&mut self, notes: &[SessionNote], now: Instant) {
        for note in notes {
            let Some(claimant) = self.sessions.get_mut(&note.session) else {
                continue;
            };
            match note.fact {
                Some(Fact::Release(FLUSHED)) if claimant.flush == Some(Flush::Releasing) => {
                    claimant.flush = None;
                }
                Some(Fact::Claim(ino)) if ino != FLUSHED => {
                    claimant.wanted.remove(&ino);
                    claimant.locks.insert(ino, now);
                }
                Some(Fact::SilentMs(0)) => {
                    claimant.resets = claimant.resets.saturating_sub(1);
                    claimant.is_indexed = true;
                }
                _ => {}
            }
        }
    }

    /// The notes may not have committed, and the task ends. Claims and releases keep their order
    /// for the next one. Resets are given up, because a fenced volume must still renew leases.
    /// If there are any, the caller must first discard the recorded silence.
    pub(crate) fn failed(&mut self, notes: Vec<SessionNote>) {
        self.is_writing = false;
        let later = std::mem::take(&mut self.notes);
        for note in notes.into_iter().chain(later) {
            let Some(claimant) = self.sessions.get_mut(&note.session) else {
                continue;
            };
            if matches!(note.fact, Some(Fact::SilentMs(_))) {
                claimant.resets = 0;
                if claimant.is_indexed {
                    claimant.silence = claimant.silence.max(NEEDS_RESET);
                }
            } else {
                self.notes.push_back(note);
            }
        }
    }
}
