//! Which clients may open a file or search a directory without asking, and who waits for them. Pure.
//!
//! A change recalls the leases of the inodes that it touches. Until they have been returned or have
//! expired, the leader neither acknowledges the change nor shows it to anybody, so a read under a
//! lease is linearizable. Recalling after the change instead of before it costs one round trip in
//! both cases, but only afterwards is it known which inodes a rename or a removal touches.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use lru::LruCache;
use tokio_util::sync::CancellationToken;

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

/// A lease that has been recalled.
#[derive(Clone, Debug)]
struct Recall {
    reader: Reader,
    /// When the reader stops using the lease even if the recall never reaches it.
    expires: Instant,
    returned: CancellationToken,
    /// The reader made the change itself, so its kernel knows of it.
    is_own: bool,
}

impl Recall {
    fn is_pending(&self, now: Instant) -> bool {
        now < self.expires && !self.returned.is_cancelled()
    }
}

/// Recalls that must end before something is acknowledged or shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct Barrier(Vec<Recall>);

impl Barrier {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add<'a>(&mut self, recalls: impl IntoIterator<Item = &'a Recall>, now: Instant) {
        for recall in recalls {
            let is_known = self.0.iter().any(|it| it.returned == recall.returned);
            if recall.is_pending(now) && !is_known {
                self.0.push(recall.clone());
            }
        }
    }

    /// Leaves out what `session` has caused itself. The recall reaches it before any response.
    fn seen_by(mut self, session: u64) -> Self {
        self.0
            .retain(|it| !it.is_own || it.reader.session != session);
        self
    }

    /// Waits until every lease has been returned or has expired.
    pub(crate) async fn passed(self) {
        for recall in self.0 {
            // Expiry ends the wait just as well.
            let _ =
                tokio::time::timeout_at(recall.expires.into(), recall.returned.cancelled()).await;
        }
    }
}

/// The read leases of one volume.
pub(crate) struct ReadLeases {
    granted: LruCache<u64, Vec<Reader>>,
    /// By session. Leases of other streams are void, and are dropped when they are met.
    readers: HashMap<u64, StreamId>,
    /// By inode. An expired recall stays, because its reader may have the file open.
    recalled: HashMap<u64, Vec<Recall>>,
    /// By inode, until when it gets no lease.
    contended: HashMap<u64, Instant>,
    /// What a response about an inode waits for.
    inodes: HashMap<u64, Barrier>,
    /// What the reply to a command waits for, by its position.
    commands: HashMap<u64, Barrier>,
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
            contended: HashMap::new(),
            inodes: HashMap::new(),
            commands: HashMap::new(),
        }
    }

    /// Whether `ino` may be leased now. A return could not be told from that of an earlier lease.
    pub(crate) fn is_free(&self, reader: Reader, ino: u64, now: Instant) -> bool {
        let mut recalled = self.recalled.get(&ino).into_iter().flatten();
        self.contended.get(&ino).is_none_or(|until| *until <= now)
            && !recalled.any(|it| it.reader == reader)
    }

    /// The inode whose leases must be recalled before `ino` is leased, to stay within the bound.
    pub(crate) fn displaced_by(&self, ino: u64) -> Option<u64> {
        let is_full = self.granted.len() == self.granted.cap().get();
        let (oldest, _) = self.granted.peek_lru()?;
        (is_full && !self.granted.contains(&ino)).then_some(*oldest)
    }

    /// Leases `ino`. Call [`Self::displaced_by`] first.
    pub(crate) fn grant(&mut self, reader: Reader, ino: u64) {
        self.readers.insert(reader.session, reader.stream);
        let readers = self.granted.get_or_insert_mut(ino, Vec::new);
        if !readers.contains(&reader) {
            readers.retain(|it| self.readers.get(&it.session) == Some(&it.stream));
            readers.push(reader);
        }
    }

    /// Recalls the leases of `ino` because of session `by`. `send` tells a reader and returns when
    /// its lease expires. Returns whether there were any.
    pub(crate) fn recall(
        &mut self,
        ino: u64,
        by: u64,
        mut send: impl FnMut(Reader, u64) -> Instant,
    ) -> bool {
        let mut readers = self.granted.pop(&ino).unwrap_or_default();
        readers.retain(|it| self.readers.get(&it.session) == Some(&it.stream));
        for &reader in &readers {
            self.recalled.entry(ino).or_default().push(Recall {
                reader,
                expires: send(reader, ino),
                returned: CancellationToken::new(),
                is_own: reader.session == by,
            });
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
            barrier.add(self.recalled.get(&ino).into_iter().flatten(), now);
            barrier.add(self.inodes.get(&ino).into_iter().flat_map(|it| &it.0), now);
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

    /// What a response to `session` waits for if it depends on `inos`.
    pub(crate) fn before_showing(
        &self,
        session: u64,
        inos: impl IntoIterator<Item = u64>,
        now: Instant,
    ) -> Barrier {
        let mut barrier = Barrier::default();
        let blocked = inos.into_iter().filter_map(|ino| self.inodes.get(&ino));
        barrier.add(blocked.flat_map(|it| &it.0), now);
        barrier.seen_by(session)
    }

    /// What the reply to the command at `seq` waits for.
    pub(crate) fn before_reply(&self, session: u64, seq: u64) -> Barrier {
        let barrier = self.commands.get(&seq).cloned().unwrap_or_default();
        barrier.seen_by(session)
    }

    /// What must end before every reader knows of every change so far.
    pub(crate) fn before_all(&self, now: Instant) -> Barrier {
        let recalled = self.recalled.values().flatten();
        Barrier(recalled.filter(|it| it.is_pending(now)).cloned().collect())
    }

    /// Whether a reader may have `ino` open without having said so, after [`Self::recall`].
    pub(crate) fn is_recalled(&self, ino: u64) -> bool {
        self.recalled.contains_key(&ino)
    }

    pub(crate) fn give_back(&mut self, session: u64, ino: u64) {
        if let Some(recalls) = self.recalled.get_mut(&ino) {
            end_recalls(recalls, session);
            if recalls.is_empty() {
                self.recalled.remove(&ino);
            }
        }
    }

    /// The session has ended, or has resumed without leases. Returns the inodes that it had yet to
    /// return.
    pub(crate) fn forget(&mut self, session: u64) -> Vec<u64> {
        let mut freed = Vec::new();
        if self.readers.remove(&session).is_some() {
            self.recalled.retain(|ino, recalls| {
                freed.extend(end_recalls(recalls, session).then_some(*ino));
                !recalls.is_empty()
            });
        }
        freed
    }

    /// Drops what has run out.
    pub(crate) fn prune(&mut self, now: Instant) {
        let is_pending = |_: &u64, barrier: &mut Barrier| {
            barrier.0.retain(|it| it.is_pending(now));
            !barrier.is_empty()
        };
        self.inodes.retain(is_pending);
        self.commands.retain(is_pending);
        self.contended.retain(|_, until| now < *until);
    }
}

/// Returns whether the session had one.
fn end_recalls(recalls: &mut Vec<Recall>, session: u64) -> bool {
    let own = recalls.extract_if(.., |it| it.reader.session == session);
    own.map(|it| it.returned.cancel()).count() > 0
}

#[cfg(test)]
mod tests;
