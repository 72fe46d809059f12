//! From buffered to committed.

use std::sync::Arc;

use heliofs_proto::limits::{COMMIT_EXTENTS_MAX, INLINE_BYTES_MAX};

use super::Unflushed;
use crate::file::buffer::batches::{Batches, OverdueCommit, Upload};
use crate::file::buffer::pieces::{Frame, SentPiece};
use crate::file::buffer::shared::commits::CommitEntry;
use crate::file::buffer::shared::facts::Stamp;
use crate::file::buffer::tail::End;
use crate::recovery::staging::StagedRecord;

/// Everything that was sealed at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sealed {
    /// The newest batch.
    pub(crate) last: u64,
    /// How many early closes it covers.
    pub(super) closes: u64,
}

/// A flush that is under way. It ends with [`Unflushed::end_flush`].
#[derive(Debug)]
pub(crate) struct Flush {
    pub(crate) sealed: Sealed,
    /// Staged records over which something was written that this flush commits.
    hidden: Vec<Arc<StagedRecord>>,
    /// Its data was written before others were let in. What comes later was not.
    is_late: bool,
    departures: u64,
}

impl Sealed {
    /// Only the batches up to `last`, which says nothing about closes.
    pub(crate) fn up_to(last: u64) -> Self {
        Self { last, closes: 0 }
    }
}

impl Unflushed {
    pub(crate) fn batches(&self) -> &Batches {
        &self.batches
    }

    /// Seals what is in no batch yet, or with `full_only` the runs that fill one. `upload` gets the
    /// frames of each new batch.
    pub(crate) fn seal(
        &mut self,
        batch_bytes_max: u64,
        full_only: bool,
        mut upload: impl FnMut(Vec<Frame>) -> Upload,
    ) {
        let (pieces, batches) = (&mut self.pieces, &mut self.batches);
        let next_batch = || batches.next_number();
        let frozen = pieces.freeze(batch_bytes_max, COMMIT_EXTENTS_MAX, full_only, next_batch);
        for (number, frames) in frozen {
            let brings = SentPiece::of_frames(number, &frames);
            batches.seal(number, brings, upload(frames));
        }
    }

    /// Seals in batches that each fit into an inline extent. The buffer is cut at the same places, so
    /// a commit that has only some of the extents leaves the others buffered.
    pub(crate) fn seal_inline(&mut self) {
        let inline = |frames| Upload::Inline(Arc::new(frames));
        self.seal(INLINE_BYTES_MAX as u64, false, inline);
    }

    pub(crate) fn sealed(&self) -> Sealed {
        Sealed {
            last: self.batches.last(),
            closes: self.closes().returned,
        }
    }

    /// Begins to flush everything, which the caller has sealed.
    pub(crate) fn begin_flush(&mut self) -> Flush {
        Flush {
            sealed: self.sealed(),
            hidden: self.pieces.take_hidden(),
            is_late: self.is_late,
            departures: self.departures,
        }
    }

    pub(crate) fn end_flush(&mut self, flush: Flush, is_committed: bool) {
        if is_committed {
            self.stored(flush.sealed);
            self.health.reset();
            self.awaited_since = None;
            self.is_late &= !flush.is_late;
            self.is_in_progress |= self.departures == flush.departures;
            self.covered_departures = self.covered_departures.max(flush.departures);
        } else {
            self.pieces.hide(flush.hidden);
        }
    }

    /// The batches that bring something to a commit of `sealed`, in order.
    pub(crate) fn begin_commit(&mut self, sealed: Sealed) -> Vec<(u64, Upload)> {
        self.stop_buffering_attributes();
        self.pieces.begin_commit(sealed.last);
        self.batches.begin_commit(sealed.last)
    }

    /// The batches from `first` on have to be sealed and uploaded again.
    pub(crate) fn take_back(&mut self, first: u64) {
        self.batches.take_back(first, &mut self.pieces);
    }

    /// `commit` is about to be sent with these pieces, by batch, which end at `to`.
    pub(crate) fn sending(
        &mut self,
        commit: &Arc<CommitEntry>,
        batches: &[(u64, Vec<SentPiece>)],
        to: u64,
    ) {
        self.pieces.tail.sent(to);
        self.last_commit = Arc::downgrade(commit);
        self.pieces.send_in(commit, batches);
    }

    /// `commit` is about to be sent with only the attributes. A commit of data that is still in
    /// doubt has them too, and stays the one that counts.
    pub(crate) fn sending_attributes(&mut self, commit: &Arc<CommitEntry>) {
        if !self.is_in_doubt() {
            self.pieces.send_in(commit, &[]);
        }
    }

    /// Whether a commit has had no reply, and may still take effect.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.pieces.tail.is_unanswered()
    }

    /// Whether the data needs a commit that has not been sent yet, unless a flush is running.
    pub(crate) fn needs_commit(&self) -> bool {
        !self.is_empty() && !self.is_in_doubt() && self.closes().queued().is_none()
    }

    /// The commit in doubt has timed out.
    pub(crate) fn timed_out(&mut self, commit: OverdueCommit) {
        if !self.is_empty() && self.is_in_doubt() {
            self.batches.overdue = Some(Box::new(commit));
        }
    }

    /// Its reply has come. `None`: the data was dropped meanwhile.
    pub(crate) fn take_overdue(&mut self) -> Option<Box<OverdueCommit>> {
        self.batches.overdue.take()
    }

    /// The last commit has not taken effect, and never will.
    pub(crate) fn not_committed(&mut self) {
        self.pieces.tail.answered();
    }

    /// The last commit has taken effect with these pieces, by batch, and the file now ends at `end`.
    /// `has_records` also counts a record that is being written.
    pub(crate) fn committed(
        &mut self,
        batches: &[(u64, Vec<SentPiece>)],
        end: End,
        stamp: Stamp,
        has_records: bool,
    ) {
        for (batch, pieces) in batches {
            let is_beside = self.pieces.commit_over(*batch, pieces, has_records);
            if is_beside && has_records {
                self.deferred_mut().staged.committed_beside = true;
            }
            self.batches.committed(*batch, pieces);
        }
        self.pieces.tail.answered();
        (self.pieces.tail.end, self.stamp) = (end, stamp);
        self.attributes_committed();
        if self.is_empty() {
            (self.mtime, self.since) = (None, None);
            self.health.stop_waiting();
        }
    }

    /// All of `sealed` is committed, which may have taken several commits.
    pub(crate) fn stored(&mut self, sealed: Sealed) {
        self.pieces.passed(sealed.last);
        if let Some(deferred) = &mut self.deferred {
            deferred.closes.committed = deferred.closes.committed.max(sealed.closes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_in_progress_again_once_a_flush_has_covered_every_close() {
        for closes_meanwhile in [false, true] {
            let mut data = Unflushed::default();
            data.writer_leaves();
            let flush = data.begin_flush();
            if closes_meanwhile {
                data.writer_leaves();
            }
            data.end_flush(flush, true);
            assert_eq!(data.is_in_progress(), !closes_meanwhile);
        }
    }

    #[test]
    fn bytes_stay_buffered_until_their_own_extent_is_committed() {
        let mut data = Unflushed::default();
        for scattered in 0..95 {
            data.pieces.write(2 * scattered, b"x", 1 << 20);
        }
        data.pieces.write(10_000, &[7; 8192], 1 << 20);
        data.seal_inline();
        let mut left = 95 + 8192;
        for (number, _) in data.begin_commit(data.sealed()) {
            for extent in data.batches.pieces(number) {
                assert!(extent.length <= INLINE_BYTES_MAX as u64);
                let batches = [(number, vec![extent])];
                data.committed(&batches, End::default(), Stamp::default(), false);
                left -= extent.length;
                assert_eq!(data.pieces.bytes(), left);
            }
        }
        assert_eq!(left, 0);
    }
}
