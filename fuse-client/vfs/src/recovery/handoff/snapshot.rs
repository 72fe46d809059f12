//! The state that a file system passes to its successor. Pure.
//!
//! Later releases read these messages, so fields are only ever added.

use std::collections::BTreeSet;

use heliofs_proto::v1;

use crate::recovery::ledger::{Flag, Loss, LostName};
use crate::recovery::log::operations::Backlog;
use crate::recovery::log::{OpenFile, SavedGeneration, SavedLoss, Uncreated};

/// What the kernel still refers to, and the errors that programs have yet to get.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Snapshot {
    #[prost(message, repeated, tag = "1")]
    pub(crate) files: Vec<OpenFile>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) inodes: Vec<SavedInode>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) unreported: Vec<Unreported>,
    /// The inodes that an unmount reports for a lost operation.
    #[prost(uint64, repeated, tag = "4")]
    pub(crate) affected: Vec<u64>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) uncreated: Vec<Uncreated>,
    /// Removed files whose data was discarded.
    #[prost(uint64, repeated, tag = "6")]
    pub(crate) dropped: Vec<u64>,
    /// Removed inodes that may still be a working directory, for example.
    #[prost(message, repeated, tag = "7")]
    pub(crate) nameless: Vec<v1::Attr>,
    /// The session may have reserved space or inodes, which the successor returns.
    #[prost(bool, tag = "8")]
    pub(crate) has_reservations: bool,
    #[prost(message, repeated, tag = "9")]
    pub(crate) gaps: Vec<LostName>,
    // Earlier releases use tag 10.
    /// The ledger. `unreported`, `affected` and the errors in `inodes` repeat it for earlier releases.
    #[prost(message, repeated, tag = "16")]
    pub(crate) losses: Vec<SavedLoss>,
    // Earlier releases use tags 17, 18 and 22.
    /// A crash has just happened, and a [`super::Recovery`] follows.
    #[prost(bool, tag = "19")]
    pub(crate) needs_recovery: bool,
    /// The operations that it commits.
    #[prost(message, optional, tag = "20")]
    pub(crate) backlog: Option<Backlog>,
    /// The files that stay open until it has taken over their data.
    #[prost(uint64, repeated, tag = "21")]
    pub(crate) kept_open: Vec<u64>,
    #[prost(message, repeated, tag = "23")]
    pub(crate) generations: Vec<SavedGeneration>,
}

/// An inode that is open, or whose data was lost.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SavedInode {
    #[prost(uint64, tag = "1")]
    pub(crate) ino: u64,
    /// The errno with which its data was lost, or 0.
    #[prost(int32, tag = "2")]
    pub(crate) lost: i32,
    /// The error ends with the last close.
    #[prost(bool, tag = "3")]
    pub(crate) is_superseded: bool,
    #[prost(bool, tag = "4")]
    pub(crate) is_unlinked: bool,
    #[prost(bool, tag = "5")]
    pub(crate) is_linked: bool,
    #[prost(message, optional, tag = "6")]
    pub(crate) changed_at: Option<v1::Position>,
}

/// What an inode has lost: an operation, rejected data, or data in a crash.
#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub(crate) enum Lost {
    #[prost(uint64, tag = "2")]
    Operation(u64),
    #[prost(uint64, tag = "3")]
    Data(u64),
    #[prost(uint64, tag = "4")]
    InCrash(u64),
}

/// A loss that one kind of system call has yet to report, in releases without a ledger.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Unreported {
    /// `fsync`, `syncfs` or `rename`.
    #[prost(uint32, tag = "1")]
    pub(crate) observer: u32,
    #[prost(oneof = "Lost", tags = "2, 3, 4")]
    pub(crate) lost: Option<Lost>,
    #[prost(int32, tag = "5")]
    pub(crate) errno: i32,
}

impl Snapshot {
    /// The inode of each open that the session starts with.
    pub fn opens(&self) -> Vec<u64> {
        let files = self.files.iter().map(|file| file.ino);
        files.chain(self.kept_open.iter().copied()).collect()
    }

    /// The inodes that `heliofs losses` would list, in order.
    pub fn at_risk(&self) -> Vec<u64> {
        let is_listed = |it: &&SavedLoss| Loss::decode(it.loss).has(Flag::List);
        let lost = self.losses.iter().filter(is_listed).map(|it| it.ino);
        Vec::from_iter(lost.collect::<BTreeSet<u64>>())
    }

    /// The number of open files that fail with EIO.
    pub fn broken_count(&self) -> usize {
        self.files.iter().filter(|file| file.is_broken).count()
    }
}
