//! The sessions of one volume: their streams, and when each was last heard.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::limits::{IN_FLIGHT_MAX, LEASE_WAIT};
use heliofs_proto::v1;

use crate::grants::Post;
use crate::interest::StreamId;
use crate::outbox::{Outbox, Outgoing};
use crate::volume_state::ClientFacts;

/// A session that is silent for this long loses the delegations that others wait for. A host that pauses for a few
/// seconds, as in a live migration, keeps them. It is shorter than the timeout of operations.
pub(crate) const STANDSTILL: Duration = Duration::from_secs(10);

pub(crate) struct Session {
    pub(crate) facts: ClientFacts,
    /// When a frame last came, or when the term began.
    pub(crate) heard: Instant,
    /// For how long earlier leaders had not heard it.
    pub(crate) silent_before: Duration,
    pub(crate) stream: Option<(StreamId, Outbox)>,
    /// It has attached in this term: it is known whether it may hold anything, or hold anything back.
    pub(crate) met: bool,
    /// When its stream ended.
    pub(crate) left: Option<Instant>,
    /// A SessionEnd is proposed, or is about to be.
    pub(crate) ending: bool,
    /// It is being ended although its client may be running.
    pub(crate) evicted: bool,
    /// See [`Outbox::name_lifetime`].
    pub(crate) name_lifetime: Option<Duration>,
    /// See `Hello.follows_promotion`.
    pub(crate) follows_promotion: bool,
    /// See `Hello.flushes_files`.
    pub(crate) flushes_files: bool,
    /// Its latest report.
    pub(crate) activity: Option<v1::ClientActivity>,
    pub(crate) lock_waits: usize,
    /// Its latest response to a flush call on this stream.
    pub(crate) stored: v1::Stored,
    /// It has declared on this stream that its delegations cover all that it holds back.
    pub(crate) has_declared: bool,
    /// The sequence numbers of the commands on this stream that keep its leases of directories. A
    /// command from an earlier stream recalls them, because a new worker does not know its names.
    keeping: BTreeSet<u64>,
    /// Those of the commands that keep their orphan. See `ClientFrame.keeps_removed`.
    keeping_orphans: BTreeSet<u64>,
    /// See `ClientFrame.rests`.
    rests: bool,
}

impl Session {
    fn silent_since(heard: Instant) -> Self {
        Self {
            facts: ClientFacts::default(),
            heard,
            silent_before: Duration::ZERO,
            stream: None,
            met: false,
            left: None,
            ending: false,
            evicted: false,
            name_lifetime: None,
            follows_promotion: false,
            flushes_files: false,
            activity: None,
            lock_waits: 0,
            stored: v1::Stored::default(),
            has_declared: false,
            keeping: BTreeSet::new(),
            keeping_orphans: BTreeSet::new(),
            rests: false,
        }
    }

    pub(crate) fn hear(&mut self, now: Instant) {
        (self.heard, self.silent_before) = (now, Duration::ZERO);
    }

    /// For how long no leader has heard it. Time without a leader does not count.
    pub(crate) fn silence(&self, now: Instant) -> Duration {
        self.silent_before + now.saturating_duration_since(self.heard)
    }

    /// Whether others no longer wait for its unflushed changes. A stream ends when a process dies,
    /// so that shortens the wait.
    pub(crate) fn is_unresponsive(&self, now: Instant) -> bool {
        self.silence(now) >= STANDSTILL || self.left.is_some_and(|at| now >= at + LEASE_WAIT)
    }

    /// Unless it has attached in this term and said otherwise.
    pub(crate) fn may_hold(&self) -> bool {
        !self.met || self.facts.takes_leases || self.facts.takes_directories
    }

    /// When a client that confirms invalidations stops using its caches unless it is heard again.
    /// `None`: it does not confirm them, or uses no cache.
    pub(crate) fn caches_expire(&self) -> Option<Instant> {
        let lifetime = self.name_lifetime.filter(|_| !self.rests);
        Some(self.heard + lifetime?)
    }

    pub(crate) fn may_use_caches(&self, now: Instant) -> bool {
        (!self.ending || self.evicted) && self.caches_expire().is_some_and(|it| now < it)
    }
}

fn remember(sequences: &mut BTreeSet<u64>, sequence: u64) {
    sequences.insert(sequence);
    if sequences.len() > IN_FLIGHT_MAX {
        sequences.pop_first();
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Sessions {
    all: HashMap<u64, Session>,
    by_stream: HashMap<StreamId, u64>,
    /// Those of which [`Session::may_hold`] is true. Every read asks whether there are any.
    holders: HashSet<u64>,
}

impl Sessions {
    pub(crate) fn get(&self, session: u64) -> Option<&Session> {
        self.all.get(&session)
    }

    pub(crate) fn get_mut(&mut self, session: u64) -> Option<&mut Session> {
        self.all.get_mut(&session)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&u64, &Session)> {
        self.all.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&u64, &mut Session)> {
        self.all.iter_mut()
    }

    /// The sessions other than `by` that may have delegations.
    pub(crate) fn other_holders(&self, by: u64) -> impl Iterator<Item = u64> {
        self.holders.iter().copied().filter(move |it| *it != by)
    }

    pub(crate) fn of_stream(&self, stream: StreamId) -> Option<u64> {
        self.by_stream.get(&stream).copied()
    }

    pub(crate) fn stream_of(&self, session: u64) -> Option<StreamId> {
        Some(self.get(session)?.stream.as_ref()?.0)
    }

    pub(crate) fn outbox(&self, session: u64) -> Option<&Outbox> {
        Some(&self.get(session)?.stream.as_ref()?.1)
    }

    pub(crate) fn outboxes(&self) -> impl Iterator<Item = &Outbox> {
        self.all
            .values()
            .filter_map(|it| Some(&it.stream.as_ref()?.1))
    }

    /// Nothing happens when the session is away.
    pub(crate) fn send(&self, session: u64, outgoing: Outgoing) {
        if let Some(outbox) = self.outbox(session) {
            outbox.send(outgoing);
        }
    }

    pub(crate) fn post(&self, at: Position, now: Instant) -> Post<'_> {
        let sessions = self;
        Post { sessions, at, now }
    }

    pub(crate) fn admit(&mut self, session: u64, now: Instant) {
        if self.get(session).is_none() {
            self.insert(session, Session::silent_since(now));
        }
    }

    pub(crate) fn attach(
        &mut self,
        session: u64,
        stream: StreamId,
        outbox: Outbox,
        facts: ClientFacts,
        now: Instant,
    ) {
        let known = Session {
            facts,
            met: true,
            name_lifetime: outbox.name_lifetime(),
            stream: Some((stream, outbox)),
            ..Session::silent_since(now)
        };
        self.remove(session);
        self.insert(session, known);
        self.by_stream.insert(stream, session);
    }

    fn insert(&mut self, session: u64, known: Session) {
        self.holders.extend(known.may_hold().then_some(session));
        self.all.insert(session, known);
    }

    /// Returns whether it was the session's current stream. Its end is no sign of life: a
    /// connection to a machine without power ends when a keepalive fails.
    pub(crate) fn detach(&mut self, session: u64, stream: StreamId, now: Instant) -> bool {
        let is_current = self.stream_of(session) == Some(stream);
        if is_current && let Some(known) = self.all.get_mut(&session) {
            (known.stream, known.left, known.lock_waits) = (None, Some(now), 0);
            self.by_stream.remove(&stream);
        }
        is_current
    }

    pub(crate) fn remove(&mut self, session: u64) {
        self.holders.remove(&session);
        if let Some((stream, _)) = self.all.remove(&session).and_then(|it| it.stream) {
            self.by_stream.remove(&stream);
        }
    }

    /// See `ClientFrame.wants_read_lease`. A command that is forgotten here only costs a recall.
    pub(crate) fn keep_leases(&mut self, session: u64, sequence: u64) {
        if let Some(known) = self.get_mut(session) {
            remember(&mut known.keeping, sequence);
        }
    }

    /// Keeps the file that this command removes from being freed before the reply opens it.
    pub(crate) fn keep_orphan(&mut self, session: u64, sequence: u64) {
        if let Some(known) = self.get_mut(session) {
            remember(&mut known.keeping_orphans, sequence);
        }
    }

    /// Whether a command that has just been applied keeps its orphan.
    pub(crate) fn take_keeping_orphan(&mut self, command: &v1::Command) -> bool {
        self.get_mut(command.session)
            .is_some_and(|it| it.keeping_orphans.remove(&command.sequence))
    }

    /// Notes what the session's last frame says. See `ClientFrame.rests`.
    pub(crate) fn note_rest(&mut self, session: u64, rests: bool) {
        if let Some(known) = self.get_mut(session)
            && std::mem::replace(&mut known.rests, rests) != rests
            && let Some((_, outbox)) = &known.stream
        {
            outbox.gather_invalidations(rests);
        }
    }

    /// Whether a command that has just been applied keeps leases.
    pub(crate) fn take_keeping(&mut self, command: &v1::Command) -> bool {
        self.get_mut(command.session)
            .is_some_and(|it| it.keeping.remove(&command.sequence))
    }

    /// Keeps the session's report for operators.
    pub(crate) fn note_activity(&mut self, session: u64, activity: v1::ClientActivity) {
        if let Some(known) = self.get_mut(session) {
            known.activity = Some(activity);
        }
    }

    pub(crate) fn is_evicting(&self, session: u64) -> bool {
        self.get(session).is_some_and(|it| it.evicted)
    }

    /// Notes what the session's hello says about following a promotion.
    pub(crate) fn set_follows_promotion(&mut self, session: u64, follows: bool) {
        if let Some(known) = self.get_mut(session) {
            known.follows_promotion = follows;
        }
    }

    /// Sessions that have not attached hold nothing.
    pub(crate) fn expect_nothing(&mut self) {
        for (id, known) in &mut self.all {
            if !std::mem::replace(&mut known.met, true) {
                self.holders.remove(id);
            }
        }
    }
}
