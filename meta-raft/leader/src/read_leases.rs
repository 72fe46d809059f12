//! Which clients may open a file or search a directory without asking, and who waits for them. Pure.
//!
//! A change recalls the leases of the inodes that it touches. Until they have been returned or have
//! expired, the leader neither acknowledges the change nor shows it to anybody, so a read under a
//! lease is linearizable. Recalling after the change instead of before it costs one round trip in
//! both cases, but only afterwards is it known which inodes a rename or a removal touches.

mod barrier;
mod removals;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use lru::LruCache;

pub(crate) use self::barrier::Barrier;
use self::barrier::{Span, Unanswered};
use self::removals::Removals;
use crate::interest::StreamId;

/// After a change has recalled its leases, an inode gets new ones only when it has been unchanged
/// for this long. A file or directory that is being written thus delays its writer once.
const CONTENDED_FOR: Duration = Duration::from_secs(5);

/// A stream that has leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reader {
    pub session: u64,
    pub stream: StreamId,
}

/// What is known of a session that has had leases on its current stream, or on its last one.
struct Attachment {
    stream: StreamId,
    unanswered: Unanswered,
    /// When its latest recall expires.
    expires: Option<Instant>,
}

/// The read leases of one volume.
pub(crate) struct ReadLeases {
    granted: LruCache<u64, Vec<Reader>>,
    /// By session. Leases of other streams are void, and are dropped when they are met.
    readers: HashMap<u64, Attachment>,
    /// By inode and session. An expired recall stays, because its reader may have the file open.
    recalled: HashMap<u64, BTreeMap<u64, Span>>,
    /// The number of the last recall.
    recalls: u64,
    /// By inode, until when it gets no lease.
    contended: HashMap<u64, Instant>,
    /// What a response about an inode waits for.
    inodes: HashMap<u64, Barrier>,
    /// What the reply to a command waits for, by its position.
    commands: HashMap<u64, Barrier>,
    pub(crate) removals: Removals,
}

impl ReadLeases {
    /// At most `inodes_max` inodes are leased at a time.
    pub(crate) fn new(inodes_max: NonZeroUsize) -> Self {
        // `LruCache::new` would allocate for the bound at once.
        let mut granted = LruCache::unbounded();
        granted.resize(inodes_max);
        Self {
            granted,
            readers: HashMap::new(),
            recalled: HashMap::new(),
            recalls: 0,
            contended: HashMap::new(),
            inodes: HashMap::new(),
            commands: HashMap::new(),
            removals: Removals::default(),
        }
    }

    /// Whether `ino` may be leased now. A return could not be told from that of an earlier lease.
    pub(crate) fn is_free(&self, reader: Reader, ino: u64, now: Instant) -> bool {
        let recalled = self.recalled.get(&ino);
        self.contended.get(&ino).is_none_or(|until| *until <= now)
            && !recalled.is_some_and(|it| it.contains_key(&reader.session))
    }

    /// The inode whose leases must be recalled before `ino` is leased, to stay within the bound.
    pub(crate) fn displaced_by(&self, ino: u64) -> Option<u64> {
        let is_full = self.granted.len() == self.granted.cap().get();
        let (oldest, _) = self.granted.peek_lru()?;
        (is_full && !self.granted.contains(&ino)).then_some(*oldest)
    }

    /// Leases `ino`. Call [`Self::displaced_by`] first.
    pub(crate) fn grant(&mut self, reader: Reader, ino: u64) {
        // Each resumption calls `forget`, so an entry that exists is of this stream.
        let attachment = || Attachment {
            stream: reader.stream,
            unanswered: Unanswered::default(),
            expires: None,
        };
        self.readers
            .entry(reader.session)
            .or_insert_with(attachment);
        let readers = self.granted.get_or_insert_mut(ino, Vec::new);
        if !readers.contains(&reader) {
            readers.retain(|it| it.is_among(&self.readers));
            readers.push(reader);
        }
    }

    /// The streams of sessions other than `session` that have the lease of `ino`.
    pub(crate) fn other_readers(&self, ino: u64, session: u64) -> Vec<StreamId> {
        let readers = self.granted.peek(&ino).into_iter().flatten();
        let others = readers.filter(|it| it.session != session && it.is_among(&self.readers));
        others.map(|it| it.stream).collect()
    }

    /// Recalls the leases of `ino` because of session `by`. `send` tells a reader and returns when
    /// its lease expires. Returns whether there were any.
    pub(crate) fn recall(
        &mut self,
        ino: u64,
        by: u64,
        mut send: impl FnMut(Reader, u64) -> Instant,
    ) -> bool {
        self.removals.recalled(ino);
        let mut readers = self.granted.pop(&ino).unwrap_or_default();
        readers.retain(|it| it.is_among(&self.readers));
        for &reader in &readers {
            let known = self.readers.get_mut(&reader.session);
            let known = known.expect("the others were just dropped");
            self.recalls += 1;
            let recall = Span {
                session: reader.session,
                is_own: reader.session == by,
                first: self.recalls,
                last: self.recalls,
                expires: send(reader, ino),
                unanswered: known.unanswered.clone(),
            };
            known.expires = known.expires.max(Some(recall.expires));
            known.unanswered.send_if_modified(|it| {
                it.insert(recall.last);
                // Nobody waits for more recalls.
                false
            });
            let recalls = self.recalled.entry(ino).or_default();
            recalls.insert(reader.session, recall);
        }
        !readers.is_empty()
    }

    /// Session `by` has changed `inos` together, or may do so at any moment from now on. `earlier`
    /// holds what the change depends on. Returns what it has to wait for in all.
    pub(crate) fn change(
        &mut self,
        inos: impl Iterator<Item = u64> + Clone,
        (by, earlier): (u64, Barrier),
        now: Instant,
        mut send: impl FnMut(Reader, u64) -> Instant,
    ) -> Barrier {
        let mut barrier = earlier;
        for ino in inos.clone() {
            let is_contended = self.contended.get(&ino).is_some_and(|until| now < *until);
            if self.recall(ino, by, &mut send) || is_contended {
                self.contended.insert(ino, now + CONTENDED_FOR);
            }
            barrier.add(
                self.recalled
                    .get(&ino)
                    .into_iter()
                    .flat_map(BTreeMap::values),
                now,
            );
            barrier.add(
                self.inodes.get(&ino).into_iter().flat_map(Barrier::spans),
                now,
            );
        }
        if !barrier.is_empty() {
            // Whoever sees one part of a rename must be sure that nobody misses the other.
            self.inodes.extend(inos.map(|ino| (ino, barrier.clone())));
        }
        barrier
    }

    /// Like [`Self::change`], for a file that the delegation of its directory begins to cover. The
    /// `holder` may keep its lease or get one, because it knows its own changes. Other sessions
    /// have to recall the directory first.
    pub(crate) fn cover(
        &mut self,
        ino: u64,
        holder: u64,
        now: Instant,
        send: impl FnMut(Reader, u64) -> Instant,
    ) {
        let own = self.granted.peek_mut(&ino).and_then(|readers| {
            let at = readers.iter().position(|it| it.session == holder)?;
            Some(readers.remove(at))
        });
        self.change(
            std::iter::once(ino),
            (holder, Barrier::default()),
            now,
            send,
        );
        self.contended.remove(&ino);
        if let Some(own) = own.filter(|it| it.is_among(&self.readers)) {
            self.grant(own, ino);
        }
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
        let is_leased = |ino| self.granted.contains(&ino) || self.recalled.contains_key(&ino);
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
        let mut barrier = Barrier::default();
        for (session, reader) in &self.readers {
            let all = reader.expires.map(|expires| Span {
                session: *session,
                is_own: false,
                first: 0,
                last: self.recalls,
                expires,
                unanswered: reader.unanswered.clone(),
            });
            barrier.add(&all, now);
        }
        barrier
    }

    /// Whether a reader may have `ino` open without having said so, after [`Self::recall`].
    pub(crate) fn is_recalled(&self, ino: u64) -> bool {
        self.recalled.contains_key(&ino)
    }

    pub(crate) fn give_back(&mut self, session: u64, ino: u64) {
        let Some(recalls) = self.recalled.get_mut(&ino) else {
            return;
        };
        if let Some(recall) = recalls.remove(&session) {
            recall
                .unanswered
                .send_if_modified(|it| it.remove(&recall.last));
        }
        if recalls.is_empty() {
            self.recalled.remove(&ino);
        }
    }

    /// The session has ended, or has resumed without leases. Returns the inodes that it had yet to
    /// return.
    pub(crate) fn forget(&mut self, session: u64) -> Vec<u64> {
        let mut freed = Vec::new();
        if let Some(reader) = self.readers.remove(&session) {
            reader.unanswered.send_modify(BTreeSet::clear);
            self.recalled.retain(|ino, recalls| {
                freed.extend(recalls.remove(&session).map(|_| *ino));
                !recalls.is_empty()
            });
        }
        freed
    }

    /// Drops what has run out.
    pub(crate) fn prune(&mut self, now: Instant) {
        self.inodes.retain(|_, barrier| barrier.is_pending(now));
        self.commands.retain(|_, barrier| barrier.is_pending(now));
        self.removals.prune(now);
        self.contended.retain(|_, until| now < *until);
    }
}

impl Reader {
    /// Whether its stream is the last one of its session that has got a lease.
    fn is_among(self, readers: &HashMap<u64, Attachment>) -> bool {
        let known = readers.get(&self.session);
        known.is_some_and(|known| known.stream == self.stream)
    }
}

#[cfg(test)]
mod tests;
