//! Decides when to ask for time slices of a directory in which other mounts create files too, and
//! keeps what is known of its names. See `docs/design/time-slices.md`.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hasher};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Position, SessionId};
use heliofs_proto::v1::{self, FileKind, command::Op};
use lru::LruCache;

use super::State;
use super::holding::{BURST_GAP, ENTRIES_MAX};
use crate::meta_cache::Generation;

#[cfg(test)]
mod tests;

/// Each takes up to 2.3 MB for its names.
const DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(4).expect("the number is not 0");

/// How many synchronous creates' worth of time a mount risks on slices that may not pay. It also
/// limits the credit, so that earlier gains do not hide a change of the workload.
const CREDIT_MAX: u32 = 128;

/// A program that renames or removes each file would return each slice at once.
const RUN_MIN: u32 = 8;

/// A mount that hears of no other one's slice for this long tries the whole delegation again.
const CONTENDED_FOR: Duration = Duration::from_secs(2);

/// The pause after slices have not paid. It doubles each time, up to the second value.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(64);

/// After this many deferred creates, the next pause is the shortest again.
const PAID_AFTER: u32 = 4 * CREDIT_MAX;

/// The hashes of all names that listings of a directory have shown. Once a listing has reached its
/// end under a delegation, a name that is not in here does not exist.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownNames {
    hashes: HashSet<u64>,
    /// The entries up to this cookie are complete, unless one has been renamed after `seq`.
    cookie: u64,
    seq: u64,
}

impl KnownNames {
    pub(super) fn may_have(&self, name: &[u8]) -> bool {
        self.hashes.contains(&hash(name))
    }
}

fn hash(name: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(name);
    hasher.finish()
}

#[derive(Debug, Default)]
struct Contended {
    /// Until when the mount asks for slices. A denial ends that.
    asks_until: Option<Instant>,
    last_create: Option<Instant>,
    /// Whether a create has begun since the last wait for a slice.
    has_created: bool,
    /// The creates since the last operation that a slice could not have deferred.
    run: u32,
    names: Arc<KnownNames>,
    /// Another leader may have another history, in which the cookies mean other names.
    generation: Option<Generation>,
}

impl Contended {
    fn is_creating(&self, now: Instant) -> bool {
        self.last_create.is_some_and(|last| now <= last + BURST_GAP)
    }
}

/// The directories whose whole delegation was denied. They share one account, so that a program
/// which spreads its files over many of them does not lose time in each.
#[derive(Debug)]
pub(crate) struct Slices {
    directories: LruCache<u64, Contended>,
    /// The typical latency of a create that waits for its commit.
    create_latency: Option<Duration>,
    /// The creates that were deferred, less those that the waits for slices have cost.
    credit: u32,
    /// The creates that were deferred since the last pause.
    deferred: u32,
    /// The end and the length of the last pause.
    pause: Option<(Instant, Duration)>,
}

impl Default for Slices {
    fn default() -> Self {
        Self {
            directories: LruCache::new(DIRECTORIES_MAX),
            create_latency: None,
            credit: CREDIT_MAX,
            deferred: 0,
            pause: None,
        }
    }
}

impl Slices {
    /// The leader has denied the whole delegation of a directory in which this mount is busy.
    pub(crate) fn contended(&mut self, ino: u64, now: Instant) {
        self.directories.get_or_insert_mut(ino, Contended::default);
        self.offered(ino, now);
    }

    /// Another mount has been granted a slice.
    pub(crate) fn offered(&mut self, ino: u64, now: Instant) {
        if let Some(directory) = self.directories.peek_mut(&ino) {
            directory.asks_until = Some(now + CONTENDED_FOR);
        }
    }

    fn pause(&mut self, now: Instant) {
        let has_paid = std::mem::take(&mut self.deferred) >= PAID_AFTER;
        let length = match self.pause {
            Some((end, length)) if now < end => length,
            Some((end, length)) if now < end + PAUSE_MAX && !has_paid => PAUSE_MAX.min(length * 2),
            _ => PAUSE_MIN,
        };
        (self.pause, self.credit) = (Some((now + length, length)), CREDIT_MAX);
    }

    /// A create begins that a slice could defer.
    pub(crate) fn create_begins(&mut self, ino: u64, now: Instant) {
        if let Some(directory) = self.directories.get_mut(&ino) {
            (directory.last_create, directory.has_created) = (Some(now), true);
            directory.run = directory.run.saturating_add(1);
        }
    }

    /// A command begins that names these directories.
    pub(crate) fn proposing(&mut self, op: &Op, directories: &[u64]) {
        if matches!(op, Op::Create(it) if it.kind() == FileKind::File && !it.exclusive) {
            return;
        }
        for ino in directories {
            if let Some(directory) = self.directories.peek_mut(ino) {
                directory.run = 0;
            }
        }
    }

    /// A create has waited this long for its commit.
    pub(crate) fn create_took(&mut self, latency: Duration) {
        // One that has waited for a recall or an election must not make slices look cheap.
        let blend = |typical: Duration| (typical * 7 + latency.min(typical * 2)) / 8;
        self.create_latency = Some(self.create_latency.map_or(latency, blend));
    }

    /// Whether operations on the directory wait for a slice instead of asking the leader.
    pub(crate) fn is_wanted(&self, ino: u64, now: Instant) -> bool {
        let asks = |it: &Contended| it.run >= RUN_MIN && it.asks_until.is_some_and(|end| now < end);
        let directory = self.directories.peek(&ino);
        directory.is_some_and(|it| asks(it) && it.is_creating(now))
            && self.pause.is_none_or(|(end, _)| end <= now)
    }

    pub(super) fn create_deferred(&mut self) {
        self.credit = CREDIT_MAX.min(self.credit + 1);
        self.deferred = self.deferred.saturating_add(1);
    }

    /// Up to which cookie the names are known, and as of which seq.
    pub(crate) fn listed(&mut self, ino: u64, generation: Generation) -> (u64, u64) {
        let Some(directory) = self.directories.peek_mut(&ino) else {
            return (0, 0);
        };
        if directory.generation.replace(generation) != Some(generation) {
            directory.names = Arc::default();
        }
        (directory.names.cookie, directory.names.seq)
    }

    /// Adds the next page of the listing that came with a grant at `granted`. Returns `false` if
    /// the names cannot be kept.
    pub(crate) fn add_page(
        &mut self,
        ino: u64,
        (page, granted): (&v1::DirPage, Position),
        now: Instant,
    ) -> bool {
        let Some(directory) = self.directories.peek_mut(&ino) else {
            return false;
        };
        let names = Arc::make_mut(&mut directory.names);
        names.seq = granted.seq;
        for entry in &page.entries {
            names.hashes.insert(hash(&entry.name));
            names.cookie = entry.cookie;
        }
        let is_kept = names.hashes.len() <= ENTRIES_MAX;
        if !is_kept {
            // Many of them may have been removed since, which the next listing will show.
            directory.names = Arc::default();
            self.pause(now);
        }
        is_kept
    }

    /// A wait for a slice has ended after `waited`.
    pub(crate) fn asked(&mut self, ino: u64, is_granted: bool, waited: Duration, now: Instant) {
        if let Some(directory) = self.directories.peek_mut(&ino) {
            if std::mem::take(&mut directory.has_created) {
                // The programs would have gone on creating files meanwhile.
                directory.last_create = Some(now);
            }
            directory.asks_until = directory.asks_until.filter(|_| is_granted);
        }
        let latency = self.create_latency.unwrap_or(waited).as_nanos().max(1);
        // The return of a slice waits for one more commit.
        let cost = waited.as_nanos().div_ceil(latency) + u128::from(is_granted);
        let cost = u32::try_from(cost).unwrap_or(u32::MAX);
        // One slow hand-over, or a new listing, says little about the next.
        let cost_max = if is_granted {
            CREDIT_MAX * 3 / 4
        } else {
            CREDIT_MAX
        };
        self.credit = self.credit.saturating_sub(cost.min(cost_max));
        if self.credit == 0 {
            self.pause(now);
        }
    }
}

impl State {
    /// Whether the mount has the directory only for a time slice.
    pub(crate) fn is_sliced(&self, ino: u64) -> bool {
        let directory = self.directories.get(&ino);
        directory.is_some_and(|it| it.earlier_names.is_some())
    }

    /// Whether a name may exist that was not created in the current slice.
    pub(super) fn may_predate_slice(&self, parent: u64, name: &[u8]) -> bool {
        let directory = self.directories.get(&parent);
        let names = directory.and_then(|it| it.earlier_names.as_ref());
        names.is_some_and(|it| it.may_have(name))
    }

    /// The session has been granted a slice, and has listed the directory to its end at `at`.
    /// Returns `false` if the slice cannot be used and is to be returned.
    pub(crate) fn slice_begins(
        &mut self,
        session: SessionId,
        (attr, terms): (v1::Attr, Option<v1::Terms>),
        at: Position,
    ) -> bool {
        let ino = attr.ino;
        let names = self.slices.directories.peek(&ino).map(|it| &it.names);
        let Some(names) = names.cloned() else {
            return false;
        };
        if !self.may_accept(ino) || !self.granted_on(session, attr, terms, at) {
            return false;
        }
        self.pins.mark_partial(ino);
        if let Some(directory) = self.directories.get_mut(&ino) {
            (directory.was_shared, directory.earlier_names) = (true, Some(names));
        }
        true
    }

    /// Returns the slices in which nothing is created any more, since they cache no other names.
    pub(crate) fn give_back_idle_slices(&mut self, now: Instant) -> bool {
        let is_busy = |ino: &u64| {
            let directory = self.slices.directories.peek(ino);
            directory.is_some_and(|it| it.is_creating(now))
        };
        let sliced = self.directories.keys().filter(|ino| self.is_sliced(**ino));
        let idle: Vec<u64> = sliced.copied().filter(|ino| !is_busy(ino)).collect();
        let is_any = !idle.is_empty();
        self.give_back(idle);
        is_any
    }
}
