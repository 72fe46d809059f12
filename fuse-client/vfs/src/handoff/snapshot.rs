//! The state that a file system passes to its successor. Pure.
//!
//! Later releases read these messages, so fields are only ever added.

use std::collections::BTreeSet;

use bytes::Bytes;
use heliofs_proto::v1;

use crate::cause::Cause;
use crate::deferred::log::Backlog;
use crate::journal::{Fact, Kind};
use crate::ledger::{Flag, Loss, LostName};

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
    /// The files whose buffered data the crash that has just happened has lost.
    #[prost(uint64, repeated, tag = "17")]
    pub(crate) unsynced: Vec<u64>,
    // Earlier releases use tag 18.
    /// A crash has just happened, and a [`super::Recovery`] follows.
    #[prost(bool, tag = "19")]
    pub(crate) needs_recovery: bool,
    /// The operations that it commits.
    #[prost(message, optional, tag = "20")]
    pub(crate) backlog: Option<Backlog>,
    /// The files that stay open until it has taken over their data.
    #[prost(uint64, repeated, tag = "21")]
    pub(crate) kept_open: Vec<u64>,
    /// The crashed worker's records show that its session has ended without a write lock.
    #[prost(bool, tag = "22")]
    pub(crate) lost_no_write_lock: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct OpenFile {
    #[prost(uint64, tag = "1")]
    pub(crate) handle: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) ino: u64,
    #[prost(bool, tag = "3")]
    pub(crate) is_writable: bool,
    #[prost(bool, tag = "4")]
    pub(crate) syncs_writes: bool,
    /// Every call but `close` fails.
    #[prost(bool, tag = "5")]
    pub(crate) is_broken: bool,
    /// `fsync` fails. Only releases without a ledger set this.
    #[prost(bool, tag = "6")]
    pub(crate) is_unsyncable: bool,
    #[prost(uint64, repeated, tag = "7")]
    pub(crate) fcntl_owners: Vec<u64>,
    #[prost(uint64, repeated, tag = "8")]
    pub(crate) flock_owners: Vec<u64>,
    #[prost(bool, tag = "9")]
    pub(crate) was_locked_exclusively: bool,
    /// See [`crate::data::handle::FileHandle::updater`].
    #[prost(uint32, optional, tag = "10")]
    pub(crate) updater: Option<u32>,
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

/// An entry of the ledger.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SavedLoss {
    #[prost(uint64, tag = "1")]
    pub(crate) ino: u64,
    /// See [`Loss::encode`].
    #[prost(uint64, tag = "2")]
    pub(crate) loss: u64,
}

impl SavedLoss {
    pub(super) fn of(ino: u64, loss: Loss) -> Self {
        let loss = loss.encode();
        Self { ino, loss }
    }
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

/// An inode whose creation was lost.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Uncreated {
    #[prost(uint64, tag = "1")]
    pub(crate) ino: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) parent: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) name: Bytes,
}

impl Snapshot {
    /// What is left after a crash, according to the journal.
    pub(super) fn of_facts(facts: &[Fact]) -> Self {
        let inos = |kind| -> BTreeSet<u64> {
            let of_kind = facts.iter().filter(|fact| fact.kind == kind);
            of_kind.map(|fact| fact.ino).collect()
        };
        let data = inos(Kind::Data);
        let changed = &data | &inos(Kind::Operation);
        let file = |&Fact { kind, ino, handle }: &Fact| {
            let is_broken = match kind {
                Kind::Reader | Kind::Unsyncable => data.contains(&ino),
                Kind::Writer => changed.contains(&ino),
                Kind::Broken | Kind::BrokenWriter => true,
                _ => return None,
            };
            Some(OpenFile {
                handle,
                ino,
                is_writable: matches!(kind, Kind::Writer | Kind::BrokenWriter),
                is_broken,
                ..OpenFile::default()
            })
        };
        let loss = |fact: &Fact| {
            let loss = match fact.kind {
                Kind::Loss => Loss::decode(fact.handle),
                Kind::Replaced => Loss::of_content(Cause::Crash),
                Kind::Operation | Kind::Unsyncable => Loss::of_crashed_operation(),
                Kind::Gap if fact.handle == 0 => Loss::of_crashed_operation(),
                _ => return None,
            };
            Some(SavedLoss::of(fact.ino, loss))
        };
        let gaps = facts.iter().filter(|fact| fact.kind == Kind::Gap);
        let gaps = gaps.map(|fact| LostName {
            ino: fact.ino,
            hash: fact.handle,
        });
        Self {
            gaps: gaps.collect(),
            files: facts.iter().filter_map(file).collect(),
            losses: facts.iter().filter_map(loss).collect(),
            unsynced: data.iter().copied().collect(),
            affected: changed.iter().copied().collect(),
            ..Self::default()
        }
    }

    /// Makes every handle fail that may have written, after the loss of commits or of a write lock.
    pub fn break_writers(&mut self) {
        for file in &mut self.files {
            file.is_broken |= file.is_writable;
        }
    }

    /// The inode of each open that the session starts with.
    pub fn opens(&self) -> Vec<u64> {
        let files = self.files.iter().map(|file| file.ino);
        files.chain(self.kept_open.iter().copied()).collect()
    }

    /// The inodes whose changes are lost already, or may be if no worker recovers them, in order.
    pub fn at_risk(&self) -> Vec<u64> {
        let is_listed = |it: &&SavedLoss| Loss::decode(it.loss).has(Flag::List);
        let lost = self.losses.iter().filter(is_listed).map(|it| it.ino);
        let all: BTreeSet<u64> = lost.chain(self.affected.iter().copied()).collect();
        all.into_iter().collect()
    }

    /// The number of open files that fail with EIO.
    pub fn broken_count(&self) -> usize {
        self.files.iter().filter(|file| file.is_broken).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_breaks_only_the_handles_that_lost_data() {
        let facts = [
            (Kind::Writer, 7, 1),
            (Kind::Writer, 8, 2),
            (Kind::Reader, 8, 3),
            (Kind::Data, 8, 0),
            (Kind::Reader, 9, 4),
            (Kind::Locked, 9, 0),
            (Kind::Writer, 10, 5),
            (Kind::Operation, 10, 0),
            (Kind::Broken, 11, 6),
            (Kind::Shortened, 7, 0),
        ];
        let facts = facts.map(|(kind, ino, handle)| Fact { kind, ino, handle });
        let snapshot = Snapshot::of_facts(&facts);
        let those = |is: fn(&OpenFile) -> bool| -> Vec<u64> {
            let files = snapshot.files.iter().filter(|file| is(file));
            files.map(|file| file.handle).collect()
        };
        assert_eq!(those(|_| true), [1, 2, 3, 4, 5, 6]);
        assert_eq!(those(|file| file.is_broken), [2, 3, 5, 6]);
        assert_eq!(snapshot.affected, [8, 10]);
    }
}
