//! The order in which the directories of a tree are copied.
//!
//! The walk goes depth first, one page of entries at a time, and forgets a directory when it is
//! finished. Its memory therefore depends on the depth of the tree and not on its size.

use std::collections::HashMap;

use heliofs_proto::v1::Attr;

/// A directory and its unfinished copy.
#[derive(Clone, Copy, Default)]
pub(super) struct Pair {
    pub(super) source: Attr,
    pub(super) target: u64,
    /// The same directory in the previous snapshot, or 0.
    pub(super) base: u64,
    /// The copy already has its final attributes.
    pub(super) is_dressed: bool,
}

pub(super) enum Job {
    /// Copy the page of entries after a cookie.
    Fill { pair: Pair, after: u64 },
    /// Everything below a subdirectory has been copied. `parent` is the copy that it is in.
    Finish { pair: Pair, parent: u64 },
}

/// What a job has done in the directory that it filled, or in the parent of the one it finished.
#[derive(Default)]
pub(super) struct Outcome {
    /// The copy of that directory.
    pub(super) target: u64,
    /// Its new subdirectories, which are empty.
    pub(super) directories: Vec<Pair>,
    /// The cookie before its next page.
    pub(super) next: Option<u64>,
    /// An entry was created by a command that changes the directory's mtime.
    pub(super) changes_mtime: bool,
}

impl Outcome {
    pub(super) fn of(target: u64) -> Self {
        Self {
            target,
            ..Self::default()
        }
    }
}

struct Unfinished {
    pair: Pair,
    parent: Option<u64>,
    /// Outcomes that are still to come: one for its listing, and one for each subdirectory.
    awaited: usize,
}

#[derive(Default)]
pub(super) struct Walk {
    unfinished: HashMap<u64, Unfinished>,
    jobs: Vec<Job>,
}

impl Walk {
    /// The caller finishes `top`, when no job is left.
    pub(super) fn new(top: Pair) -> Self {
        let mut walk = Self::default();
        walk.enter(top, None);
        walk
    }

    fn enter(&mut self, pair: Pair, parent: Option<u64>) {
        let unfinished = Unfinished {
            pair,
            parent,
            awaited: 1,
        };
        self.unfinished.insert(pair.target, unfinished);
        self.jobs.push(Job::Fill { pair, after: 0 });
    }

    pub(super) fn next_job(&mut self) -> Option<Job> {
        self.jobs.pop()
    }

    pub(super) fn record(&mut self, outcome: Outcome) {
        let directory = self
            .unfinished
            .get_mut(&outcome.target)
            .expect("it awaits this outcome");
        directory.awaited += outcome.directories.len();
        directory.pair.is_dressed &= !outcome.changes_mtime;
        let pair = directory.pair;
        if let Some(after) = outcome.next {
            self.jobs.push(Job::Fill { pair, after });
        } else if directory.awaited > 1 {
            directory.awaited -= 1;
        } else if let Some(parent) = directory.parent {
            self.unfinished.remove(&outcome.target);
            self.jobs.push(Job::Finish { pair, parent });
        }
        for pair in outcome.directories {
            self.enter(pair, Some(outcome.target));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{HashSet, VecDeque};

    use super::*;

    #[test]
    fn a_large_tree_is_finished_from_the_bottom_with_few_directories_in_memory() {
        let pair = |target| Pair {
            target,
            ..Pair::default()
        };
        let (mut walk, mut running) = (Walk::new(pair(1)), VecDeque::new());
        let mut finished = HashSet::new();
        loop {
            let free = 4 - running.len();
            running.extend(std::iter::from_fn(|| walk.next_job()).take(free));
            let mut outcome = Outcome::default();
            match running.pop_front() {
                None => break,
                // Directory n has the subdirectories 10n to 10n + 9, on two pages.
                Some(Job::Fill { pair: it, after }) => {
                    assert!(!finished.contains(&it.target));
                    outcome.target = it.target;
                    if it.target < 10_000 {
                        let first = 10 * it.target + after;
                        outcome.directories = (first..first + 5).map(pair).collect();
                        outcome.next = (after == 0).then_some(5);
                    }
                }
                Some(Job::Finish { pair: it, parent }) => {
                    assert!(finished.insert(it.target) && !finished.contains(&parent));
                    outcome.target = parent;
                }
            }
            walk.record(outcome);
            assert!(walk.unfinished.len() < 500);
        }
        assert_eq!(finished.len(), 11_110);
    }
}
