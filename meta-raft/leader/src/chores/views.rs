//! The views of the records that sessions have pinned for their copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::Pinned;

/// The views of one volume, by session and keeper. Each ends when its session closes that file.
#[derive(Default)]
pub struct Views(BTreeMap<(u64, u64), Arc<dyn Pinned>>);

impl Views {
    /// Returns the view of the keeper `ino`. A repeated request gets the first one again.
    pub(crate) fn pin(&mut self, session: u64, ino: u64, view: Arc<dyn Pinned>) -> Arc<dyn Pinned> {
        Arc::clone(self.0.entry((session, ino)).or_insert(view))
    }

    /// The view of the keeper `ino`, if it is the one at `seq`.
    pub fn get(&self, session: u64, ino: u64, seq: u64) -> Option<Arc<dyn Pinned>> {
        let view = self.0.get(&(session, ino));
        view.filter(|view| view.position().seq == seq).cloned()
    }

    /// Ends the views whose keepers their sessions no longer have open.
    pub(crate) fn retain(&mut self, is_open: impl Fn(u64, u64) -> bool) {
        self.0.retain(|(session, ino), _| is_open(*session, *ino));
    }
}
