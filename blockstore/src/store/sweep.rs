//! Fills the disk tier with the region that a reader works through in shuffled order.

use std::ops::Range;
use std::sync::Arc;

use super::fetch::Shared;
use super::prefetch::Delivery;
use crate::FrameRange;
use crate::read::shuffle::{PIECE_BYTES, Shuffle};

/// The region may take one part in so many of the disk tier. More of it would be evicted unread.
const PARTS_OF_CACHE: u64 = 4;

/// With more than this in its queue, the disk does not keep up, and might drop further pieces.
const QUEUED_BYTES_MAX: u64 = 2 * PIECE_BYTES;

impl Shared {
    /// Downloads the next piece of the region, if the memory, the link and the disk have room to
    /// spare. `locate` is that of [`super::SegmentStore::read_ahead`], and so is the result.
    pub(super) fn sweep(
        self: &Arc<Self>,
        shuffle: &mut Shuffle,
        locate: impl FnOnce(Range<u64>) -> Result<Vec<FrameRange>, u64>,
    ) -> Option<u64> {
        let (piece, disk) = (shuffle.next_piece()?, self.disk.as_ref()?);
        let fits = shuffle.region_bytes() <= disk.bytes_max() / PARTS_OF_CACHE;
        let keeps_up = self.queued_for_disk() <= QUEUED_BYTES_MAX;
        let demanded = self.demanded_bytes();
        if !fits || !keeps_up || !self.prefetcher.can_spare(PIECE_BYTES, demanded) {
            return None;
        }
        let frames = match locate(piece.clone()) {
            Ok(frames) => frames,
            Err(unknown_from) => return Some(unknown_from),
        };
        let is_wanted = |at: &&FrameRange| self.caches_on_disk(at.segment) && !self.is_on_disk(at);
        for at in frames.iter().filter(is_wanted) {
            // Each small extent costs whole pages, so a fragmented piece may take several turns.
            if !shuffle.has_credit() {
                return None;
            }
            // If the encoding is still unknown, the fetch finds what the disk tier has.
            let is_on_disk =
                |page: u32| self.disk_has(at.segment, at.frame, page..page + 1) == Some(true);
            let mut missing = self.pages_not_in_memory(at);
            missing.retain(|page| !is_on_disk(*page));
            let requested = self.request(at, missing, Delivery::Disk);
            shuffle.spend(requested.bytes);
            if !requested.is_complete {
                return None;
            }
        }
        shuffle.swept(piece);
        None
    }
}
