//! Copies the state to the log, and continues from a crashed worker's copy.

use std::time::Instant;

use super::{Fate, LastWrite, Phase, Unflushed};
use crate::file::base::Base;
use crate::file::buffer::pieces::Pieces;
use crate::file::buffer::shared::SharedBuffer;
use crate::file::buffer::shared::facts::{Facts, Stamp};
use crate::file::buffer::tail::End;

/// What the cluster says about a file of a crashed worker.
pub(crate) struct Reopening {
    /// `None`: the file is gone.
    pub(crate) end: Option<End>,
    /// What the data builds on from now on.
    pub(crate) base: Base,
}

impl Unflushed {
    /// Later writes go into `buffer`.
    pub(crate) fn share_in(&mut self, buffer: &SharedBuffer) {
        self.pieces.share_in(buffer);
    }

    /// Tells the next worker the current state, in one step. `has_records` also counts a staged
    /// record that is being written.
    pub(crate) fn publish(&mut self, ino: u64, has_records: impl FnOnce(&Self) -> bool) {
        if !self.pieces.is_shared() {
            return;
        }
        if self.pieces.hides_staged() && !has_records(self) {
            self.pieces.staged_are_gone();
        }
        self.pieces.publish(Facts {
            ino,
            known_seq: self.base.known_seq,
            data_seq: self.base.data_seq,
            stamp: self.stamp,
            mtime: self.mtime,
            attributes: self.attributes,
            writer: self.writer,
            updater: self.updater,
            is_late: self.is_late,
            has_seen_close: self.last_write.has_seen_close,
            is_tentative: self.is_tentative(),
            is_fenced: self.last_write.fate == Fate::Fenced,
            truncating_to: self.truncating_to,
            is_staged: self.staged().has_records(),
            is_all_staged: self.staged().is_complete,
            is_held_back: self.closes().is_held_back(),
            is_queued: self.closes().phase == Phase::Queued,
            ..Facts::default()
        });
    }

    /// Puts a crashed worker's `pieces` over the staged data, which is all that the file has so far.
    pub(crate) fn inherit(&mut self, pieces: Pieces, found: &Reopening, now: Instant) {
        let facts = pieces.facts().unwrap_or_default();
        self.pieces.cover_with(pieces);
        // The call has failed, so it may or may not have taken effect, but not by half.
        if let Some(end) = found.end.filter(|it| facts.truncating_to == Some(it.size)) {
            self.pieces.cut(end.size..u64::MAX);
        }
        self.pieces.tail.end = found.end.unwrap_or_default();
        (self.base, self.stamp, self.since) = (found.base, facts.stamp, Some(now));
        self.mtime = facts.mtime.filter(|_| !self.pieces.is_empty());
        self.attributes = facts.attributes;
        (self.writer, self.updater, self.is_late) = (facts.writer, facts.updater, facts.is_late);
        self.last_write = LastWrite {
            fate: if facts.is_fenced {
                Fate::Fenced
            } else {
                Fate::Buffered
            },
            has_seen_close: facts.has_seen_close,
        };
        let hides_staged = self.pieces.hides_staged();
        let deferred = self.deferred_mut();
        deferred.staged.committed_beside |= hides_staged;
        deferred.closes.returned += u64::from(facts.is_held_back);
        let is_closed = facts.is_held_back && facts.has_seen_close;
        deferred.closes.phase = if is_closed {
            Phase::Closed
        } else {
            Phase::Written
        };
        deferred.closes.is_acknowledged = facts.is_held_back || facts.is_staged;
    }

    /// The inherited data may commit, and belongs to this worker's session from now on.
    pub(crate) fn adopt(&mut self, stamp: Stamp) {
        self.stamp = stamp;
    }
}
