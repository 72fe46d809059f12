//! The lock table: fcntl byte-range locks and flock of one volume, as POSIX and Linux define them. Pure: no clock, no I/O.
//!
//! A lock belongs to an owner of a session. fcntl locks of one owner split and merge; flock covers a whole file and lives in
//! a name space of its own. Requests that wait are granted first come, first served as soon as nothing conflicts; a fcntl
//! wait that would close a circle of owners is refused. Source: fcntl(2), flock(2), fs/locks.c.

use std::collections::{HashMap, HashSet, VecDeque};

use heliofs_proto::planted::Bug;
use heliofs_proto::v1::{self, LockKind};

#[cfg(test)]
pub(crate) mod tests;

/// Most inodes that one session may have locks on, and most ranges on one inode: bounds the memory and the time that a
/// hostile client can take. Linux has no such bound, so it is far above what programs use.
pub const LOCKS_MAX: usize = 65536;

/// Whose lock it is: a session, and the kernel's lock owner within it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
pub struct Owner {
    /// The session's id.
    pub session: u64,
    /// The kernel's lock owner.
    pub owner: u64,
}

/// A request that waits: which session asked, under which request id.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Ticket {
    /// The session's id.
    pub session: u64,
    /// The request's id on the session's stream.
    pub request: u64,
}

/// What became of a lock request.
#[derive(Clone, PartialEq, Debug)]
pub enum Verdict {
    /// Held (or given up, for an unlock).
    Granted,
    /// Waits in the queue under its ticket.
    Waits,
    /// Not granted, since this lock is in the way.
    Conflict(v1::Lock),
    /// Waiting would close a circle of owners that wait for each other.
    Deadlock,
    /// `start` is behind `end`, or the kind is unknown.
    Invalid,
    /// [`LOCKS_MAX`] is reached.
    TooMany,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Range {
    holder: Owner,
    /// Write, else read.
    write: bool,
    start: u64,
    /// Inclusive.
    end: u64,
    pid: u32,
}

impl Range {
    fn overlaps(&self, start: u64, end: u64) -> bool {
        self.start <= end && start <= self.end
    }

    fn conflicts(&self, with: &Self) -> bool {
        self.holder != with.holder
            && (self.write || with.write)
            && self.overlaps(with.start, with.end)
    }

    fn to_wire(self, ino: u64, flock: bool) -> v1::Lock {
        v1::Lock {
            ino,
            owner: self.holder.owner,
            kind: if self.write {
                LockKind::Write
            } else {
                LockKind::Read
            } as i32,
            start: self.start,
            end: self.end,
            flock,
            wait: false,
            pid: self.pid,
        }
    }
}

struct Waiter {
    ticket: Ticket,
    flock: bool,
    range: Range,
}

#[derive(Default)]
struct InodeLocks {
    /// Ascending by start.
    ranges: Vec<Range>,
    flocks: Vec<Range>,
    waiters: VecDeque<Waiter>,
}

impl InodeLocks {
    fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.flocks.is_empty() && self.waiters.is_empty()
    }

    fn space(&self, flock: bool) -> &[Range] {
        if flock { &self.flocks } else { &self.ranges }
    }

    /// What a session holds, of both name spaces.
    fn held_by(&self, session: u64) -> impl Iterator<Item = &Range> {
        let held = self.ranges.iter().chain(&self.flocks);
        held.filter(move |held| held.holder.session == session)
    }

    fn waits_of(&self, session: u64) -> impl Iterator<Item = &Waiter> {
        let waiters = self.waiters.iter();
        waiters.filter(move |waiter| waiter.ticket.session == session)
    }

    fn first_conflict(&self, flock: bool, range: &Range) -> Option<&Range> {
        let conflict = self.space(flock).iter().find(|held| held.conflicts(range));
        conflict.filter(|_| !Bug::DoubleLocks.is_planted())
    }

    /// Who holds what `range` conflicts with.
    fn blockers(&self, range: &Range) -> impl Iterator<Item = Owner> {
        let in_the_way = self.ranges.iter().filter(|held| held.conflicts(range));
        in_the_way.map(|held| held.holder)
    }

    /// Takes `[start, end]` out of what the holder has: whole ranges go, ranges that reach beyond are cut or split.
    fn cut(&mut self, holder: Owner, start: u64, end: u64) {
        let mut cut = Vec::new();
        self.ranges.retain(|held| {
            let hit = held.holder == holder && held.overlaps(start, end);
            if hit {
                if held.start < start {
                    cut.push(Range {
                        end: start - 1,
                        ..*held
                    });
                }
                if held.end > end {
                    cut.push(Range {
                        start: end + 1,
                        ..*held
                    });
                }
            }
            !hit
        });
        for piece in cut {
            self.insert(piece);
        }
    }

    fn insert(&mut self, range: Range) {
        let at = self.ranges.partition_point(|it| it.start <= range.start);
        self.ranges.insert(at, range);
    }

    /// Replaces whatever the holder had in the range, then joins it with neighbours of its kind.
    fn place(&mut self, flock: bool, mut range: Range) {
        if flock {
            self.flocks.retain(|held| held.holder != range.holder);
            self.flocks.push(range);
            return;
        }
        self.cut(range.holder, range.start, range.end);
        self.ranges.retain(|held| {
            let joins = held.holder == range.holder
                && held.write == range.write
                && (held.end.checked_add(1) == Some(range.start)
                    || range.end.checked_add(1) == Some(held.start));
            if joins {
                range.start = range.start.min(held.start);
                range.end = range.end.max(held.end);
            }
            !joins
        });
        self.insert(range);
    }

    fn release(&mut self, flock: bool, holder: Owner, start: u64, end: u64) {
        if flock {
            self.flocks.retain(|held| held.holder != holder);
        } else {
            self.cut(holder, start, end);
        }
    }

    /// Drops what a session holds or waits for; whoever waits for that is to be woken.
    fn forget(&mut self, session: u64) {
        self.ranges.retain(|held| held.holder.session != session);
        self.flocks.retain(|held| held.holder.session != session);
        self.waiters.retain(|it| it.ticket.session != session);
    }

    /// Grants whatever no longer conflicts, in the order of arrival.
    fn wake(&mut self, granted: &mut Vec<Ticket>) {
        let mut at = 0;
        while let Some(waiter) = self.waiters.get(at) {
            if self.first_conflict(waiter.flock, &waiter.range).is_some() {
                at += 1;
            } else if let Some(waiter) = self.waiters.remove(at) {
                self.place(waiter.flock, waiter.range);
                granted.push(waiter.ticket);
                // A grant may replace a stronger lock of the same owner (a downgrade by another thread of it), which can
                // free those before it in the queue.
                at = 0;
            }
        }
    }
}

/// All locks of one volume.
#[derive(Default)]
pub struct LockTable {
    inodes: HashMap<u64, InodeLocks>,
    /// Where a session holds or waits for something.
    by_session: HashMap<u64, HashSet<u64>>,
}

impl LockTable {
    /// Places, waits for or gives up a lock. Returns the verdict and the tickets of others that are granted by it.
    ///
    /// A flock request that is not granted at once gives up what the owner had, also one that does not wait (flock(2):
    /// converting a lock is not atomic). An fcntl request that is not granted leaves the owner's locks as they are.
    pub fn request(&mut self, ticket: Ticket, lock: &v1::Lock) -> (Verdict, Vec<Ticket>) {
        let mut granted = Vec::new();
        let Some((kind, range)) = parse(ticket.session, lock) else {
            return (Verdict::Invalid, granted);
        };
        if kind == LockKind::Unlock {
            if let Some(inode) = self.inodes.get_mut(&lock.ino) {
                inode.release(lock.flock, range.holder, range.start, range.end);
                inode.wake(&mut granted);
                self.tidy(lock.ino, ticket.session);
            }
            return (Verdict::Granted, granted);
        }
        if self.is_full(ticket.session, lock.ino) {
            return (Verdict::TooMany, granted);
        }
        let in_the_way = self.in_the_way(lock, &range);
        let circle = in_the_way.is_some()
            && lock.wait
            && !lock.flock
            && self.closes_a_circle(lock.ino, &range);
        let inode = self.inodes.entry(lock.ino).or_default();
        let verdict = match in_the_way {
            None => {
                inode.place(lock.flock, range);
                Verdict::Granted
            }
            Some(_) if circle => Verdict::Deadlock,
            Some(held) => {
                if lock.flock {
                    inode.flocks.retain(|held| held.holder != range.holder);
                }
                if lock.wait {
                    inode.waiters.push_back(Waiter {
                        ticket,
                        flock: lock.flock,
                        range,
                    });
                    Verdict::Waits
                } else {
                    Verdict::Conflict(held)
                }
            }
        };
        // What was placed may be weaker than what it replaced, and a flock that was refused gave up what its owner had.
        inode.wake(&mut granted);
        let inos = self.by_session.entry(ticket.session).or_default();
        inos.insert(lock.ino);
        self.tidy(lock.ino, ticket.session);
        (verdict, granted)
    }

    /// The first lock that would be in the way; `None` when the lock could be placed.
    pub fn test(&self, session: u64, lock: &v1::Lock) -> Option<v1::Lock> {
        let (_, range) = parse(session, lock)?;
        self.in_the_way(lock, &range)
    }

    fn in_the_way(&self, lock: &v1::Lock, range: &Range) -> Option<v1::Lock> {
        let inode = self.inodes.get(&lock.ino)?;
        let held = inode.first_conflict(lock.flock, range)?;
        Some(held.to_wire(lock.ino, lock.flock))
    }

    /// Whether another session holds what conflicts with a lock that this one names as its own.
    pub fn is_lost(&self, session: u64, lock: &v1::Lock) -> bool {
        let Some((_, range)) = parse(session, lock) else {
            return false;
        };
        let inode = self.inodes.get(&lock.ino);
        let mut held = inode.iter().flat_map(|inode| inode.space(lock.flock));
        held.any(|held| held.holder.session != session && held.conflicts(&range))
    }

    /// What a session holds is `locks` from here on, and it waits for nothing: it says so when it comes back. Nobody is granted
    /// anything before all of them are in their places. Returns the tickets of others that are granted then, and the locks that are
    /// lost, since others got them while the session was away, with why.
    pub fn resume(
        &mut self,
        session: u64,
        locks: &[v1::Lock],
    ) -> (Vec<Ticket>, Vec<(v1::Lock, Verdict)>) {
        let mut touched = self.by_session.remove(&session).unwrap_or_default();
        for ino in &touched {
            if let Some(inode) = self.inodes.get_mut(ino) {
                inode.forget(session);
            }
        }
        let mut lost = Vec::new();
        for lock in locks {
            if let Err(verdict) = self.put_back(session, lock) {
                lost.push((*lock, verdict));
            }
            touched.insert(lock.ino);
        }
        let mut granted = Vec::new();
        for ino in touched {
            if let Some(inode) = self.inodes.get_mut(&ino) {
                inode.wake(&mut granted);
                if inode.is_empty() {
                    self.inodes.remove(&ino);
                }
            }
        }
        (granted, lost)
    }

    fn put_back(&mut self, session: u64, lock: &v1::Lock) -> Result<(), Verdict> {
        let (kind, range) = parse(session, lock).ok_or(Verdict::Invalid)?;
        if kind == LockKind::Unlock {
            return Err(Verdict::Invalid);
        }
        if self.is_full(session, lock.ino) {
            return Err(Verdict::TooMany);
        }
        let inode = self.inodes.entry(lock.ino).or_default();
        if let Some(held) = inode.first_conflict(lock.flock, &range) {
            return Err(Verdict::Conflict(held.to_wire(lock.ino, lock.flock)));
        }
        inode.place(lock.flock, range);
        self.by_session.entry(session).or_default().insert(lock.ino);
        Ok(())
    }

    /// Gives up a waiting request. `true` when it was waiting.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        let waits = |inode: &InodeLocks| inode.waiters.iter().any(|it| it.ticket == ticket);
        let found = self.inodes_of(ticket.session).find(|(_, it)| waits(it));
        let Some((ino, _)) = found else { return false };
        self.drop_waiters(ino, ticket.session, |waiter| waiter == ticket);
        true
    }

    /// Drops all locks of an owner on an inode (close).
    pub fn release_owner(&mut self, ino: u64, holder: Owner, flock: bool) -> Vec<Ticket> {
        let mut granted = Vec::new();
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.release(flock, holder, 0, u64::MAX);
            inode.wake(&mut granted);
            self.tidy(ino, holder.session);
        }
        granted
    }

    /// Drops all that a session holds or waits for.
    pub fn end_session(&mut self, session: u64) -> Vec<Ticket> {
        self.resume(session, &[]).0
    }

    /// Drops all that a session waits for: its stream is gone, and with it those who could be told.
    pub fn forget_waits(&mut self, session: u64) {
        let inos: Vec<u64> = self.inodes_of(session).map(|(ino, _)| ino).collect();
        for ino in inos {
            self.drop_waiters(ino, session, |waiter| waiter.session == session);
        }
    }

    /// Nobody waits behind a waiter, only behind holders, so nobody is woken.
    fn drop_waiters(&mut self, ino: u64, session: u64, goes: impl Fn(Ticket) -> bool) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.waiters.retain(|waiter| !goes(waiter.ticket));
        }
        self.tidy(ino, session);
    }

    /// Inodes on which somebody has or waits for a lock, and the session.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        let sessions = self.by_session.iter();
        sessions.flat_map(|(session, inos)| inos.iter().map(|ino| (*ino, *session)))
    }

    /// What a session has locked of an inode, and what it waits for.
    pub fn of(&self, session: u64, ino: u64) -> Vec<v1::Lock> {
        let Some(inode) = self.inodes.get(&ino) else {
            return Vec::new();
        };
        let held = [(&inode.ranges, false), (&inode.flocks, true)];
        let held = held.into_iter().flat_map(|(ranges, flock)| {
            let own = ranges.iter().filter(|it| it.holder.session == session);
            own.map(move |range| range.to_wire(ino, flock))
        });
        let waiting = inode.waits_of(session).map(|waiter| v1::Lock {
            wait: true,
            ..waiter.range.to_wire(ino, waiter.flock)
        });
        held.chain(waiting).collect()
    }

    /// Number of locks that a session holds.
    pub fn held(&self, session: u64) -> usize {
        let inodes = self.inodes_of(session);
        inodes.flat_map(|(_, inode)| inode.held_by(session)).count()
    }

    /// Where a session holds or waits for something.
    fn inodes_of(&self, session: u64) -> impl Iterator<Item = (u64, &InodeLocks)> {
        let inos = self.by_session.get(&session).into_iter().flatten();
        inos.filter_map(|ino| Some((*ino, self.inodes.get(ino)?)))
    }

    fn is_full(&self, session: u64, ino: u64) -> bool {
        let ranges = self.inodes.get(&ino).map_or(0, |inode| {
            inode.ranges.len() + inode.flocks.len() + inode.waiters.len()
        });
        let inos = self.by_session.get(&session).map_or(0, HashSet::len);
        ranges >= LOCKS_MAX || inos >= LOCKS_MAX
    }

    /// Forgets an inode without locks, and that the session has anything there when it has not.
    fn tidy(&mut self, ino: u64, session: u64) {
        let Some(inode) = self.inodes.get(&ino) else {
            return;
        };
        let has =
            inode.held_by(session).next().is_some() || inode.waits_of(session).next().is_some();
        if !has && let Some(inos) = self.by_session.get_mut(&session) {
            inos.remove(&ino);
            if inos.is_empty() {
                self.by_session.remove(&session);
            }
        }
        if inode.is_empty() {
            self.inodes.remove(&ino);
        }
    }

    /// Would an owner that waits for `range` wait, through others, for itself?
    fn closes_a_circle(&self, ino: u64, range: &Range) -> bool {
        let me = range.holder;
        let mut seen = HashSet::new();
        let inode = self.inodes.get(&ino);
        let mut open: Vec<Owner> = inode.iter().flat_map(|it| it.blockers(range)).collect();
        while let Some(owner) = open.pop() {
            if owner == me {
                return true;
            }
            if !seen.insert(owner) {
                continue;
            }
            for (_, inode) in self.inodes_of(owner.session) {
                for waiter in &inode.waiters {
                    // A process is one owner, so two in one process are open file descriptions.
                    // Any thread may unlock those, and Linux reports no deadlock for them.
                    let is_description = owner.session == me.session
                        && range.pid != 0
                        && waiter.range.pid == range.pid;
                    if !waiter.flock && waiter.range.holder == owner && !is_description {
                        open.extend(inode.blockers(&waiter.range));
                    }
                }
            }
        }
        false
    }
}

fn parse(session: u64, lock: &v1::Lock) -> Option<(LockKind, Range)> {
    let kind = LockKind::try_from(lock.kind).ok()?;
    let (start, end) = if lock.flock {
        (0, u64::MAX)
    } else {
        (lock.start, lock.end)
    };
    let owner = lock.owner;
    let range = Range {
        holder: Owner { session, owner },
        write: kind == LockKind::Write,
        start,
        end,
        pid: lock.pid,
    };
    (start <= end).then_some((kind, range))
}
