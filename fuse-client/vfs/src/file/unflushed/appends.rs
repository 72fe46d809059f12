//! Moves a buffer of appends to the file's end. [`crate::write::at_end`] says when.

use super::Unflushed;
use crate::file::base::Base;
use crate::file::buffer::tail::{End, Shift};

impl Unflushed {
    /// Whether the buffer has only appends, and no other condition fixes their offsets.
    pub(crate) fn may_move(&self, is_delegated: bool) -> bool {
        let is_shared = self.pieces.tail.is_shared && !self.is_late && !self.staged().has_records();
        self.pieces.appended_at().is_some()
            && !self.is_in_doubt()
            && !self.closes().is_held_back()
            && (is_shared || self.condition(is_delegated).is_none())
    }

    /// Returns the move, if there was one. The caller has checked [`Self::may_move`].
    pub(crate) fn move_to(&mut self, end: End) -> Option<Shift> {
        self.pieces.tail.end = end;
        self.pieces.tail.is_shared = true;
        self.advance(Base {
            known_seq: end.data_seq,
            data_seq: end.data_seq,
        });
        let shift = self.pieces.move_appends(end.size)?;
        self.batches.shift(shift);
        Some(shift)
    }

    /// A commit's extents begin at `first`. The buffer may have been dropped and filled again since
    /// they were taken from it, and must not move with them then.
    pub(crate) fn pin_unless_at(&mut self, first: Option<u64>) {
        let start = self.pieces.appended_at();
        if start.is_some() && start != first {
            self.pieces.tail.pin();
        }
    }

    /// A commit was rejected because another client has moved the end to `end`.
    pub(crate) fn outrun(&mut self, end: End) {
        self.pieces.tail.end = end;
        self.pieces.tail.is_contended = true;
    }
}
