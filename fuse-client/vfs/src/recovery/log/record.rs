//! The kinds of records in the log. Later releases read them, so fields are only ever added.

use bytes::Bytes;
use heliofs_proto::v1;
use meta_client::SessionState;
use prost::Message;

use crate::file::buffer::shared::commits::Commit;
use crate::file::buffer::shared::facts::Facts;
use crate::file::buffer::shared::index::Run;
use crate::recovery::ledger::{Loss, LostName};
use crate::recovery::log::operations::{Bounds, Logged};

/// One version of an entry.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Envelope {
    #[prost(uint64, tag = "1")]
    pub(super) id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) version: u64,
    #[prost(oneof = "Record", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15")]
    pub(super) record: Option<Record>,
}

impl Envelope {
    /// Release 0.4.0 takes a log with an unknown kind of record for damaged. A newer kind therefore
    /// follows a run of no file, which that release ignores. Of the two, protobuf keeps the last
    /// one that the reader knows.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len() + 2);
        if matches!(self.record, Some(Record::Commit(_) | Record::Generation(_))) {
            Record::Run(Run::default()).encode(&mut bytes);
        }
        self.encode(&mut bytes).expect("a vector grows");
        bytes
    }
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Record {
    /// Its lock owners have records of their own.
    #[prost(message, tag = "3")]
    Open(OpenFile),
    #[prost(message, tag = "4")]
    Session(SessionState),
    /// A lock of that session.
    #[prost(message, tag = "5")]
    Lock(v1::Lock),
    #[prost(message, tag = "6")]
    LockOwner(LockOwner),
    /// A file with uncommitted data.
    #[prost(message, tag = "7")]
    Dirty(Facts),
    /// Bytes of such a file.
    #[prost(message, tag = "8")]
    Run(Run),
    /// An entry of the ledger.
    #[prost(message, tag = "9")]
    Loss(SavedLoss),
    // Only a client that defers has the others, except for the bounds of an empty queue.
    #[prost(message, tag = "10")]
    Queue(Bounds),
    #[prost(message, tag = "11")]
    Operation(Logged),
    #[prost(message, tag = "12")]
    LostName(LostName),
    #[prost(message, tag = "13")]
    Uncreated(Uncreated),
    /// A commit that runs refer to. Every client has these.
    #[prost(message, tag = "14")]
    Commit(Commit),
    #[prost(message, tag = "15")]
    Generation(SavedGeneration),
}

/// The generation of a directory that the kernel has seen removed.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct SavedGeneration {
    #[prost(uint64, tag = "1")]
    pub(crate) ino: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) number: u32,
}

/// A file handle of the kernel.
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
    // Tag 10 is taken.
    /// Earlier releases do not know it.
    #[prost(message, optional, tag = "11")]
    pub(crate) opener: Option<Opener>,
    /// The users besides the opener who have written through it.
    #[prost(uint32, repeated, tag = "12")]
    pub(crate) other_writers: Vec<u32>,
}

impl OpenFile {
    pub(crate) fn add_owner(&mut self, owner: LockOwner) {
        self.was_locked_exclusively |= owner.was_exclusive;
        if owner.flock {
            self.flock_owners.push(owner.owner);
        } else {
            self.fcntl_owners.push(owner.owner);
        }
    }

    pub(crate) fn has_owners(&self) -> bool {
        !self.flock_owners.is_empty() || !self.fcntl_owners.is_empty()
    }
}

/// Who has opened a file through the kernel.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Opener {
    #[prost(uint32, tag = "1")]
    pub(crate) uid: u32,
    /// The open had O_RDWR.
    #[prost(bool, tag = "2")]
    pub(crate) updates: bool,
}

/// An owner whose locks end with an open file at the latest.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct LockOwner {
    #[prost(uint64, tag = "1")]
    pub(crate) handle: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) owner: u64,
    #[prost(bool, tag = "3")]
    pub(crate) flock: bool,
    /// The open file has had a write lock.
    #[prost(bool, tag = "4")]
    pub(crate) was_exclusive: bool,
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
    pub(crate) fn of(ino: u64, loss: Loss) -> Self {
        let loss = loss.encode();
        Self { ino, loss }
    }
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
