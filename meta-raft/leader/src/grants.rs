//! What clients may use without asking, and who waits while it is taken back. No I/O.
//!
//! One [`table`] holds cache interest and read leases, by session. A change turns the grants that
//! it outdates into [`debts`], and whoever depends on the change waits at a [`Barrier`] of them.
//!
//! Until the leases of the inodes that a change touches have been returned or have expired, the
//! leader neither acknowledges the change nor shows it to anybody, so a read under a lease is
//! linearizable. Recalling after the change instead of before it costs one round trip in both
//! cases, but only afterwards is it known which inodes a rename or a removal touches.

mod barrier;
mod commands;
mod debts;
pub(crate) mod history;
pub(crate) mod leases;
mod removals;
pub(crate) mod requests;
pub(crate) mod table;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Position, SessionId};
use heliofs_proto::v1;

pub(crate) use self::barrier::Barrier;
pub(crate) use self::debts::Cached;
use self::debts::Debts;
use self::history::History;
use self::removals::Removals;
use self::requests::Request;
use crate::interest::{Effects, Interest, Told, What, untracked};
use crate::opens::Opens;
use crate::outbox::Outbox;
use crate::sessions::Sessions;

/// After a change has recalled its leases, an inode gets new ones only when it has been unchanged
/// for this long. A file or directory that is being written thus delays its writer once.
const CONTENDED_FOR: Duration = Duration::from_secs(5);

/// Resumed sessions that are sent every change at a time.
const FOLLOWERS_MAX: usize = 8;

pub(crate) const NOBODY: u64 = SessionId::SYSTEM.0;

/// Where messages go, and as of when.
#[derive(Clone, Copy)]
pub(crate) struct Post<'a> {
    pub sessions: &'a Sessions,
    pub at: Position,
    pub now: Instant,
}

impl Post<'_> {
    fn send(self, debts: &mut Debts, session: u64, mut message: v1::Invalidation) {
        message.position = Some(self.at.into());
        debts.invalidate(self.sessions, session, message, self.now);
    }
}

/// An inode that has changed lately, so that a lease would only be recalled.
#[derive(Clone, Copy)]
struct Contention {
    until: Instant,
    /// The session whose last changes would have kept its own lease, or [`NOBODY`].
    keeper: u64,
    /// For that session only the other changes count.
    keeper_until: Instant,
}

/// The grants of one volume.
pub(crate) struct Grants {
    /// Its holders are sessions, because a client's caches outlive its stream.
    pub(crate) interest: Interest,
    pub(crate) debts: Debts,
    /// Until then, a kernel may use what an earlier leader granted and this one does not follow.
    unknown_until: Option<Instant>,
    contended: HashMap<u64, Contention>,
    /// What a response about an inode waits for.
    inodes: HashMap<u64, Barrier>,
    /// What the reply to a command waits for, by its position.
    commands: HashMap<u64, Barrier>,
    pub(crate) removals: Removals,
    pub(crate) history: History,
}

impl Grants {
    pub(crate) fn new(inodes_max: NonZeroUsize) -> Self {
        Self {
            interest: Interest::new(inodes_max),
            debts: Debts::default(),
            unknown_until: None,
            contended: HashMap::new(),
            inodes: HashMap::new(),
            commands: HashMap::new(),
            removals: Removals::default(),
            history: History::new(),
        }
    }

    /// A session has resumed, and its kernel may use grants of an earlier leader until `inherited`.
    /// A few such sessions are sent every change until `until`, so that nobody has to wait. For a
    /// fleet that would be a broadcast, so removals wait for those grants to expire instead.
    pub(crate) fn resumed(&mut self, session: u64, until: Instant, inherited: Option<Instant>) {
        if self.interest.followers() < FOLLOWERS_MAX {
            self.interest.follow_all(session, until);
        } else {
            self.unknown_until = self.unknown_until.max(inherited);
        }
    }

    /// Records what a response gives `session`.
    pub(crate) fn grant(&mut self, session: u64, told: Told, opens: &Opens, post: Post<'_>) {
        self.interest.table.spare_open(told.ino, opens);
        let Some((ino, holders)) = self.interest.grant(session, told) else {
            return;
        };
        self.removals.recalled(ino);
        for (holder, what) in holders {
            if what.has(What::ALL) {
                self.invalidate(holder, untracked(ino, what), post);
            }
            if what.has(What::LEASE) {
                let lease = Cached::Lease(ino);
                self.debts
                    .recall(post.sessions, holder, lease, NOBODY, post.now);
            }
        }
    }

    pub(crate) fn invalidate(&mut self, session: u64, message: v1::Invalidation, post: Post<'_>) {
        post.send(&mut self.debts, session, message);
    }

    /// Invalidates what session `by` has changed. The `distant` sessions drop all names at once.
    pub(crate) fn outdate(&mut self, by: u64, effects: &Effects, distant: &[u64], post: Post<'_>) {
        let crowded = |session: u64| {
            let outbox = post.sessions.outbox(session);
            outbox.is_some_and(Outbox::is_crowded) || distant.contains(&session)
        };
        let send = |session, message| post.send(&mut self.debts, session, message);
        self.interest
            .change(Some(by), effects, post.now, crowded, send);
    }

    /// Invalidates what others know of an inode that is delegated to `holder`.
    pub(crate) fn delegated(&mut self, ino: u64, holder: u64, post: Post<'_>) {
        let send = |session, message| post.send(&mut self.debts, session, message);
        self.interest.drop_copies(ino, Some(holder), send);
    }

    /// Asks all sessions except `by` to confirm the invalidations that they were sent for
    /// `outdated` (`None`: any names).
    pub(crate) fn ask_to_confirm(
        &mut self,
        by: u64,
        outdated: Option<&[Cached]>,
        post: Post<'_>,
    ) -> Barrier {
        let names = self
            .debts
            .subjects()
            .filter(|it| matches!(it, Cached::Names(_)));
        let outdated: Vec<Cached> = outdated.map_or_else(|| names.collect(), <[Cached]>::to_vec);
        let mut barrier = Barrier::until(self.unknown_until.filter(|it| post.now < *it));
        for cached in outdated {
            let asked = self
                .debts
                .ask_to_confirm(post.sessions, cached, by, post.now);
            barrier.add(&asked, post.now);
        }
        barrier
    }

    pub(crate) fn confirmed(&mut self, session: u64, numbers: &[u64]) {
        for number in numbers {
            self.debts.answered(session, Request::Confirm(*number));
        }
    }

    /// Whether `ino` may be leased now. A return could not be told from that of an earlier lease.
    pub(crate) fn may_lease(&self, session: u64, ino: u64, now: Instant) -> bool {
        let is_over =
            |it: &Contention| it.until <= now || it.keeper == session && it.keeper_until <= now;
        self.contended.get(&ino).is_none_or(is_over)
            && self.debts.request(session, Cached::Lease(ino)).is_none()
    }

    /// The sessions other than `except` that have the lease of `ino`.
    pub(crate) fn readers(&self, ino: u64, except: u64) -> Vec<u64> {
        let readers = self.interest.table.holders(ino, What::LEASE).into_iter();
        readers.map(|it| it.0).filter(|it| *it != except).collect()
    }

    /// Recalls the leases of `ino`, except that of `keeper`, because of session `by`. Returns
    /// whether there were any.
    fn recall_from_others(&mut self, ino: u64, by: u64, keeper: u64, post: Post<'_>) -> bool {
        self.removals.recalled(ino);
        let readers = self.readers(ino, keeper);
        if readers.is_empty() {
            return false;
        }
        for reader in &readers {
            let lease = Cached::Lease(ino);
            self.debts
                .recall(post.sessions, *reader, lease, by, post.now);
        }
        let leases = readers.into_iter().map(|it| (it, What::LEASE));
        self.interest.table.revoke(ino, leases);
        true
    }

    /// Recalls the leases of an inode that has not changed, so nobody waits.
    pub(crate) fn recall(&mut self, ino: u64, post: Post<'_>) {
        self.recall_from_others(ino, NOBODY, NOBODY, post);
    }

    /// Session `by` has changed `inos` together, or may do so at any moment from now on. It keeps
    /// its leases of `kept`. `earlier` holds what the change depends on. Returns what it has to wait
    /// for in all.
    pub(crate) fn change(
        &mut self,
        inos: impl Iterator<Item = u64> + Clone,
        (by, kept): (u64, &[u64]),
        earlier: Barrier,
        post: Post<'_>,
    ) -> Barrier {
        for ino in inos.clone() {
            let keeper = if kept.contains(&ino) { by } else { NOBODY };
            let last = self.contended.get(&ino).copied();
            let last = last.filter(|it| post.now < it.until);
            if self.recall_from_others(ino, by, keeper, post) || last.is_some() {
                let keeper_until = match last {
                    Some(last) if last.keeper == keeper => last.keeper_until,
                    Some(last) => last.until,
                    None => post.now,
                };
                let until = post.now + CONTENDED_FOR;
                self.contended.insert(
                    ino,
                    Contention {
                        until,
                        keeper,
                        keeper_until,
                    },
                );
            }
        }
        self.hide(inos, earlier, post.now)
    }

    /// Like [`Self::change`], for a file that the delegation of its directory begins to cover. The
    /// `holder` may keep its lease or get one, because it knows its own changes. Other sessions
    /// have to recall the directory first.
    pub(crate) fn cover(&mut self, ino: u64, holder: u64, post: Post<'_>) {
        self.contended.remove(&ino);
        self.exclude_readers(ino, holder, post);
    }

    /// Recalls the leases of all sessions except `keeper`, and delays responses until they are back.
    pub(crate) fn exclude_readers(&mut self, ino: u64, keeper: u64, post: Post<'_>) {
        self.recall_from_others(ino, keeper, keeper, post);
        self.hide(std::iter::once(ino), Barrier::default(), post.now);
    }

    fn hide(
        &mut self,
        inos: impl Iterator<Item = u64> + Clone,
        mut barrier: Barrier,
        now: Instant,
    ) -> Barrier {
        for ino in inos.clone() {
            let inherited = self.inodes.get(&ino).into_iter().flat_map(Barrier::spans);
            barrier.add(self.debts.leases(ino).chain(inherited), now);
        }
        if !barrier.is_empty() {
            // Whoever sees one part of a rename must be sure that nobody misses the other.
            self.inodes.extend(inos.map(|ino| (ino, barrier.clone())));
        }
        barrier
    }

    /// The reply to the command at `seq` waits for `barrier`.
    pub(crate) fn delay_reply(&mut self, seq: u64, barrier: Barrier) {
        if !barrier.is_empty() {
            self.commands.insert(seq, barrier);
        }
    }

    /// Whether any response may have to wait.
    pub(crate) fn is_blocking(&self) -> bool {
        !self.inodes.is_empty()
    }

    /// Whether any response may have to wait once `inos` have changed.
    pub(crate) fn may_block(&self, mut inos: impl Iterator<Item = u64>) -> bool {
        let is_leased = |ino| self.is_recalled(ino) || !self.readers(ino, NOBODY).is_empty();
        self.is_blocking() || inos.any(is_leased)
    }

    /// What a response to `session` waits for if it depends on `inos`.
    pub(crate) fn before_showing(
        &self,
        session: u64,
        inos: impl IntoIterator<Item = u64>,
        now: Instant,
    ) -> Barrier {
        let mut barrier = Barrier::default();
        let blocked = inos.into_iter().filter_map(|ino| self.inodes.get(&ino));
        barrier.add(blocked.flat_map(Barrier::spans), now);
        barrier.seen_by(session)
    }

    /// What the reply to the command at `seq` waits for.
    pub(crate) fn before_reply(&self, session: u64, seq: u64) -> Barrier {
        let barrier = self.commands.get(&seq).cloned().unwrap_or_default();
        barrier.seen_by(session)
    }

    /// What must end before every reader knows of every change so far.
    pub(crate) fn before_all(&self, now: Instant) -> Barrier {
        self.debts.all_leases(now)
    }

    /// Whether a reader may have `ino` open without having said so, after [`Self::recall`].
    pub(crate) fn is_recalled(&self, ino: u64) -> bool {
        self.debts.leases(ino).next().is_some()
    }

    /// All inodes of which [`Self::is_recalled`] is true.
    pub(crate) fn recalled(&self) -> impl Iterator<Item = u64> {
        self.debts.subjects().filter_map(|cached| match cached {
            Cached::Lease(ino) => Some(ino),
            Cached::Names(_) | Cached::Permissions(_) => None,
        })
    }

    /// The session has ended or resumed. Returns the inodes whose leases it had yet to return.
    pub(crate) fn end_leases(&mut self, session: u64) -> Vec<u64> {
        self.interest.table.end_leases(session);
        self.debts.forget(session)
    }

    /// Drops what has run out.
    pub(crate) fn prune(&mut self, now: Instant) {
        self.inodes.retain(|_, barrier| barrier.is_pending(now));
        self.commands.retain(|_, barrier| barrier.is_pending(now));
        self.debts.prune(now);
        self.interest.expire_followers(now);
        self.removals.prune(now);
        self.contended.retain(|_, it| now < it.until);
    }
}
