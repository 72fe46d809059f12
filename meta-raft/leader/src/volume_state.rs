//! What the leader keeps in memory for one volume: sessions, open files, locks, leases and delegations.
//!
//! One mutex protects it, so responses and changes have one order. It does no I/O and never waits:
//! time is an argument, and messages go into the queues of the streams.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Position;
use heliofs_proto::v1;

use self::locking::Locks;
use crate::Pinned;
use crate::chores::{CompactionLease, CopyLeases, DELETION_LEASE, SegmentLeases};
use crate::claims::Claims;
use crate::delegations::Delegations;
use crate::flushes::FlushCalls;
use crate::grace::Grace;
use crate::grants::Grants;
use crate::grants::requests::Request;
use crate::interest::StreamId;
use crate::opens::Opens;
use crate::orphans::Orphans;
use crate::outbox::{Outbox, Outgoing};
use crate::sessions::{Session, Sessions};
use crate::survey::Survey;
use crate::writers::Writers;

mod applying;
mod claiming;
pub(crate) mod confirming;
mod covering;
mod delegating;
mod holders;
mod locking;
mod opening;
pub(crate) mod replying;
#[cfg(test)]
mod tests;
mod writing;

pub use opening::Makes;

/// What a client said about itself.
#[derive(Clone, Debug, Default)]
pub struct ClientFacts {
    /// This machine's name.
    pub host: String,
    /// Where the volume is mounted.
    pub mount_point: String,
    /// The client's build.
    pub build: String,
    /// The client's process.
    pub pid: u32,
    /// It may get file delegations. This is `Hello.holds_files`, not the field of this name.
    pub takes_leases: bool,
    /// It may get directory delegations if it asks. Every mount that can write says so.
    pub takes_directories: bool,
    /// It is of an earlier release, and may have leases of an earlier leader: see [`VolumeState::refuses`].
    pub lacks_versions: bool,
    /// Which of its hellos said so; 0: it does not number them.
    pub attempt: u64,
    /// It flushes everything on request.
    pub stores_when_asked: bool,
    /// The name of the token that it came with.
    pub token: String,
    /// Which proxies it reads through.
    pub proxies: Option<v1::ProxyUse>,
}

impl std::fmt::Display for ClientFacts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.mount_point)
    }
}

/// What a change of the state makes worth doing.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
#[must_use]
pub struct Wake {
    /// An orphan may be free to go.
    pub reap: bool,
    /// Erase records or tree removals may be there.
    pub work: bool,
}

impl Wake {
    pub(crate) fn reaper(reap: bool) -> Self {
        Self { reap, work: false }
    }

    /// Either.
    pub fn and(self, other: Self) -> Self {
        Self {
            reap: self.reap || other.reap,
            work: self.work || other.work,
        }
    }
}

/// The size of a volume's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sizes {
    /// Sessions.
    pub sessions: usize,
    /// Sessions with a stream.
    pub streams: usize,
    /// Inodes held open.
    pub opens: usize,
    /// Inodes that some client may cache.
    pub told: usize,
}

/// Whether the response to a read could be sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Telling {
    /// It was queued.
    Told,
    /// The effects of its position are not known here yet: wait until [`VolumeState::seen`] reaches it.
    TooEarly,
}

/// See the module.
pub struct VolumeState {
    pub(crate) sessions: Sessions,
    opens: Opens,
    pub(crate) writers: Writers,
    pub(crate) delegations: Delegations,
    flushes: FlushCalls,
    pub(crate) grants: Grants,
    pub(crate) claims: Claims,
    pub(crate) survey: Survey,
    /// The volume's feature version has claims.
    knows_claims: bool,
    locks: Locks,
    pub(crate) grace: Grace,
    /// Orphans still rest: see [`VolumeState::look`].
    resting: bool,
    seen: Position,
    orphans: Orphans,
    /// The volume is a mirror, so commands are from the source's sessions.
    mirror: bool,
    /// Which dead segments are leased to whom.
    pub deletions: SegmentLeases,
    /// Which session compacts.
    pub compaction: CompactionLease,
    /// When a session last offered to delete objects.
    #[doc(hidden)]
    pub deleter_seen: Option<Instant>,
    /// What copies are made from.
    #[doc(hidden)]
    pub views: crate::chores::Views,
    /// Which copy tasks are leased to whom.
    pub copies: CopyLeases,
    /// What streams are shown that read only what the region's own bucket has all of.
    pin: Option<Arc<dyn Pinned>>,
    /// The term has ended. The value is the new leader, if that is known.
    moved: Option<String>,
}

impl VolumeState {
    /// The state of a volume for a term that began at `grace.began()`; `known` are the sessions of the records.
    pub fn new(known: &[u64], grace: Grace, inodes_told_max: NonZeroUsize) -> Self {
        let mut sessions = Sessions::default();
        for session in known {
            sessions.admit(*session, grace.began());
        }
        Self {
            sessions,
            opens: Opens::default(),
            writers: Writers::default(),
            delegations: Delegations::default(),
            flushes: FlushCalls::default(),
            grants: Grants::new(inodes_told_max),
            claims: Claims::awaiting(known),
            survey: Survey::default(),
            knows_claims: false,
            locks: Locks::default(),
            grace,
            resting: true,
            seen: Position::START,
            orphans: Orphans::default(),
            mirror: false,
            deletions: SegmentLeases::new(DELETION_LEASE),
            compaction: CompactionLease::default(),
            deleter_seen: None,
            views: Default::default(),
            copies: CopyLeases::default(),
            pin: None,
            moved: None,
        }
    }

    /// At a mirror, commands only invalidate caches, because their sessions are at the source.
    pub fn of_mirror(&mut self, mirror: bool) {
        self.mirror = mirror;
    }

    /// The volume has these settings.
    pub fn saw_settings(&mut self, settings: Option<v1::VolumeSettings>) {
        let level = settings.map_or(0, |it| it.core_level);
        self.delegations.is_supported |= level >= Feature::WriteDelegations.version();
        self.knows_claims |= level >= Feature::SessionClaims.version();
    }

    /// Whether there is such a session.
    pub fn knows(&self, session: u64) -> bool {
        self.sessions.get(session).is_some()
    }

    /// Adds a session that has just begun, or one of a mirror, which has no record.
    pub fn admit(&mut self, session: u64, now: Instant) {
        self.sessions.admit(session, now);
    }

    /// The effects of all positions up to this one are known here.
    pub fn seen(&self) -> Position {
        self.seen
    }

    /// The records were read at `position` after this state could see every command: nothing at or below it will come.
    pub fn start_at(&mut self, position: Position) {
        self.seen = self.seen.max(position);
    }

    /// Whether others have locks by now that conflict with these, which a session names when it comes back: its time was over.
    pub fn has_lost(&self, session: u64, locks: &[v1::Lock]) -> bool {
        locks
            .iter()
            .any(|lock| self.locks.table.is_lost(session, lock))
    }

    /// Whether the session has attached with a later hello than this one, which was under way for long.
    pub fn is_outdated(&self, session: u64, attempt: u64) -> bool {
        let known = self.sessions.get(session);
        attempt != 0 && known.is_some_and(|known| attempt < known.facts.attempt)
    }

    /// Whether the stream is its session's, and was not replaced.
    pub fn has(&self, stream: StreamId) -> bool {
        self.sessions.of_stream(stream).is_some()
    }

    /// A stream of `session` begins. Its former stream is ended. Returns false if the session
    /// has ended or is about to.
    pub fn attach(
        &mut self,
        session: u64,
        stream: StreamId,
        outbox: Outbox,
        facts: ClientFacts,
        now: Instant,
    ) -> bool {
        if self.sessions.get(session).is_none_or(|known| known.ending) {
            return false;
        }
        if let Some(before) = self.sessions.stream_of(session) {
            self.sessions.send(session, Outgoing::Close);
            self.detach(session, before, now);
        }
        if let Some(leader) = &self.moved {
            // The other streams were notified before this one began.
            outbox.send(Outgoing::Moved(leader.clone()));
        }
        self.grants.interest.begin(session);
        // A new stream is asked again.
        self.grants.debts.requests.end(session, Request::Flush);
        self.sessions.attach(session, stream, outbox, facts, now);
        self.survey.returned(session);
        true
    }

    /// A stream has resumed, and its kernel may use its earlier responses until `until`. A few
    /// such streams hear of every change. Call this before [`VolumeState::settle`].
    pub fn follow_all(&mut self, stream: StreamId, until: Instant) {
        let Some(session) = self.sessions.of_stream(stream) else {
            return;
        };
        let lifetime = self.sessions.get(session).and_then(|it| it.name_lifetime);
        let lifetime = lifetime.filter(|_| self.grace.is_awaited(session));
        let inherited = lifetime.map(|lifetime| self.began() + lifetime);
        self.grants.resumed(session, until, inherited);
    }

    /// A resumed session reports what it has open and locked, and hears again what it is to return. Locks that conflict with others' are lost: somebody got them
    /// after this session's time was over.
    pub fn reassert(&mut self, session: u64, opens: &[u64], locks: &[v1::Lock]) -> Wake {
        let mut freed = self.opens.reassert(session, opens);
        freed.extend(self.grants.end_leases(session));
        let requests = &mut self.grants.debts.requests;
        self.delegations.recalls.forget_earlier(requests, session);
        if !self.sessions.get(session).is_some_and(Session::may_hold) {
            self.delegations.recalls.end_session(requests, session);
        }
        requests.repeat(&self.sessions, session);
        // What it does not name it does not hold: an unlock may have been lost with the stream.
        let (granted, lost) = self.locks.table.resume(session, locks);
        for (lock, verdict) in lost {
            let mount = self.facts(session);
            let ino = lock.ino;
            tracing::warn!(session, %mount, ino, ?verdict, "a reconnected mount has lost a lock");
        }
        if self.has_claims()
            && let Some(known) = self.sessions.get(session)
        {
            for lock in locks {
                self.claims.claim(session, lock.ino, known.heard);
            }
        }
        // The reset follows the claims, because it tells the next leader that they are complete.
        self.claims.heard(session);
        self.locking().1.granted(granted);
        self.freed(&freed)
    }

    /// The session is complete: it is no longer waited for.
    pub fn settle(&mut self, session: u64, now: Instant) -> Wake {
        self.resting |= self.grace.settle(session, now);
        self.claims.settle(session);
        self.end_grace(now)
    }

    /// For how long no session has offered to delete objects in this term.
    #[doc(hidden)]
    pub fn without_deleter(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.deleter_seen.unwrap_or(self.began()))
    }

    /// When this state was made.
    pub(crate) fn began(&self) -> Instant {
        self.grace.began()
    }

    /// See [`Grace::caches_until`].
    pub fn caches_until(&self, lease: Duration, now: Instant) -> Option<Instant> {
        self.grace.caches_until(lease, now)
    }

    /// Decides the locks that no longer wait for the grace period.
    pub fn end_grace(&mut self, now: Instant) -> Wake {
        let (locks, mut cx) = self.locking();
        locks.decide_deferred(&mut cx, now);
        Wake::reaper(self.grace.is_over(now))
    }

    fn tick(&mut self, now: Instant) {
        self.grants
            .interest
            .tick(now.saturating_duration_since(self.grace.began()));
    }

    /// Looks at the clock: ends the grace period, and wakes the reaper once when orphans need not rest any more.
    pub fn look(&mut self, now: Instant) -> Wake {
        self.tick(now);
        self.delegations.prune(now);
        self.grants.prune(now);
        let rested = self.resting && self.grace.may_reap(now);
        if rested {
            self.resting = false;
            self.survey.forget_new();
        }
        let ended = self.locks.has_deferred() && self.end_grace(now).reap;
        Wake::reaper(ended || rested)
    }

    /// A stream ended. The session lives on until it is back or its time is over.
    pub fn detach(&mut self, session: u64, stream: StreamId, now: Instant) {
        if self.sessions.detach(session, stream, now) {
            // A grant could not be delivered, so the client asks again on its next stream.
            self.locks.table.forget_waits(session);
            self.locks.forget_deferred(session);
        }
    }

    /// A frame came.
    pub fn heard(&mut self, session: u64, now: Instant) {
        if self.grace.hear(session, now) {
            self.resting = true;
            self.survey.returned(session);
        }
        self.claims.heard(session);
        if let Some(known) = self.sessions.get_mut(session) {
            known.hear(now);
        }
    }

    /// The session reads through other proxies.
    pub fn use_proxies(&mut self, session: u64, proxies: v1::ProxyUse) {
        if let Some(known) = self.sessions.get_mut(session) {
            known.facts.proxies = Some(proxies);
        }
    }

    /// This process stood still or had no quorum: sessions could not be heard meanwhile, so their silence begins anew.
    pub fn excuse(&mut self, now: Instant) {
        for (_, known) in self.sessions.iter_mut() {
            known.left = known.left.map(|_| now);
            known.hear(now);
        }
    }

    /// Sessions that were silent for longer than `timeout`, also under earlier leaders; once each.
    pub fn expired(&mut self, now: Instant, timeout: Duration) -> Vec<u64> {
        let mut expired = Vec::new();
        for (id, known) in self.sessions.iter_mut() {
            if !known.ending && known.silence(now) >= timeout {
                known.ending = true;
                expired.push(*id);
            }
        }
        expired
    }

    /// The session is about to be ended by a command; `false`: unknown, or already.
    pub fn begin_end(&mut self, session: u64) -> bool {
        self.sessions
            .get_mut(session)
            .is_some_and(|known| !std::mem::replace(&mut known.ending, true))
    }

    /// Closes a session's stream and keeps it from resuming. Returns when it was last heard.
    pub(crate) fn begin_eviction(&mut self, session: u64, now: Instant) -> Option<Instant> {
        let known = self.sessions.get_mut(session)?;
        (known.ending, known.evicted) = (true, true);
        let heard = known.heard;
        if let Some(stream) = self.sessions.stream_of(session) {
            // The client must not hear of the end while its commands can still take effect.
            self.sessions.send(session, Outgoing::Moved(String::new()));
            self.detach(session, stream, now);
        }
        Some(heard)
    }

    /// Whether this state belongs to a term or a volume that has ended.
    pub(crate) fn is_over(&self) -> bool {
        self.moved.is_some()
    }

    /// What the client said about itself; nothing if it has not come to this leader.
    pub fn facts(&self, session: u64) -> ClientFacts {
        let known = self.sessions.get(session);
        known.map(|known| known.facts.clone()).unwrap_or_default()
    }

    /// The SessionEnd could not be proposed: the session may be tried again.
    pub fn cancel_end(&mut self, session: u64) {
        if let Some(known) = self.sessions.get_mut(session) {
            (known.ending, known.evicted) = (false, false);
        }
    }

    /// Removes a session, grants what has waited for it, and ends its stream.
    pub fn end_session(&mut self, session: u64, now: Instant) -> Wake {
        self.sessions.send(session, Outgoing::SessionEnded);
        self.sessions.remove(session);
        self.grants.interest.end(session);
        self.claims.end_session(session);
        self.locks.forget_deferred(session);
        let granted = self.locks.table.end_session(session);
        self.locking().1.granted(granted);
        self.deletions.end_session(session);
        self.copies.end_session(session);
        self.compaction.end_session(session);
        let requests = &mut self.grants.debts.requests;
        requests.end(session, Request::Flush);
        requests.end_file_flushes(session);
        self.writers.retain(session, |_| false);
        self.delegations.recalls.forget_earlier(requests, session);
        self.delegations.recalls.end_session(requests, session);
        let mut freed = self.opens.end_session(session);
        freed.extend(self.grants.end_leases(session));
        let wake = self.freed(&freed);
        self.resting |= self.grace.end(session);
        wake.and(self.settle(session, now))
    }

    /// Ends all streams, and redirects them to `leader`.
    pub fn move_all(&mut self, leader: &str) {
        self.moved = Some(leader.to_owned());
        for outbox in self.sessions.outboxes() {
            outbox.send(Outgoing::Moved(leader.to_owned()));
        }
    }

    /// The volume is gone, and with it all sessions.
    pub fn end_all(&mut self) {
        self.moved = Some(String::new());
        for outbox in self.sessions.outboxes() {
            outbox.send(Outgoing::SessionEnded);
        }
    }

    /// What `heliofs status` shows.
    pub fn status(&self, volume: u32, now: Instant) -> Vec<v1::SessionStatus> {
        let status = |(id, known): (&u64, &Session)| v1::SessionStatus {
            session: *id,
            volume,
            host: known.facts.host.clone(),
            mount_point: known.facts.mount_point.clone(),
            build: known.facts.build.clone(),
            pid: known.facts.pid,
            opens: self.opens.count(*id) as u64,
            locks: self.locks.table.held(*id) as u64,
            silent_ms: known.silence(now).as_millis() as u64,
            connected: known.stream.is_some(),
            // A writing mount of an earlier release declines directory delegations only in order to follow.
            follows_promotion: (known.facts.takes_leases || known.facts.takes_directories)
                .then_some(known.follows_promotion || !known.facts.takes_directories),
            token: known.facts.token.clone(),
            proxies: known.facts.proxies.clone(),
            activity: known.activity,
        };
        let mut all: Vec<_> = self.sessions.iter().map(status).collect();
        all.sort_unstable_by_key(|status| status.session);
        all
    }

    /// How much there is.
    pub fn sizes(&self) -> Sizes {
        Sizes {
            sessions: self.sessions.iter().len(),
            streams: self.sessions.outboxes().count(),
            opens: self.opens.held(),
            told: self.grants.interest.len(),
        }
    }
}
