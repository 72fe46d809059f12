//! Keeps a file's pieces in the log, and turns those of a crashed worker into pieces again.

use std::ops::Range;
use std::sync::Arc;

use super::piece::Piece;
use super::{Pieces, SentPiece};
use crate::file::buffer::shared::SharedBuffer;
use crate::file::buffer::shared::commits::CommitEntry;
use crate::file::buffer::shared::facts::{Doubt, Facts};
use crate::file::buffer::shared::heap::Contents;
use crate::file::buffer::shared::index::{FileIndex, Found};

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
        let Some(index) = &mut self.index else {
            return;
        };
        let is_in_doubt = self.tail.is_unanswered();
        let commit = index.commit.as_ref().filter(|_| is_in_doubt);
        let doubt = commit.map(|commit| Doubt {
            commit: commit.id(),
            appended_from: self.tail.from,
        });
        index.publish(Facts {
            doubt,
            origin: index.origin,
            end,
            appended_from: self.tail.from.filter(|_| !is_in_doubt),
            is_shared: self.tail.is_shared,
            ..facts
        });
    }

    /// Tells the next worker that `commit` has these pieces, by batch. What was written over them
    /// since they were sealed is not in it.
    pub(crate) fn send_in(&mut self, commit: &Arc<CommitEntry>, batches: &[(u64, Vec<SentPiece>)]) {
        let Some(index) = &mut self.index else {
            return;
        };
        // The former commit goes first, because it must not be judged by a part of its runs.
        index.commit = Some(commit.clone());
        for (batch, pieces) in batches {
            for sent in pieces {
                let buffered = self.map.range_mut(sent.offset..sent.end());
                for (_, piece) in buffered.filter(|(_, it)| it.batch() == Some(*batch)) {
                    piece.send_in(commit);
                }
            }
        }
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
    pub(in crate::file::buffer) fn inherit(
        mut index: FileIndex,
        found: &Found,
        contents: &Contents,
    ) -> Self {
        let facts = Facts {
            // The ID means nothing in this worker's log.
            doubt: None,
            // Nobody can learn that commit's outcome, so the data must not cover a later change.
            is_late: found.facts.is_late || found.facts.unrecorded_commit.is_some(),
            unrecorded_commit: None,
            ..found.facts
        };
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

    /// Drops inherited bytes that the crashed worker has committed. Staged records, which have the
    /// same bytes or older ones, must not take their place.
    pub(in crate::file::buffer) fn drop_committed(&mut self, range: Range<u64>) {
        if let Some(index) = &mut self.index {
            index.enter_committed(range.clone());
        }
        self.cut(range);
    }
}
