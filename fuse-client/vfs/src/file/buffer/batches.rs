//! What of one file is sealed and not committed yet: batches of frozen bytes, in the order in which they were sealed; pure.
//!
//! A batch brings everything that it was sealed with, also what was written over since: a block that is overwritten more often
//! than an upload takes would never be stored otherwise. Left out is only what was cut off, and what a later batch of the same
//! commit brings anew. So a commit publishes the file as it was when the last of its batches was sealed.

use std::collections::BTreeMap;
use std::sync::Arc;

use heliofs_proto::v1;
use meta_client::OverdueReply;
use tokio::sync::watch;

use super::pieces::{Frame, Pieces, Sent, SentPiece};
use super::runs::reaching;
use super::stored::Uploaded;
use super::tail::Shift;

/// An upload's result; `None` while it is on its way.
pub(crate) type Awaited = watch::Receiver<Option<Arc<Uploaded>>>;

/// Where a batch's bytes go.
#[derive(Debug, Clone)]
pub enum Upload {
    /// Into a segment.
    Segment(Awaited),
    /// Into the metadata, since they are few: nothing to upload.
    Inline(Arc<Vec<Frame>>),
}

impl Upload {
    /// Nothing has to be waited for before its commit.
    fn is_done(&self) -> bool {
        match self {
            Self::Segment(done) => done.borrow().as_ref().is_some_and(|done| done.is_ok()),
            Self::Inline(_) => true,
        }
    }
}

#[derive(Debug)]
struct Batch {
    upload: Upload,
    /// What is left to commit, in file order.
    pieces: Vec<SentPiece>,
}

/// A commit that has timed out. No other commit of the file may begin before it has its outcome.
#[derive(Debug)]
pub(crate) struct OverdueCommit {
    pub(crate) reply: OverdueReply,
    /// The file's position in the reply.
    pub(crate) index: usize,
    pub(crate) extents: Vec<v1::Extent>,
    /// The same bytes in the buffer, by batch.
    pub(crate) pieces: Vec<(u64, Vec<SentPiece>)>,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Batches {
    sealed: BTreeMap<u64, Batch>,
    last: u64,
    pub(crate) overdue: Option<Box<OverdueCommit>>,
}

impl Batches {
    /// Number of the newest batch that was ever sealed; 0: none was.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// A number for the next batch.
    pub fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// `pieces` are sealed as batch `number`.
    pub fn seal(&mut self, number: u64, pieces: Vec<SentPiece>, upload: Upload) {
        self.sealed.insert(number, Batch { upload, pieces });
    }

    /// Whether no batch goes into a segment.
    pub(crate) fn are_inline(&self) -> bool {
        self.sealed
            .values()
            .all(|batch| matches!(batch.upload, Upload::Inline(_)))
    }

    /// The upload of a batch that goes into a segment.
    pub(crate) fn upload(&self, number: u64) -> Option<Awaited> {
        match &self.sealed.get(&number)?.upload {
            Upload::Segment(upload) => Some(upload.clone()),
            Upload::Inline(_) => None,
        }
    }

    /// The last of the batches that can be committed without waiting, and how many these are.
    pub fn uploaded(&self) -> Option<(u64, usize)> {
        let done = self.sealed.iter().take_while(|(_, b)| b.upload.is_done());
        done.map(|(&number, _)| number).zip(1..).last()
    }

    /// Everything up to batch `last` is about to be committed: leaves each byte to the newest of these batches that brings it.
    /// Those that bring something, in order.
    pub fn begin_commit(&mut self, last: u64) -> Vec<(u64, Upload)> {
        let mut covered = BTreeMap::new();
        for batch in self.sealed.range_mut(..=last).rev().map(|(_, batch)| batch) {
            if !covered.is_empty() {
                let pieces = batch.pieces.iter();
                batch.pieces = pieces.flat_map(|piece| beside(piece, &covered)).collect();
            }
            covered.extend(batch.pieces.iter().map(|piece| (piece.offset, piece.end())));
        }
        self.sealed
            .retain(|number, batch| *number > last || !batch.pieces.is_empty());
        let sealed = self.sealed.range(..=last);
        sealed
            .map(|(&number, batch)| (number, batch.upload.clone()))
            .collect()
    }

    /// What is left of a batch to commit.
    pub fn pieces(&self, number: u64) -> Vec<SentPiece> {
        let batch = self.sealed.get(&number);
        batch.map_or_else(Vec::new, |batch| batch.pieces.clone())
    }

    /// These pieces of a batch are committed.
    pub fn committed(&mut self, number: u64, pieces: &[SentPiece]) {
        if let Some(batch) = self.sealed.get_mut(&number) {
            batch.pieces.retain(|piece| !pieces.contains(piece));
            if batch.pieces.is_empty() {
                self.sealed.remove(&number);
            }
        }
    }

    /// A batch can't be committed as it was sealed.
    pub fn forget(&mut self, number: u64) {
        self.sealed.remove(&number);
    }

    /// The pieces of batch `first` wait for another upload. So do those of all later batches, which would otherwise be committed
    /// before them, and leave a hole in a file that is only appended to.
    pub fn take_back(&mut self, first: u64, pieces: &mut Pieces) {
        for number in first..=self.last {
            self.forget(number);
            pieces.unsend(number);
        }
    }

    /// The buffer has moved. Uploads stay valid, because segments do not contain file offsets.
    pub(crate) fn shift(&mut self, shift: Shift) {
        for piece in self.sealed.values_mut().flat_map(|batch| &mut batch.pieces) {
            piece.offset = shift.apply(piece.offset);
        }
    }

    /// None can be committed, or is to be.
    pub fn clear(&mut self) {
        self.sealed.clear();
        self.overdue = None;
    }

    /// The file was cut off at `size`. Uploads of which nothing is left are of no use: nothing will name them.
    pub fn cut_off(&mut self, size: u64) {
        // Its pieces no longer match, and a truncation fixes the offsets of earlier appends.
        self.overdue = None;
        self.sealed.retain(|_, batch| {
            batch.pieces.retain_mut(|piece| {
                piece.length = piece.end().min(size).saturating_sub(piece.offset);
                piece.length > 0
            });
            !batch.pieces.is_empty()
        });
    }
}

/// The parts of `piece` that lie in none of the ranges (start and end, which don't overlap).
fn beside(piece: &SentPiece, ranges: &BTreeMap<u64, u64>) -> Vec<SentPiece> {
    let part = |from: u64, to: u64| SentPiece {
        offset: from,
        length: to - from,
        sent: Sent {
            frame_offset: piece.sent.frame_offset + (from - piece.offset) as u32,
            ..piece.sent
        },
    };
    let mut parts = Vec::new();
    let mut at = piece.offset;
    for (&from, &to) in reaching(ranges, piece.offset..piece.end()) {
        if from > at {
            parts.push(part(at, from));
        }
        at = at.max(to);
    }
    if at < piece.end() {
        parts.push(part(at, piece.end()));
    }
    parts
}

#[cfg(test)]
mod tests;
