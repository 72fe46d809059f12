//! The views of the records that sessions have pinned for their copies.
//!
//! A mount with writeback acknowledges `fsync` before the commit, and commits its files in any
//! order. A view is one moment only if nothing is staged, so staging is *paused* until it is pinned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::Pinned;

/// The views of one volume, by session and keeper. Each ends when its session closes that file.
#[derive(Default)]
pub struct Views {
    pinned: BTreeMap<(u64, u64), Arc<dyn Pinned>>,
    /// Each with the sessions whose delegations it has recalled.
    pauses: BTreeMap<(u64, u64), BTreeSet<u64>>,
}

impl Views {
    /// Returns the view of the keeper `ino`. A repeated request gets the first one again.
    pub(crate) fn pin(&mut self, session: u64, ino: u64, view: Arc<dyn Pinned>) -> Arc<dyn Pinned> {
        self.pauses.remove(&(session, ino));
        Arc::clone(self.pinned.entry((session, ino)).or_insert(view))
    }

    /// The view of the keeper `ino`, if it is the one at `seq`.
    pub fn get(&self, session: u64, ino: u64, seq: u64) -> Option<Arc<dyn Pinned>> {
        let view = self.pinned.get(&(session, ino));
        view.filter(|view| view.position().seq == seq).cloned()
    }

    /// Whether this leader has paused staging for the keeper `ino`, or has pinned its view.
    pub fn knows(&self, session: u64, ino: u64) -> bool {
        self.pauses.contains_key(&(session, ino)) || self.pinned.contains_key(&(session, ino))
    }

    /// Pauses staging for the keeper `ino`. Returns whether that is new.
    pub(crate) fn pause(&mut self, session: u64, ino: u64) -> bool {
        let is_new = !self.knows(session, ino);
        if is_new {
            self.pauses.insert((session, ino), BTreeSet::new());
        }
        is_new
    }

    pub(crate) fn is_paused(&self) -> bool {
        !self.pauses.is_empty()
    }

    /// Returns whether the pause of this session and keeper has yet to recall the delegations of `holder`.
    pub(crate) fn begin_recall(&mut self, pause: (u64, u64), holder: u64) -> bool {
        let recalled = self.pauses.get_mut(&pause);
        recalled.is_some_and(|it| it.insert(holder))
    }

    /// Ends the views and pauses whose keepers their sessions no longer have open.
    pub(crate) fn retain(&mut self, is_open: impl Fn(u64, u64) -> bool) {
        self.pinned
            .retain(|(session, ino), _| is_open(*session, *ino));
        self.pauses
            .retain(|(session, ino), _| is_open(*session, *ino));
    }
}
