//! Works out from the changelog which names may hold an inode that a listing of a tree has missed.
//!
//! An inode escapes the listing only if it loses its name before its directory is read. Its new
//! name is then suspect, and passes that on with each rename until somebody looks it up. What
//! programs do with other names after the listing does not matter, so they need not pause.
//!
//! The changelog has rejected commands too, and no results. Only a lookup therefore clears a name.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// After so many replays, the horizons jump to the end of the log, which avoids quadratic time.
const REPLAYS_MAX: usize = 8;

/// A name in a directory. Equal names sort together, so the lookups for a file that keeps changing
/// its directory are sent together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Place {
    pub(super) name: Vec<u8>,
    pub(super) directory: u64,
}

/// A command that may have taken effect, or the result of a lookup.
pub(super) enum Event {
    Rename {
        from: Place,
        to: Place,
        may_replace: bool,
    },
    Link {
        ino: u64,
        to: Place,
    },
    Unlink(Place),
    Rmdir(Place),
    RemoveTree(Place),
    /// A gateway replaces or removes an object. The log does not say in which directory.
    Put {
        path: Vec<Vec<u8>>,
        removes: bool,
    },
    /// The audit has dealt with whatever had this name.
    Seen {
        place: Place,
        is_directory: bool,
    },
}

/// The last positions at which something vanished unseen. Moves elsewhere in the volume matter only
/// up to there.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Horizons {
    /// Until then, any directory that was not listed may have been a part of the tree.
    directory: u64,
    /// Until then, any new hard link may have become the last name of a file of the tree.
    file: u64,
}

/// What the audit has yet to look at.
#[derive(Default)]
pub(super) struct Suspects {
    pub(super) places: BTreeSet<Place>,
    /// The files whose new hard links have made names suspect.
    pub(super) linked: HashSet<u64>,
}

/// What has happened since the listing began. Positions are sequence numbers of the changelog.
#[derive(Default)]
pub(super) struct Moves {
    /// The flag orders a lookup after the command of its position.
    events: BTreeMap<(u64, bool), Vec<Event>>,
    /// The position of each directory's last page.
    listed: HashMap<u64, u64>,
    last_read: u64,
    last_changed: u64,
    last_removed: u64,
    /// When each name was last seen on the path of a suspect directory outside the tree.
    outside: HashMap<Place, u64>,
    lost_directory: u64,
    /// Files that are known to need no further search.
    pub(super) settled: HashSet<u64>,
    /// Files that were seen outside the tree, but have further names.
    pub(super) shared: HashSet<u64>,
}

impl Moves {
    pub(super) fn record(&mut self, seq: u64, event: Event) {
        let key = (seq, matches!(event, Event::Seen { .. }));
        self.events.entry(key).or_default().push(event);
    }

    pub(super) fn listed(&mut self, seq: u64, directory: u64) {
        self.listed.insert(directory, seq);
        self.last_read = self.last_read.max(seq);
    }

    /// A listed directory has a change time that is not older than the audit. No other can have
    /// lost a name to an [`Event::Put`], which takes the volume's time and not a mount's.
    pub(super) fn found_changed(&mut self, seq: u64) {
        self.last_changed = self.last_changed.max(seq);
    }

    /// A listed directory no longer exists. The changelog shows what became of each of its entries,
    /// unless a gateway or the removal of a tree took them.
    pub(super) fn found_removed(&mut self, seq: u64) {
        self.found_changed(seq);
        self.last_removed = self.last_removed.max(seq);
    }

    /// `place` is on the path of a suspect directory outside the tree. That directory has been
    /// outside since the last rename onto its path, so later moves elsewhere do not matter.
    pub(super) fn leads_outside(&mut self, seq: u64, place: Place) {
        let at = self.outside.entry(place).or_default();
        *at = seq.max(*at);
        self.last_read = self.last_read.max(seq);
    }

    pub(super) fn is_listed(&self, directory: u64) -> bool {
        self.listed.contains_key(&directory)
    }

    /// A directory left the tree unlisted, at an unknown position up to `seq`.
    pub(super) fn lost_directory(&mut self, seq: u64) {
        self.lost_directory = self.lost_directory.max(seq);
    }

    /// [`Moves::suspects`] needs all commands up to this position.
    pub(super) fn end(&self) -> u64 {
        let last_event = self.events.keys().next_back().map_or(0, |it| it.0);
        last_event.max(self.last_read).max(self.lost_directory)
    }

    /// Without suspect places, the audit has seen every inode that was in the tree all along.
    pub(super) fn suspects(&self) -> Suspects {
        let mut horizons = Horizons {
            directory: self.lost_directory,
            file: 0,
        };
        for _ in 0..REPLAYS_MAX {
            let before = horizons;
            let suspects = self.replay(&mut horizons);
            if horizons == before {
                return suspects;
            }
        }
        horizons.directory = self.end();
        self.replay(&mut horizons)
    }

    fn replay(&self, horizons: &mut Horizons) -> Suspects {
        // The value says when the inode there last replaced one that nobody had seen.
        let mut suspect: HashMap<&Place, u64> = HashMap::new();
        let mut names: HashSet<&Vec<u8>> = HashSet::new();
        let mut linked = HashSet::new();
        let events = self.events.iter();
        for (seq, event) in events.flat_map(|(key, all)| all.iter().map(|it| (key.0, it))) {
            let is_unseen = |place: &Place| {
                let listed = self.listed.get(&place.directory);
                listed.is_some_and(|at| seq <= *at) || suspect.contains_key(place)
            };
            match event {
                Event::Rename {
                    from,
                    to,
                    may_replace,
                } => {
                    if self.outside.get(to).is_some_and(|at| seq <= *at) {
                        horizons.directory = horizons.directory.max(seq);
                    }
                    let leaves_lost_directory = seq <= horizons.directory
                        && from.directory != to.directory
                        && !self.is_listed(from.directory);
                    let replaced = if *may_replace && is_unseen(to) {
                        horizons.file = horizons.file.max(seq);
                        seq
                    } else if is_unseen(from) || leaves_lost_directory {
                        let earlier = suspect.get(from).max(suspect.get(to));
                        earlier.copied().unwrap_or(0)
                    } else {
                        continue;
                    };
                    suspect.insert(to, replaced);
                    names.insert(&to.name);
                }
                Event::Link { ino, to } => {
                    let matters =
                        seq <= horizons.file.max(horizons.directory) || self.shared.contains(ino);
                    if matters && !self.settled.contains(ino) {
                        linked.insert(*ino);
                        suspect.entry(to).or_default();
                        names.insert(&to.name);
                    }
                }
                Event::Unlink(place) if is_unseen(place) => horizons.file = horizons.file.max(seq),
                Event::Rmdir(place) if is_unseen(place) => {
                    horizons.directory = horizons.directory.max(seq);
                }
                // Any suspect name or removed directory may have been below it.
                Event::RemoveTree(place)
                    if is_unseen(place) || !suspect.is_empty() || seq <= self.last_removed =>
                {
                    horizons.directory = horizons.directory.max(seq);
                }
                Event::Put { path, removes }
                    if seq <= self.last_changed || path.iter().any(|it| names.contains(it)) =>
                {
                    horizons.file = horizons.file.max(seq);
                    if *removes {
                        horizons.directory = horizons.directory.max(seq);
                    }
                }
                Event::Seen {
                    place,
                    is_directory,
                } => {
                    // Only a directory can have replaced a directory.
                    let replaced = suspect.remove(place).filter(|_| *is_directory);
                    horizons.directory = horizons.directory.max(replaced.unwrap_or(0));
                }
                Event::Unlink(_) | Event::Rmdir(_) | Event::RemoveTree(_) | Event::Put { .. } => {}
            }
        }
        Suspects {
            places: suspect.into_keys().cloned().collect(),
            linked,
        }
    }
}
