//! A directory that one program changes shows these changes no later than is promised.

use std::collections::BTreeSet;
use std::rc::Rc;

use crate::mount::Mount;

/// What became of one directory, as its program knows it.
pub(crate) struct Directory {
    pub(crate) mount: Rc<Mount>,
    /// Its names at first, and after each change that was begun.
    pub(crate) states: Vec<BTreeSet<String>>,
    /// How many changes were answered.
    pub(crate) answered: usize,
    /// How many of them before the last fsync.
    pub(crate) synced: usize,
}

impl Directory {
    /// Whether a listing after at `least` so many changes may show these names. One that comes or goes meanwhile may be listed or not.
    pub(crate) fn may_show(&self, least: usize, names: &BTreeSet<String>) -> bool {
        let states = &self.states[least..];
        let stayed = |name: &&String| states.iter().all(|state| state.contains(*name));
        let was_there = |name| states.iter().any(|state| state.contains(name));
        names.iter().all(was_there)
            && states[0]
                .iter()
                .filter(stayed)
                .all(|name| names.contains(name))
    }
}

/// `names` were listed, when at `least` so many changes had to be seen.
pub(crate) fn check(directory: &Directory, least: usize, names: &BTreeSet<String>) {
    if !directory.may_show(least, names) {
        let promised = &directory.states[least..];
        super::broken(
            "listings",
            format!("a directory has {names:?}, while it went through {promised:?}"),
        );
    }
}
