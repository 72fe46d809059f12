//! Keeps a file's record in shared memory, and turns that of a crashed worker into pieces again.

use std::ops::Range;

use super::Pieces;
use super::piece::Piece;
use crate::buffer::shared::SharedBuffer;
use crate::buffer::shared::facts::{Facts, Notes};
use crate::buffer::shared::heap::Contents;
use crate::buffer::shared::index::{Found, Record};
use crate::journal::{Journal, Kind};

impl Pieces {
    /// Later writes go into `buffer`. They survive a crash once [`Self::publish`] has been called.
    pub(crate) fn share_in(&mut self, buffer: &SharedBuffer) {
        self.record.get_or_insert_with(|| buffer.record());
    }

    /// Lists the file in the journal, in case no worker can recover its data.
    pub(crate) fn mark_unsynced(&mut self, journal: &Journal, ino: u64) {
        self.unsynced
            .get_or_insert_with(|| journal.mark(Kind::Data, ino, 0));
    }

    /// Ends that, because everything is staged. It also ends when the buffer is empty.
    pub(crate) fn mark_staged(&mut self) {
        self.unsynced = None;
    }

    pub(crate) fn is_shared(&self) -> bool {
        self.record.is_some()
    }

    /// What the next worker would learn.
    pub(crate) fn facts(&self) -> Option<Facts> {
        self.record.as_ref()?.facts()
    }

    /// Tells the next worker `facts`, completed by what the buffer knows itself. A record without
    /// any content ends instead.
    pub(crate) fn publish(&mut self, facts: Facts) {
        if self.is_empty() {
            self.unsynced = None;
            self.record.take_if(|record| record.committed.is_empty());
        }
        let end = self.end();
        // Appends whose commit is in flight may move only if the next worker can learn its outcome.
        let is_in_doubt = self.tail.is_unanswered();
        let sent = self
            .notes
            .sent
            .filter(|_| is_in_doubt && self.appended_at().is_some());
        let appended_from = self.tail.from.filter(|_| !is_in_doubt || sent.is_some());
        let Some(record) = &mut self.record else {
            return;
        };
        record.publish(Facts {
            notes: Notes { sent, ..self.notes },
            origin: record.origin,
            end,
            appended_from,
            is_shared: self.tail.is_shared,
            ..facts
        });
    }

    /// Changes the notes of data that is not taken over yet.
    pub(crate) fn amend(&mut self, change: impl FnOnce(&mut Notes)) {
        if let Some(record) = &mut self.record
            && let Some(mut facts) = record.facts()
        {
            change(&mut facts.notes);
            record.publish(facts);
        }
    }

    /// Whether the next worker would ignore some bytes of the file's staged records.
    pub(crate) fn hides_staged(&self) -> bool {
        self.record
            .as_ref()
            .is_some_and(|it| !it.committed.is_empty())
    }

    /// The file has no staged record any more, and none is being written.
    pub(crate) fn staged_are_gone(&mut self) {
        if let Some(record) = &mut self.record {
            record.committed.clear();
        }
    }

    /// A crashed worker's file, entered under `record`.
    pub(in crate::buffer) fn inherit(
        mut record: Record,
        found: &Found,
        contents: &Contents,
    ) -> Self {
        let facts = found.facts;
        record.origin = facts.origin;
        for range in &found.committed {
            record.enter_committed(range.clone());
        }
        record.publish(facts);
        let mut pieces = Self {
            record: Some(record),
            ..Self::default()
        };
        for (offset, place) in &found.runs {
            let held = contents.at(place.clone()).into();
            pieces.put(
                *offset,
                Piece::frozen(pieces.record.as_ref(), *offset, held),
            );
        }
        pieces.cut(facts.end..u64::MAX);
        pieces
    }

    /// Puts a crashed worker's file over this buffer, which has at most its staged records.
    pub(crate) fn cover_with(&mut self, mut inherited: Self) {
        let facts = inherited.facts().unwrap_or_default();
        self.record = inherited.record.take();
        for range in self
            .record
            .as_ref()
            .map_or_else(Vec::new, Record::committed_ranges)
        {
            self.cut(range);
        }
        for (offset, piece) in std::mem::take(&mut inherited.map) {
            self.put(offset, piece);
        }
        (self.tail.from, self.tail.is_shared) = (facts.appended_from, facts.is_shared);
        self.notes = Notes {
            stamp: facts.notes.stamp,
            has_seen_close: facts.notes.has_seen_close,
            is_fenced: facts.notes.is_fenced,
            ..Notes::default()
        };
    }

    /// Drops the bytes in `range`, which a crashed worker has committed. Later appends still move.
    pub(crate) fn drop_committed(&mut self, range: Range<u64>) {
        let appended_from = self.tail.from;
        self.cut(range);
        self.tail.from = appended_from;
    }
}
