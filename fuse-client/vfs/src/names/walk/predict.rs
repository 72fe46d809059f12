//! Predicts which directories a program lists next: depth first, in the order of the listings. Pure.
//!
//! A directory that the program enters as predicted earns four listings, and each further one in a
//! row earns four times as many, up to a bound. They go to the nearest directories, including those
//! below a listing that the program has not seen yet. A look into one subdirectory thus causes few
//! listings, and a walk seldom waits. A program that skips much of the tree earns only two listings
//! for each directory that it enters.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::cache::waste::Waste;

/// How many directories ahead of the program are listed, and the most listings that it can save up.
const AHEAD_MAX: usize = 64;

/// The growth and the bound of the listings that one correct prediction earns.
const GROWTH: usize = 4;
const EARNED_MAX: usize = 32;

/// What it earns once twice [`AHEAD_MAX`] listings are unused, and how many of those it makes up
/// for. Each one is a read lease that a writer has to recall.
const EARNED_MIN: usize = 2;

/// Directories that have not been entered yet. A walk reaches the others late anyway.
const EXPECTED_MAX: usize = 4096;

/// This bounds the memory of a rank. The prediction begins again below such a depth.
const DEPTH_MAX: usize = 64;

/// Beyond so many, only the directories above the program are kept, whose listings it may resume.
const ENTERED_MAX: usize = 2 * DEPTH_MAX;

/// After such a pause a walk is over, and its directories may have been delegated to a writer.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// After this many correct predictions, listing ahead also recalls the delegations of the entries,
/// as the program's own listing is about to. Shorter walks leave writers alone.
const FOLLOWED_TO_RECALL: u32 = 3;

/// Only so many of the listings that begin together recall, since the walk may stop any time.
const RECALLED_MAX: usize = 2;

/// A directory's place in the walk: the cookies on its path, after a number for the walk itself.
type Rank = Vec<u64>;

#[derive(Clone, Copy)]
pub(super) struct Subdirectory {
    pub(super) ino: u64,
    pub(super) cookie: u64,
}

/// Which listing has shown a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    ByProgram,
    /// The program may skip its parent, so listing it recalls nothing.
    Ahead,
}

/// A directory to list now.
pub(super) struct Request {
    pub(super) ino: u64,
    /// Whether to recall the delegations of its entries.
    pub(super) recalls: bool,
    /// The caller cancels it when the request has ended.
    pub(super) done: CancellationToken,
}

struct Expected {
    rank: Rank,
    found: Found,
    /// `None` until it is requested.
    listed: Option<CancellationToken>,
}

/// See the module.
pub(in crate::names) struct Walk {
    expected: HashMap<u64, Expected>,
    /// The keys of `expected`.
    order: BTreeMap<Rank, u64>,
    entered: HashMap<u64, Rank>,
    /// The directory that was entered last. The program has skipped what comes before it.
    position: Rank,
    /// Counts down, so that a new walk comes before the rest of the earlier ones.
    number: u64,
    last: Option<Instant>,
    /// Directories that were entered as predicted, in a row.
    followed: u32,
    /// Listings that were earned and not requested yet.
    credit: usize,
    /// Requests that entered directories have not made up for.
    unused: Waste,
}

impl Default for Walk {
    fn default() -> Self {
        Self {
            expected: HashMap::new(),
            order: BTreeMap::new(),
            entered: HashMap::new(),
            position: Rank::new(),
            number: u64::MAX,
            last: None,
            followed: 0,
            credit: 0,
            unused: Waste::new(2 * AHEAD_MAX, EARNED_MIN),
        }
    }
}

impl Walk {
    /// A program begins to list `ino`. Returns the end of the request that lists it ahead, if there
    /// is one, and the directories to list now.
    pub(super) fn enter(
        &mut self,
        ino: u64,
        now: Instant,
    ) -> (Option<CancellationToken>, Vec<Request>) {
        if self.last.is_some_and(|last| now > last + PAUSE_MAX) {
            *self = Self::default();
        }
        self.last = Some(now);
        let listed = if let Some(expected) = self.remove(ino) {
            self.followed = self.followed.saturating_add(1);
            self.unused.hit();
            let earned = if self.unused.allows(self.credit) {
                GROWTH.saturating_pow(self.followed).min(EARNED_MAX)
            } else {
                EARNED_MIN
            };
            self.credit = (self.credit + earned).min(AHEAD_MAX);
            self.position = expected.rank;
            expected.listed
        } else {
            (self.followed, self.credit) = (0, 0);
            self.number -= 1;
            self.position = vec![self.number];
            None
        };
        if self.entered.len() >= ENTERED_MAX {
            let position = &self.position;
            self.entered.retain(|_, rank| position.starts_with(rank));
        }
        self.entered.insert(ino, self.position.clone());
        (listed, self.spend())
    }

    /// A page of `parent` has these subdirectories. Returns the directories to list now.
    pub(super) fn found(
        &mut self,
        parent: u64,
        directories: Vec<Subdirectory>,
        found: Found,
    ) -> Vec<Request> {
        let expected = self.expected.get(&parent).map(|it| &it.rank);
        let above = match (expected.or_else(|| self.entered.get(&parent)), found) {
            (Some(rank), _) => rank.clone(),
            // The program comes back to a listing that it has begun long ago.
            (None, Found::ByProgram) => self.position.clone(),
            (None, Found::Ahead) => return Vec::new(),
        };
        if above.len() >= DEPTH_MAX {
            return Vec::new();
        }
        for Subdirectory { ino, cookie } in directories {
            let is_known = self.expected.contains_key(&ino) || self.entered.contains_key(&ino);
            if found == Found::ByProgram || !is_known {
                self.insert(ino, [&above[..], &[cookie]].concat(), found);
            }
        }
        self.spend()
    }

    fn insert(&mut self, ino: u64, rank: Rank, found: Found) {
        let listed = self.remove(ino).and_then(|it| it.listed);
        if let Some(replaced) = self.order.insert(rank.clone(), ino) {
            self.expected.remove(&replaced);
        }
        let expected = Expected {
            rank,
            found,
            listed,
        };
        self.expected.insert(ino, expected);
        if self.order.len() > EXPECTED_MAX {
            // What the program has skipped goes first.
            let first = self.order.first_entry();
            let skipped = first.filter(|it| *it.key() < self.position);
            let skipped = skipped.map(|it| it.remove());
            if let Some(ino) = skipped.or_else(|| Some(self.order.pop_last()?.1)) {
                self.expected.remove(&ino);
            }
        }
    }

    fn remove(&mut self, ino: u64) -> Option<Expected> {
        let expected = self.expected.remove(&ino)?;
        self.order.remove(&expected.rank);
        Some(expected)
    }

    /// Requests the nearest directories, as far as the credit goes.
    fn spend(&mut self) -> Vec<Request> {
        let mut requests = Vec::new();
        let is_long = self.followed >= FOLLOWED_TO_RECALL;
        for (_, &ino) in self.order.range(self.position.clone()..).take(AHEAD_MAX) {
            if self.credit == 0 {
                break;
            }
            if let Some(expected) = self.expected.get_mut(&ino)
                && expected.listed.is_none()
            {
                self.credit -= 1;
                self.unused.add(1);
                let recalls =
                    is_long && expected.found == Found::ByProgram && requests.len() < RECALLED_MAX;
                let done = expected.listed.insert(CancellationToken::new()).clone();
                requests.push(Request { ino, recalls, done });
            }
        }
        requests
    }
}

#[cfg(test)]
mod tests;
