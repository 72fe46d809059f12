//! Lets the kernel move a directory that another host has moved.
//!
//! A directory has one entry in the kernel. If it is still in use under its old parent, a lookup of
//! the new name must move that entry. The kernel only *tries* the two locks that it needs for this:
//! the old parent's, and the one that all renames between directories share. If either is taken,
//! the lookup fails with ESTALE. Operations hold these locks for a whole round trip, so one busy
//! program makes nearly every attempt fail.
//!
//! The reply to such a lookup therefore waits until the threads that have been taking these locks
//! are paused in a request that holds neither, or have gone quiet. Every wait is bounded, because a
//! thread may be waiting in the kernel for a lock that the lookup holds.
//!
//! A thread that takes one of these locks for the first time is not known as a rival yet, so it can
//! make the first attempt fail. The kernel tries once more, and [`walks`] keeps that thread out of
//! the way then. A series of new threads, such as `mv` in a loop, can still make both attempts fail.

mod walks;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::timeout_at;

use self::walks::Walks;
use crate::metrics::Op;

/// A thread that has taken a lock within this time is expected to take it again.
const RIVAL_FOR: Duration = Duration::from_secs(2);

/// A thread that sends no request for this long after a reply has left its system call.
const QUIET: Duration = Duration::from_millis(200);

/// The longest time that a lookup waits, and that a thread is paused.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// A thread that has recently made a namespace operation.
struct Changer {
    directory: u64,
    /// When its last operation began or ended, and its last rename between directories.
    changed: Instant,
    renamed: Option<Instant>,
    seen: Instant,
    /// When it last sent a request that certainly holds no lock.
    unlocked: Option<Instant>,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Changing,
    /// It has sent no request since its operation.
    Changed,
    Running,
    Paused,
}

impl Changer {
    fn is_rival(&self, from: u64, now: Instant) -> bool {
        let is_recent = |at| match self.phase {
            Phase::Changing | Phase::Paused => self.changed < at + RIVAL_FOR,
            Phase::Changed | Phase::Running => now < at + RIVAL_FOR,
        };
        self.renamed.is_some_and(is_recent) || self.directory == from && is_recent(self.changed)
    }
}

#[derive(Default)]
struct State {
    changers: HashMap<u32, Changer>,
    /// For each thread that is moving a directory: the old parent, and when it counts as done.
    movers: HashMap<u32, (u64, Instant)>,
    walks: Walks,
}

impl State {
    /// Until when `thread` is in the way of a move.
    fn pause_until(&mut self, thread: u32, now: Instant) -> Option<Instant> {
        self.movers.retain(|_, (_, until)| now < *until);
        let changer = self.changers.get(&thread)?;
        let hindered = self
            .movers
            .values()
            .filter(|(from, _)| changer.is_rival(*from, now));
        hindered.map(|(_, until)| *until).max()
    }

    /// Whether this module itself keeps `thread` waiting.
    fn is_held(&self, thread: u32) -> bool {
        let changer = self.changers.get(&thread);
        self.movers.contains_key(&thread) || changer.is_some_and(|it| it.phase == Phase::Paused)
    }

    /// Until when a move out of `from` has to wait if nothing else happens.
    fn busy_until(&self, from: u64, now: Instant) -> Option<Instant> {
        let (mut until, mut all_paused) = (now, true);
        for (thread, changer) in &self.changers {
            if changer.is_rival(from, now) && !self.movers.contains_key(thread) {
                all_paused &= changer.phase == Phase::Paused;
                // A silent thread may have been waiting for the lock behind any of the others.
                until = until.max(match changer.phase {
                    Phase::Changing => now + QUIET,
                    _ => changer.seen + QUIET,
                });
            }
        }
        (!all_paused && until > now).then_some(until)
    }
}

/// See the module.
#[derive(Default)]
pub(crate) struct Moves {
    state: Mutex<State>,
    changed: Notify,
}

impl Moves {
    /// `thread` holds the kernel's locks of `directories` while the result lives.
    pub(super) fn changing<'a>(&'a self, thread: u32, directories: &'a [u64]) -> impl Drop + 'a {
        self.record(thread, directories, Phase::Changing);
        scopeguard::guard((), move |()| {
            self.record(thread, directories, Phase::Changed)
        })
    }

    /// `thread` waits for the reply to `op` while the result lives.
    pub(crate) fn asking(&self, thread: u32, op: Op) -> Option<impl Drop + '_> {
        let may_be_locked = matches!(op, Op::Lookup | Op::GetAttr | Op::GetXattr);
        let set = move |is_waiting| {
            let walks = &mut self.state.lock().walks;
            walks.set_waiting(thread, is_waiting, Instant::now());
        };
        (thread != 0 && may_be_locked).then(|| {
            set(true);
            scopeguard::guard((), move |()| set(false))
        })
    }

    fn record(&self, thread: u32, directories: &[u64], phase: Phase) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.walks.end(thread);
        let changers = &mut state.changers;
        if changers.len() == changers.capacity() {
            changers.retain(|_, it| it.phase == Phase::Changing || now < it.changed + WAIT_MAX);
        }
        let renamed = match directories {
            [from, to] if from != to => Some(now),
            _ => changers.get(&thread).and_then(|it| it.renamed),
        };
        let directory = directories.first().copied().unwrap_or_default();
        let unlocked = changers.get(&thread).and_then(|it| it.unlocked);
        changers.insert(
            thread,
            Changer {
                directory,
                changed: now,
                renamed,
                seen: now,
                unlocked,
                phase,
            },
        );
    }

    /// Called before each request. Pauses the thread while it would get in the way of a move.
    pub(crate) async fn admit(&self, thread: u32, op: Op) {
        if thread == 0 || !self.must_pause(thread, op) {
            return;
        }
        self.changed.notify_waiters();
        // Under the same lock, or the next move could count on a thread that is about to run.
        let mut state = self.wait(|state, now| state.pause_until(thread, now)).await;
        if let Some(changer) = state.changers.get_mut(&thread) {
            let now = Instant::now();
            // The pause does not count as time in which the thread left the locks alone.
            let paused = now.saturating_duration_since(changer.seen);
            changer.changed += paused;
            changer.renamed = changer.renamed.map(|at| at + paused);
            changer.unlocked = changer.unlocked.map(|at| at + paused);
            (changer.phase, changer.seen) = (Phase::Running, now);
        }
    }

    fn must_pause(&self, thread: u32, op: Op) -> bool {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if !state.movers.is_empty() {
            state.movers.remove(&thread);
            self.changed.notify_waiters();
        }
        let is_unlocked = matches!(op, Op::Open | Op::OpenDir | Op::Flush | Op::Fsync);
        match is_unlocked || matches!(op, Op::Read | Op::Write | Op::StatFs) {
            true => state.walks.end(thread),
            false => state.walks.step(thread, now),
        }
        let is_in_the_way = state.pause_until(thread, now).is_some();
        let Some(changer) = state.changers.get_mut(&thread) else {
            return false;
        };
        let holds_no_lock = match op {
            _ if is_unlocked => {
                changer.unlocked = Some(now);
                true
            }
            // The path walk after an operation refreshes the directory that it has changed. So may
            // a permission check under the directory's lock, which makes this the last resort.
            Op::GetAttr => {
                changer.phase == Phase::Changed
                    && changer.unlocked.is_none_or(|at| now >= at + RIVAL_FOR)
            }
            _ => false,
        };
        let pauses = is_in_the_way && holds_no_lock;
        changer.phase = if pauses {
            Phase::Paused
        } else {
            Phase::Running
        };
        changer.seen = now;
        pauses
    }

    /// Waits until `thread` can move `directory` out of `from`. Its next request ends the move.
    pub(super) async fn make_way(&self, thread: u32, directory: u64, from: u64) {
        let lasts = |time| {
            self.state
                .lock()
                .movers
                .insert(thread, (from, Instant::now() + time));
            self.changed.notify_waiters();
        };
        lasts(WAIT_MAX);
        let now = Instant::now();
        let suspects = self.state.lock().walks.suspects(thread, directory, now);
        let busy_until = |state: &mut State, now| {
            let running = suspects.iter().filter(|it| !state.is_held(it.thread));
            let walking = running.filter_map(|it| state.walks.busy_until(it, now));
            walking.chain(state.busy_until(from, now)).max()
        };
        drop(self.wait(busy_until).await);
        lasts(QUIET);
    }

    async fn wait(
        &self,
        until: impl Fn(&mut State, Instant) -> Option<Instant>,
    ) -> MutexGuard<'_, State> {
        let give_up = Instant::now() + WAIT_MAX;
        loop {
            let (changed, now) = (self.changed.notified(), Instant::now());
            let until = {
                let mut state = self.state.lock();
                match until(&mut state, now).filter(|_| now < give_up) {
                    Some(until) => until,
                    None => return state,
                }
            };
            // Either outcome is a reason to look again.
            timeout_at(until.min(give_up).into(), changed).await.ok();
        }
    }
}
