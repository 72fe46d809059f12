//! Keeps a file's pieces in the log, and turns those of a crashed worker into pieces again.

use std::ops::Range;

use super::Pieces;
use super::piece::Piece;
use crate::buffer::shared::SharedBuffer;
use crate::buffer::shared::facts::Facts;
use crate::buffer::shared::heap::Contents;
use crate::buffer::shared::index::{FileIndex, Found};

impl Pieces {
    /// Later writes go into `buffer`. They survive a crash once [`Self::publish`] has been called.
    pub(crate) fn share_in(&mut self, buffer: &SharedBuffer) {
        self.index.get_or_insert_with(|| buffer.index());
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.index.is_some()
    }

    /// What the next worker would learn.
    pub(crate) fn facts(&self) -> Option<Facts> {
        self.index.as_ref()?.facts()
    }

    /// Tells the next worker `facts`, completed by what the buffer knows itself. A file with nothing
    /// to commit leaves the log instead.
    pub(crate) fn publish(&mut self, facts: Facts) {
        if self.is_empty() && facts.attributes.is_none() {
            self.index.take_if(|index| index.committed.is_empty());
        }
        let end = self.end();
        // Appends whose commit is in flight may move only if the next worker can learn its outcome.
        let is_in_doubt = self.tail.is_unanswered();
        let sent = facts
            .sent
            .filter(|_| is_in_doubt && self.appended_at().is_some());
        let appended_from = self.tail.from.filter(|_| !is_in_doubt || sent.is_some());
        let Some(index) = &mut self.index else {
            return;
        };
        index.publish(Facts {
            sent,
            origin: index.origin,
            end,
            appended_from,
            is_shared: self.tail.is_shared,
            ..facts
        });
    }

    /// Changes the facts of data that is not taken over yet.
    pub(crate) fn amend(&mut self, change: impl FnOnce(&mut Facts)) {
        if let Some(index) = &mut self.index
            && let Some(mut facts) = index.facts()
        {
            change(&mut facts);
            index.publish(facts);
        }
    }

    /// Whether the next worker would ignore some bytes of the file's staged records.
    pub(crate) fn hides_staged(&self) -> bool {
        let index = self.index.as_ref();
        index.is_some_and(|it| !it.committed.is_empty())
    }

    /// The file has no staged record any more, and none is being written.
    pub(crate) fn staged_are_gone(&mut self) {
        if let Some(index) = &mut self.index {
            index.committed.clear();
        }
    }

    /// A crashed worker's file, entered in `index`.
    pub(in crate::buffer) fn inherit(
        mut index: FileIndex,
        found: &Found,
        contents: &Contents,
    ) -> Self {
        let facts = found.facts;
        index.origin = facts.origin;
        for range in &found.committed {
            index.enter_committed(range.clone());
        }
        index.publish(facts);
        let mut pieces = Self {
            index: Some(index),
            ..Self::default()
        };
        for (offset, place) in &found.runs {
            let held = contents.at(place.clone()).into();
            pieces.put(*offset, Piece::frozen(pieces.index.as_ref(), *offset, held));
        }
        pieces.cut(facts.end..u64::MAX);
        pieces
    }

    /// Puts a crashed worker's file over this buffer, which has at most its staged records.
    pub(crate) fn cover_with(&mut self, mut inherited: Self) {
        let facts = inherited.facts().unwrap_or_default();
        self.index = inherited.index.take();
        let index = self.index.as_ref();
        for range in index.map_or_else(Vec::new, FileIndex::committed_ranges) {
            self.cut(range);
        }
        for (offset, piece) in std::mem::take(&mut inherited.map) {
            self.put(offset, piece);
        }
        (self.tail.from, self.tail.is_shared) = (facts.appended_from, facts.is_shared);
    }

    /// Drops the bytes in `range`, which a crashed worker has committed. Later appends still move.
    pub(crate) fn drop_committed(&mut self, range: Range<u64>) {
        let appended_from = self.tail.from;
        self.cut(range);
        self.tail.from = appended_from;
    }
}
