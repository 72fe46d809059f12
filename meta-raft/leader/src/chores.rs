//! Work on the bucket that sessions do for the cluster, and the leases that give each piece to one of them.

mod compaction;
mod copies;
mod segments;
mod views;

pub use compaction::CompactionLease;
pub use copies::CopyLeases;
use heliofs_proto::v1;
pub(crate) use segments::LEASE as DELETION_LEASE;
pub use segments::SegmentLeases;
#[doc(hidden)]
pub use views::Views;

/// A request that the node answers: see [`crate::Node::serve`].
#[derive(Debug)]
pub enum Chore {
    /// Reports what was deleted, and asks for more.
    Deletions(v1::TakeDeletions),
    /// Reports what was copied, and asks for more.
    Copies(Box<v1::TakeCopies>),
    /// What gc, fsck and compaction ask.
    Maintain(v1::Maintain),
}
