//! Decides in which directories path walks pause for a move, and which of them go on. Pure.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use lru::LruCache;

/// The least time that a thread gets to send its next request.
pub(super) const STEP: Duration = Duration::from_millis(10);

/// A directory that was part of a rename within this time is expected to be part of another.
const RIVAL_FOR: Duration = Duration::from_secs(2);

/// Each remembered directory costs every move a notification.
const RENAMED_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("the number is not 0");
const LOOKED_MAX: NonZeroUsize = NonZeroUsize::new(8).expect("the number is not 0");

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The lookup waits for its reply, and holds the lock of the new parent.
    Waiting,
    /// Operations that waited for that lock finish, while a retry is paused like any walk.
    Replied,
    /// The move may have failed, so the path to the new parent is open.
    Retrying,
}

struct Move {
    directory: u64,
    from: u64,
    to: u64,
    /// `to` and its ancestors.
    path: Vec<u64>,
    phase: Phase,
    since: Instant,
    /// An operation has held one of the two locks during this phase.
    is_contested: bool,
}

impl Move {
    fn needs(&self, directory: u64) -> bool {
        match self.phase {
            Phase::Waiting => self.to == directory,
            Phase::Replied => false,
            Phase::Retrying => self.path.contains(&directory),
        }
    }
}

/// See the module. A `count` is 1 when a request begins, and -1 when it ends.
pub(super) struct Traffic {
    moves: HashMap<u64, Move>,
    /// The directories of recent renames between directories, and when those began or ended.
    renamed: LruCache<u64, Instant>,
    renames: i32,
    /// The same for namespace operations of any kind.
    changed: LruCache<u64, Instant>,
    /// A rename looks up its names under its locks, before the mount learns that it is one.
    looked: LruCache<u64, ()>,
    /// The running requests of each directory.
    running: HashMap<u64, i32>,
    /// Paused requests that may hold a lock, oldest first.
    suspects: Vec<u64>,
    /// The last event in a directory in which walks pause.
    progress: Instant,
    last_id: u64,
}

impl Traffic {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            moves: HashMap::new(),
            renamed: LruCache::new(RENAMED_MAX),
            renames: 0,
            changed: LruCache::new(RENAMED_MAX),
            looked: LruCache::new(LOOKED_MAX),
            running: HashMap::new(),
            suspects: Vec::new(),
            progress: now,
            last_id: 0,
        }
    }

    pub(super) fn request(&mut self, directory: u64, count: i32, now: Instant) {
        let running = self.running.entry(directory).or_default();
        *running += count;
        if *running == 0 {
            self.running.remove(&directory);
        }
        if self.pauses(directory) {
            self.progress = now;
        }
    }

    pub(super) fn lookup(&mut self, directory: u64, count: i32, now: Instant) {
        self.looked.put(directory, ());
        self.request(directory, count, now);
    }

    pub(super) fn change(&mut self, directories: &[u64], count: i32, now: Instant) {
        let is_across = matches!(directories, [from, to] if from != to);
        if is_across {
            self.renames += count;
            self.progress = now;
        }
        for &directory in directories {
            self.looked.pop(&directory);
            self.changed.put(directory, now);
            if is_across {
                self.renamed.put(directory, now);
            }
            self.request(directory, count, now);
        }
        for it in self.moves.values_mut() {
            it.is_contested |= is_across || directories.contains(&it.from);
        }
    }

    /// Begins a move, which replaces an earlier attempt. Returns its ID.
    pub(super) fn begin(
        &mut self,
        directory: u64,
        (from, to): (u64, u64),
        path: Vec<u64>,
        now: Instant,
    ) -> u64 {
        if self.moves.is_empty() && self.renames == 0 {
            while self
                .renamed
                .peek_lru()
                .is_some_and(|(_, at)| now >= *at + RIVAL_FOR)
            {
                self.renamed.pop_lru();
            }
        }
        self.moves
            .retain(|_, it| it.directory != directory || it.phase == Phase::Waiting);
        self.last_id += 1;
        let new = Move {
            directory,
            from,
            to,
            path,
            phase: Phase::Waiting,
            since: now,
            is_contested: false,
        };
        self.moves.insert(self.last_id, new);
        self.last_id
    }

    pub(super) fn enter(&mut self, id: u64, phase: Phase) {
        if let Some(it) = self.moves.get_mut(&id) {
            (it.phase, it.is_contested) = (phase, false);
        }
    }

    pub(super) fn is_contested(&self, id: u64) -> bool {
        self.moves.get(&id).is_some_and(|it| it.is_contested)
    }

    pub(super) fn end(&mut self, id: u64) {
        self.moves.remove(&id);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.moves.is_empty()
    }

    pub(super) fn watches(&self, ino: u64) -> bool {
        let concerns = |it: &Move| it.from == ino || it.to == ino || self.renamed.contains(&ino);
        self.moves.values().any(concerns)
    }

    pub(super) fn watched(&self) -> Vec<u64> {
        let parents = self.moves.values().flat_map(|it| [it.from, it.to]);
        parents
            .chain(self.renamed.iter().map(|(it, _)| *it))
            .collect()
    }

    fn is_needed(&self, ino: u64) -> bool {
        self.moves.values().any(|it| it.needs(ino))
    }

    pub(super) fn pauses(&self, ino: u64) -> bool {
        self.watches(ino) && !self.is_needed(ino)
    }

    /// The directories whose locks show whether an operation is in the way.
    pub(super) fn to_probe(&self) -> Vec<u64> {
        let mut directories = self.watched();
        directories.extend(self.looked.iter().map(|(it, ())| *it));
        directories.retain(|it| !self.is_needed(*it));
        directories
    }

    /// Records a paused request that may hold a lock. Returns its ID.
    pub(super) fn suspect(&mut self, now: Instant) -> u64 {
        if self.suspects.is_empty() {
            self.progress = now;
        }
        self.last_id += 1;
        self.suspects.push(self.last_id);
        self.last_id
    }

    pub(super) fn dismiss(&mut self, suspect: u64) {
        self.suspects.retain(|it| *it != suspect);
    }

    /// Whether a suspect goes on because its directory stays locked while nothing runs. The newest
    /// one does, so that a single thread is followed until it has finished or waits for the lock.
    pub(super) fn lets_go(&mut self, suspect: u64, now: Instant) -> bool {
        let goes = self.suspects.last() == Some(&suspect) && self.is_stalled(now);
        if goes {
            self.progress = now;
        }
        goes
    }

    fn is_stalled(&self, now: Instant) -> bool {
        // A move that takes long is on a busy machine, where threads need more time.
        let since = self.moves.values().map(|it| it.since).min();
        let patience = STEP + now.saturating_duration_since(since.unwrap_or(now)) / 16;
        now >= self.progress + patience && !self.running.keys().any(|it| self.pauses(*it))
    }

    /// Whether everything had stopped by `then`, and nothing has happened since. That does not
    /// matter on a mount where no program has been taking the locks.
    pub(super) fn was_still_at(&self, then: Instant) -> bool {
        let is_changing = |it: &Move| {
            let changed = self.changed.peek(&it.from);
            changed.is_some_and(|at| it.since < *at + RIVAL_FOR)
        };
        let has_rivals = !self.renamed.is_empty() || self.moves.values().any(is_changing);
        !has_rivals || self.suspects.is_empty() && self.is_stalled(then)
    }

    /// Whether a holder of one of these locks may be waiting for the mount.
    pub(super) fn is_active(&self, directories: &[u64]) -> bool {
        !self.suspects.is_empty() || directories.iter().any(|it| self.running.contains_key(it))
    }
}
