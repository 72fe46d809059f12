//! Picks the directories to request ahead of a program that changes a tree, such as `rm -r`. Pure.
//!
//! The tree reaches from the changed directories up through those that a program has just listed.
//! A wrong guess costs a request and other mounts' caches, and the delegation ends with the walk.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::time::{Duration, Instant};

use lru::LruCache;

use super::super::DIRECTORIES_MAX;

/// A walk lists its way down before its first change.
const DESCENT: Duration = Duration::from_secs(2);

/// A walk that reaches none of the requested directories for this long is over.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Requests that each changed directory earns.
const REQUESTS_PER_DIRECTORY: usize = 8;

/// More would outrun the batches that carry the changes.
const IN_FLIGHT_MAX: usize = 16;

/// Well below the number at which the mount returns its oldest delegations.
const UNUSED_MAX: usize = DIRECTORIES_MAX / 4;

/// Bounds the memory of a burst that never ends.
const REMEMBERED_MAX: usize = 1 << 14;

/// No path has more components.
const DEPTH_MAX: usize = 2048;

#[derive(Debug)]
pub(crate) struct Tree {
    /// When programs have listed these directories.
    listed: LruCache<u64, Instant>,
    changed: HashSet<u64>,
    /// The directories that the program is known to walk.
    walked: HashSet<u64>,
    candidates: VecDeque<u64>,
    requested: HashSet<u64>,
    /// Requested ahead, and not changed since.
    unused: BTreeSet<u64>,
    /// Since when none of them has been changed, as far as [`Tree::has_stalled`] has seen.
    unused_since: Option<Instant>,
    in_flight: usize,
}

impl Default for Tree {
    fn default() -> Self {
        Self {
            listed: LruCache::unbounded(),
            changed: HashSet::new(),
            walked: HashSet::new(),
            candidates: VecDeque::new(),
            requested: HashSet::new(),
            unused: BTreeSet::new(),
            unused_since: None,
            in_flight: 0,
        }
    }
}

impl Tree {
    pub(crate) fn listed(&mut self, ino: u64, now: Instant) {
        self.listed.put(ino, now);
        if self.listed.len() > DIRECTORIES_MAX {
            self.listed.pop_lru();
        }
    }

    pub(super) fn was_listed(&self, ino: u64) -> bool {
        self.listed.contains(&ino)
    }

    /// Whether a program has listed the directory for the burst that `began` then.
    pub(super) fn was_just_listed(&self, ino: u64, began: Instant) -> bool {
        let listed = self.listed.peek(&ino);
        listed.is_some_and(|at| *at + DESCENT >= began)
    }

    /// Forgets the prediction, but not what has to be returned.
    pub(super) fn restart(&mut self) {
        self.changed.clear();
        self.walked.clear();
        self.candidates.clear();
        self.requested.clear();
    }

    /// The burst that `began` then changes a directory. Returns the directories that this shows to
    /// be part of a walk, from the bottom up.
    pub(super) fn changed(
        &mut self,
        ino: u64,
        began: Instant,
        parent_of: impl Fn(u64) -> Option<u64>,
    ) -> Vec<u64> {
        if self.unused.remove(&ino) {
            self.unused_since = None;
        }
        if self.changed.len() >= REMEMBERED_MAX {
            self.restart();
        }
        // Work in one directory says nothing about others.
        if !self.changed.insert(ino) || self.changed.len() == 1 {
            return Vec::new();
        }
        let is_listed = |it: &u64| self.was_just_listed(*it, began);
        let above = std::iter::successors(parent_of(ino), |it| parent_of(*it));
        let mut path = vec![ino];
        path.extend(above.take(DEPTH_MAX).take_while(is_listed));
        // `chmod -R` changes a directory before it lists it.
        if path.len() == 1 && !is_listed(&ino) {
            return Vec::new();
        }
        path.retain(|it| self.walked.insert(*it));
        path
    }

    /// Adds candidates. Those that are `near` the program come before all others.
    pub(super) fn offer(&mut self, directories: Vec<u64>, near: bool) {
        let count = directories.len();
        self.candidates.extend(directories);
        if near {
            self.candidates.rotate_right(count);
        }
        self.candidates.truncate(REMEMBERED_MAX);
    }

    /// The next directory to request, if another request may begin.
    pub(super) fn candidate(&mut self) -> Option<u64> {
        if self.in_flight >= IN_FLIGHT_MAX
            || self.unused.len() >= UNUSED_MAX
            || self.requested.len() >= REQUESTS_PER_DIRECTORY * self.changed.len()
        {
            return None;
        }
        std::iter::from_fn(|| self.candidates.pop_front()).find(|it| !self.requested.contains(it))
    }

    pub(super) fn request_begins(&mut self, ino: u64) {
        if self.unused.is_empty() {
            self.unused_since = None;
        }
        self.in_flight += 1;
        self.requested.insert(ino);
        if !self.changed.contains(&ino) {
            self.unused.insert(ino);
        }
    }

    pub(super) fn request_ends(&mut self) {
        self.in_flight -= 1;
    }

    /// Whether the walk is over, although other work may keep the burst going for ever.
    pub(super) fn has_stalled(&mut self, now: Instant) -> bool {
        now >= *self.unused_since.get_or_insert(now) + STALLED_AFTER
    }

    /// Takes the wrong guesses, once no grant can arrive for them any more.
    pub(super) fn take_unused(&mut self) -> BTreeSet<u64> {
        match self.in_flight {
            0 => std::mem::take(&mut self.unused),
            _ => BTreeSet::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Directory 234 is in 23, which is in 2.
    fn parent_of(ino: u64) -> Option<u64> {
        (ino > 9).then_some(ino / 10)
    }

    #[test]
    fn a_walk_needs_two_directories_and_ends_below_what_was_not_just_listed() {
        let (mut tree, earlier) = (Tree::default(), Instant::now());
        let now = earlier + 2 * DESCENT;
        tree.listed(2, earlier);
        tree.listed(23, now);
        assert!(tree.changed(231, now, parent_of).is_empty());
        assert_eq!(tree.changed(232, now, parent_of), [232, 23]);
        assert_eq!(tree.changed(233, now, parent_of), [233]);
        assert!(tree.changed(241, now, parent_of).is_empty());
    }

    #[test]
    fn changes_elsewhere_do_not_keep_a_walk_alive() {
        let (mut tree, now) = (Tree::default(), Instant::now());
        tree.request_begins(21);
        tree.request_begins(22);
        assert!(!tree.has_stalled(now));
        tree.changed(21, now, parent_of);
        assert!(!tree.has_stalled(now + STALLED_AFTER));
        tree.changed(3, now, parent_of);
        assert!(tree.has_stalled(now + 2 * STALLED_AFTER));
    }

    #[test]
    fn changed_directories_earn_requests_and_wrong_guesses_are_returned() {
        let (mut tree, now) = (Tree::default(), Instant::now());
        tree.changed(2, now, parent_of);
        tree.offer((100..200).collect(), false);
        tree.offer(vec![150, 101], true);
        let mut requested = Vec::new();
        while let Some(ino) = tree.candidate() {
            tree.request_begins(ino);
            assert!(tree.take_unused().is_empty());
            tree.request_ends();
            requested.push(ino);
        }
        assert_eq!(requested, [150, 101, 100, 102, 103, 104, 105, 106]);
        tree.changed(150, now, parent_of);
        assert_eq!(tree.candidate(), Some(107));
        assert_eq!(tree.take_unused(), BTreeSet::from_iter(100..107));
    }
}
