//! The cache tiers in front of the bucket.
//!
//! - [`memory`]: pages, by bytes
//! - [`disk`]: runs of pages as they lie in the object, verified whenever they are read, kept over a restart
//! - [`disks`]: several of them as one
//! - `disk_file`: one file of the disk tier
//! - `write_rate`: how much read-ahead may wait for the disk tier's writer
//! - `nowait`: reads that never wait for a disk; `open_run`: a file that is open for them
//! - `preload`: read-ahead in a file
//! - [`slots`]: which part of a cache directory a mount has
//! - [`two_lists`]: what caches evict first; one scan does not drive out what is used often

pub mod disk;
pub(crate) mod disk_file;
pub mod disks;
pub mod memory;
mod nowait;
mod open_run;
mod preload;
pub mod slots;
pub mod two_lists;
mod write_rate;

use heliofs_proto::ids::SegmentId;

use crate::FrameNumber;

/// Names a page: what the tiers hold. Segments are immutable, so an entry is never stale.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct PageKey {
    /// The object.
    pub segment: SegmentId,
    /// The frame in it.
    pub frame: FrameNumber,
    /// The page of the frame.
    pub page: u32,
}
