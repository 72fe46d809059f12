//! Recognizes a reader that works through a region of a file in shuffled order, as model loaders
//! do, and chooses what to download before it is asked for. Pure.
//!
//! Nothing predicts the next seek of such a reader, but it will probably want all of the region.
//! Each byte that was downloaded for it pays for one more, so a wrong guess at most doubles its
//! traffic. Cache hits count for nothing, because a small working set can cause any number of them.

use std::ops::Range;

/// Shorter runs are random reads, which keep their low read amplification.
pub(super) const RUN_BYTES_MIN: u64 = 4 << 20;

/// The region is downloaded in aligned pieces of the default segment size.
pub(crate) const PIECE_BYTES: u64 = 4 << 20;

/// Fewer runs say little about the region's bounds.
const RUNS_MIN: u64 = 8;

/// At least one run in so many must begin before its predecessor. A reader that only skips
/// forward, such as one that takes a column from a table, does not come back for the rest.
const RUNS_PER_BACKWARD_SEEK: u64 = 4;

/// The downloads must have covered at least one byte in so many of the region.
const SPARSENESS_MAX: u64 = 4;

/// Bounds the burst of downloads after a time in which none were possible.
const CREDIT_BYTES_MAX: u64 = 16 << 20;

/// See the module.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shuffle {
    /// From the lowest to the highest offset of any run.
    region: Range<u64>,
    runs: u64,
    backward_seeks: u64,
    last_start: u64,
    downloaded_bytes: u64,
    credit: u64,
    /// The pieces that were dealt with. It grows upwards first, and then downwards.
    swept: Range<u64>,
}

impl Shuffle {
    /// Takes the progress of a stream that now covers `span`, and has grown from `bytes.start`
    /// to `bytes.end` bytes.
    pub(super) fn advance(&mut self, span: Range<u64>, bytes: Range<u64>) {
        if bytes.end < RUN_BYTES_MIN {
            return;
        }
        if bytes.start < RUN_BYTES_MIN {
            if self.runs == 0 {
                self.region = span.clone();
            }
            self.runs += 1;
            self.backward_seeks += u64::from(span.start < self.last_start);
            self.last_start = span.start;
        }
        self.region = self.region.start.min(span.start)..self.region.end.max(span.end);
    }

    /// Counts what the reader's ordinary read-ahead has requested from the bucket.
    pub(crate) fn earn(&mut self, bytes: u64) {
        self.downloaded_bytes += bytes;
        if self.is_recognized() {
            self.credit = (self.credit + bytes).min(CREDIT_BYTES_MAX);
        }
    }

    fn is_recognized(&self) -> bool {
        self.runs >= RUNS_MIN
            && self.backward_seeks * RUNS_PER_BACKWARD_SEEK >= self.runs
            && self.downloaded_bytes >= self.region_bytes() / SPARSENESS_MAX
    }

    pub(crate) fn region_bytes(&self) -> u64 {
        self.region.end - self.region.start
    }

    /// The piece to download now. It stays the same until [`Self::swept`] is called.
    pub(crate) fn next_piece(&self) -> Option<Range<u64>> {
        if self.credit < PIECE_BYTES || !self.is_recognized() {
            return None;
        }
        let start = match &self.swept {
            swept if swept.is_empty() => self.region.start,
            swept if swept.end < self.region.end => swept.end,
            swept if swept.start > self.region.start => swept.start - 1,
            _ => return None,
        };
        let start = start - start % PIECE_BYTES;
        Some(start..start.saturating_add(PIECE_BYTES))
    }

    pub(crate) fn has_credit(&self) -> bool {
        self.credit > 0
    }

    /// Charges for bytes that were requested. What was cached already costs nothing.
    pub(crate) fn spend(&mut self, bytes: u64) {
        self.credit = self.credit.saturating_sub(bytes);
    }

    /// Moves on from the `piece` that [`Self::next_piece`] has returned.
    pub(crate) fn swept(&mut self, piece: Range<u64>) {
        self.swept = match self.swept.is_empty() {
            true => piece,
            false => self.swept.start.min(piece.start)..self.swept.end.max(piece.end),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Reads runs of `length` MiB at `starts`, and returns the MiB at which the pieces begin. A run
    /// is downloaded only the first time.
    fn pieces(starts: impl IntoIterator<Item = u64>, length: u64) -> Vec<u64> {
        let (mut shuffle, mut pieces) = (Shuffle::default(), Vec::new());
        let mut cached = std::collections::HashSet::new();
        for start in starts {
            let is_download = cached.insert(start);
            for read in 0..length {
                let span = start * MIB..(start + read + 1) * MIB;
                shuffle.advance(span, read * MIB..(read + 1) * MIB);
                shuffle.earn(u64::from(is_download) * MIB);
                if let Some(piece) = shuffle.next_piece() {
                    pieces.push(piece.start / MIB);
                    shuffle.spend(PIECE_BYTES);
                    shuffle.swept(piece);
                }
            }
        }
        pieces
    }

    #[test]
    fn a_shuffled_region_is_swept_once_also_where_it_grows_later() {
        let first = (0..16).map(|n| 64 + n * 7 % 16 * 8);
        let mut swept = pieces(first.chain((0..24).rev()), 8);
        assert_eq!(swept[..3], [64, 68, 72]);
        swept.sort_unstable();
        assert_eq!(swept, Vec::from_iter((0..192).step_by(4)));
    }

    #[test]
    fn it_downloads_less_than_the_reader_has_read() {
        let count = pieces((0..32).map(|n| n * 27 % 64 * 8), 8).len();
        assert!((16..=36).contains(&count), "{count} pieces for 64 read");
    }

    #[test]
    fn short_runs_forward_skips_sparse_runs_and_rereads_get_nothing() {
        let shuffled = |spread: u64| (0..64).map(move |n| n * 27 % 64 * spread);
        assert_eq!(pieces(shuffled(3), 3), [0; 0]);
        assert_eq!(pieces((0..64).map(|n| n * 16), 8), [0; 0]);
        assert_eq!(pieces(shuffled(40), 8), [0; 0]);
        assert_eq!(pieces([0, 1000].repeat(100), 8), [0; 0]);
    }
}
