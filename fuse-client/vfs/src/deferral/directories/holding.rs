//! Decides when it pays to request the delegation of an existing directory, and takes in its listing.

mod burst;
mod left_out;
mod listing;
mod tree;

use std::collections::{HashMap, HashSet};
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Ino, Position, SessionId};
use heliofs_proto::v1;
use lru::LruCache;

use self::burst::Burst;
pub(super) use self::listing::Listing;
use self::tree::Tree;
use super::{Directory, Entries, Entry, NAMES_MAX, Node, State};

/// A directory is not asked for more often: somebody else may be at work there, or what is done there can't be answered ahead.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// Names of so many bytes are listed in about the time that one change waits for the cluster. A directory is asked for when as much
/// time was spent waiting there as its listing takes: at worst that doubles it.
const BYTES_PER_CHANGE: u64 = 1024;

/// A directory with more bytes of names is not requested on a guess.
const AHEAD_BYTES_MAX: u64 = 4 * BYTES_PER_CHANGE;

/// A mount that has changed no name for this long has finished its work for now.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// A program that changes the entries of a listing is likely to go on, so each counts this often.
const LISTED_WEIGHT: u32 = 5;

/// Larger directories are not asked for.
pub(crate) const ENTRIES_MAX: usize = NAMES_MAX / 2;

/// Directories whose changes are counted.
const COUNTED_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("the number is not 0");

#[derive(Debug, Default)]
struct Counted {
    /// That have waited for the cluster since it was asked for.
    changes: u64,
    asked: Option<Instant>,
}

/// Decides which directories are worth a request.
#[derive(Debug)]
pub(crate) struct DelegationPolicy {
    burst: Option<Burst>,
    pub(crate) tree: Tree,
    /// A directory was granted in this burst: it goes through a tree, and the next one is asked for at its first change.
    walks: bool,
    counted: LruCache<u64, Counted>,
    /// Commands that are under way in the usual way, by the directories that they name.
    proposed: HashMap<u64, usize>,
    /// Directories that are being asked for, and whether no such command has begun meanwhile.
    asked: HashMap<u64, bool>,
}

impl Default for DelegationPolicy {
    fn default() -> Self {
        Self {
            burst: None,
            tree: Tree::default(),
            walks: false,
            counted: LruCache::new(COUNTED_MAX),
            proposed: HashMap::new(),
            asked: HashMap::new(),
        }
    }
}

impl DelegationPolicy {
    /// A change begins. Returns how many came before it in quick succession, weighted by their waits.
    pub(crate) fn change_begins(&mut self, now: Instant) -> u32 {
        if !self.is_in_burst(now) {
            (self.burst, self.walks) = (None, false);
            self.tree.restart();
        }
        let burst = self.burst.get_or_insert_with(|| Burst::new(now));
        let before = burst.changes;
        (burst.last, burst.changes) = (now, before.saturating_add(1));
        before
    }

    /// The change that has begun is of an existing entry, in a directory that is not delegated.
    pub(crate) fn changes_entry_of(&mut self, ino: u64) {
        if let Some(burst) = &mut self.burst
            && self.tree.was_just_listed(ino, burst.began)
        {
            burst.changes = burst.changes.saturating_add(LISTED_WEIGHT - 1);
        }
    }

    /// Ends the burst. No request that is under way will lead to deferred operations.
    pub(crate) fn cancel(&mut self) {
        self.burst = None;
        self.asked.values_mut().for_each(|quiet| *quiet = false);
    }

    fn is_in_burst(&self, now: Instant) -> bool {
        self.burst.as_ref().is_some_and(|it| it.lasts(now))
    }

    /// A program has waited for a delegation until `now`, which is no pause.
    pub(crate) fn waited(&mut self, now: Instant) {
        if let Some(burst) = &mut self.burst {
            burst.last = now;
        }
    }

    /// See `ReadDir.busy_ms`.
    pub(crate) fn busy_for(&self, now: Instant) -> Option<Duration> {
        self.burst.as_ref()?.busy_for(now)
    }

    /// Whether a request for the directory is under way.
    pub(crate) fn is_asked(&self, ino: u64) -> bool {
        self.asked.contains_key(&ino)
    }

    /// A change of a burst is about to wait in a directory whose names have `size` bytes. `true`: ask for it first, and then call
    /// [`DelegationPolicy::asked_for`].
    pub(crate) fn asks_for(&mut self, ino: u64, size: u64, now: Instant) -> bool {
        let counted = self.counted.get_or_insert_mut(ino, Counted::default);
        counted.changes += u64::from(self.burst.as_ref().map_or(1, Burst::weight));
        let pays = counted.changes > u64::from(!self.walks) + size / BYTES_PER_CHANGE;
        pays && self.ask(ino, now)
    }

    /// Begins a request, unless it is too early or something else is under way in the directory.
    fn ask(&mut self, ino: u64, now: Instant) -> bool {
        let counted = self.counted.get_or_insert_mut(ino, Counted::default);
        let is_due = counted.asked.is_none_or(|asked| now >= asked + ASK_EVERY);
        if !is_due || self.proposed.contains_key(&ino) || self.asked.contains_key(&ino) {
            return false;
        }
        (counted.changes, counted.asked) = (0, Some(now));
        self.asked.insert(ino, true);
        true
    }

    /// The answers have come, or won't.
    pub(crate) fn asked_for(&mut self, ino: u64) {
        self.asked.remove(&ino);
    }

    /// A command that names these directories goes the usual way, so that a listing may lack what it does; or they are on their way back.
    pub(crate) fn proposing(&mut self, directories: &[u64]) {
        if let Some(burst) = &mut self.burst {
            burst.wait_begins(Instant::now());
        }
        for ino in directories {
            *self.proposed.entry(*ino).or_default() += 1;
            self.asked.entry(*ino).and_modify(|quiet| *quiet = false);
        }
    }

    /// … and has ended.
    pub(crate) fn proposed(&mut self, directories: &[u64]) {
        if let Some(burst) = &mut self.burst {
            burst.wait_ends(Instant::now());
        }
        for ino in directories {
            match self.proposed.get_mut(ino) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.proposed.remove(ino)),
            }
        }
    }
}

impl State {
    /// The burst changes what exists in a directory. If that is part of a walk, the directories
    /// around it become candidates for [`State::requests_ahead`].
    pub(crate) fn walks_through(&mut self, ino: u64, cached: impl Fn(u64) -> Option<v1::Attr>) {
        let Some(burst) = &self.policy.burst else {
            return;
        };
        let nodes = &self.nodes;
        let parent_of = |ino: u64| {
            let attr = nodes
                .get(&ino)
                .and_then(|it| it.attr)
                .or_else(|| cached(ino))?;
            Some(attr.parent).filter(|it| *it != Ino::ROOT.0)
        };
        let path = self.policy.tree.changed(ino, burst.began, parent_of);
        let below = path.iter().flat_map(|it| self.subdirectories(*it));
        let near = path.iter().copied().chain(below).collect();
        self.policy.tree.offer(near, true);
    }

    fn subdirectories(&self, ino: u64) -> Vec<u64> {
        let directory = self.directories.get(&ino);
        directory.map_or_else(Vec::new, |it| it.listing.subdirectories.clone())
    }

    /// Begins the requests that are due ahead of a walk. Each ends with [`DelegationPolicy::asked_for`] and
    /// [`State::requested_ahead`]. What is delegated to another mount is not `cached`.
    pub(crate) fn requests_ahead(
        &mut self,
        now: Instant,
        cached: impl Fn(u64) -> Option<v1::Attr>,
    ) -> Vec<u64> {
        let mut requests = Vec::new();
        while self.policy.is_in_burst(now)
            && let Some(ino) = self.policy.tree.candidate()
        {
            let is_small = cached(ino).is_some_and(|it| it.nlink > 0 && it.size <= AHEAD_BYTES_MAX);
            if is_small && !self.is_known(ino) && self.policy.ask(ino, now) {
                self.policy.tree.request_begins(ino);
                requests.push(ino);
            }
        }
        requests
    }

    pub(crate) fn requested_ahead(&mut self, ino: u64) {
        let below = self.subdirectories(ino);
        self.policy.tree.request_ends();
        self.policy.tree.offer(below, false);
    }

    /// After a walk, returns what was requested ahead in vain. Wake the task that does that.
    pub(crate) fn give_back_unused(&mut self, now: Instant) {
        if !self.policy.is_in_burst(now) || self.policy.tree.has_stalled(now) {
            let mut unused = self.policy.tree.take_unused();
            unused.retain(|it| self.is_leased(*it));
            self.give_back(unused);
        }
    }

    /// Returns the directories below those that were recalled, if this mount is idle. Whoever
    /// looks at a finished tree is likely to walk it, and would wait for one recall after another.
    pub(crate) fn give_back_idle_below(&mut self, recalled: &HashSet<u64>, now: Instant) {
        let is_busy = |burst: &Burst| now < burst.last + IDLE_AFTER;
        if recalled.is_empty()
            || self.policy.burst.as_ref().is_some_and(is_busy)
            || !self.is_settled()
        {
            return;
        }
        let is_below = |ino: &u64| {
            let above = std::iter::successors(self.parent_of(*ino), |it| self.parent_of(*it));
            let mut above = above.take(self.directories.len());
            !recalled.contains(ino) && above.any(|it| recalled.contains(&it))
        };
        let below: Vec<u64> = self.directories.keys().copied().filter(is_below).collect();
        self.give_back(below);
    }

    /// The session was granted the lease of a directory with these `pages`, each as of its position. `false`: they can't be relied on,
    /// and the lease is to be returned.
    pub(crate) fn held(&mut self, session: SessionId, pages: Vec<(v1::DirPage, Position)>) -> bool {
        let Some((attr, at)) = pages.last().and_then(|(page, at)| Some((page.dir?, *at))) else {
            return false;
        };
        let ino = attr.ino;
        let is_quiet = self.policy.asked.get(&ino) == Some(&true) && !self.is_pending(ino);
        // While leases are being given back, they may be those of an earlier session.
        if !is_quiet || self.is_frozen() || self.is_leased(ino) {
            return false;
        }
        let terms = pages.last().and_then(|(page, _)| page.terms);
        if !self.granted_on(session, attr, terms, at) {
            return false;
        }
        self.policy.walks = true;
        let directory = Directory {
            used: self.uses,
            was_shared: true,
            terms: terms.unwrap_or_default(),
            listing: Listing::of(&pages),
        };
        let mut entries = Entries::new();
        for (page, at) in pages {
            for listed in page.entries {
                if listed.held {
                    let node = self.nodes.entry(listed.ino).or_insert(Node {
                        attr: None,
                        parent: ino,
                        known_seq: at.seq,
                    });
                    node.parent = ino;
                }
                let entry = Entry {
                    ino: listed.ino,
                    kind: listed.kind(),
                };
                entries.insert(listed.name, entry);
            }
        }
        self.pins.pin(ino, entries, at);
        self.directories.insert(ino, directory);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::burst::BURST_GAP;
    use super::*;

    #[test]
    fn a_pause_ends_a_burst() {
        let (mut policy, now) = (DelegationPolicy::default(), Instant::now());
        let begun = [0, 1, 2, 4].map(|gaps| policy.change_begins(now + BURST_GAP * gaps));
        assert_eq!(begun, [0, 1, 2, 0]);
    }

    #[test]
    fn fewer_changes_wait_in_a_directory_that_was_just_listed() {
        let waiting = |listed_before| {
            let (mut policy, listed) = (DelegationPolicy::default(), Instant::now());
            let now = listed + Duration::from_secs(listed_before);
            policy.tree.listed(7, listed);
            (1..100).find(|_| {
                policy.change_begins(now);
                policy.changes_entry_of(7);
                policy.busy_for(now).is_some()
            })
        };
        assert_eq!([0, 60].map(waiting), [7, 32].map(Some));
    }

    #[test]
    fn a_directory_is_asked_for_the_later_the_larger_it_is_and_not_again_at_once() {
        let (mut policy, now) = (DelegationPolicy::default(), Instant::now());
        let waited = |policy: &mut DelegationPolicy, ino, size, now| {
            (0..100).position(|_| policy.asks_for(ino, size, now))
        };
        assert_eq!(waited(&mut policy, 7, 0, now), Some(1));
        assert_eq!(waited(&mut policy, 8, 60 * BYTES_PER_CHANGE, now), Some(61));
        policy.walks = true;
        assert_eq!(waited(&mut policy, 9, 0, now), Some(0));
        policy.asked_for(7);
        assert_eq!(waited(&mut policy, 7, 0, now), None);
        policy.proposing(&[7, 7]);
        assert_eq!(waited(&mut policy, 7, 0, now + ASK_EVERY), None);
        policy.proposed(&[7, 7]);
        assert_eq!(waited(&mut policy, 7, 0, now + ASK_EVERY), Some(0));
    }
}
