//! What the next worker needs beside a file's bytes to commit them. Pure.
//!
//! Later releases read these messages, so fields are only ever added.

use heliofs_proto::v1;
use prost::Message;

use crate::file::base::Base;
use crate::file::buffer::fence::Progress;

/// The circumstances under which data was last written or committed.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Stamp {
    #[prost(uint64, tag = "1")]
    pub(crate) epoch: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) session: u64,
    /// Up to which grant the session's delegations had been revoked.
    #[prost(uint64, tag = "3")]
    pub(crate) revoked_to: u64,
}

/// A commit of the file's data whose reply the buffer does not reflect yet.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Doubt {
    /// The ID of the entry with its [`super::commits::Commit`].
    #[prost(uint64, tag = "1")]
    pub(crate) commit: u64,
    /// What [`Facts::appended_from`] is once the outcome is known. Until then the appends must keep
    /// their offsets, or they could be stored twice.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) appended_from: Option<u64>,
}

/// A copy of the state of [`crate::file::unflushed::Unflushed`], which explains most of the fields.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Facts {
    #[prost(uint64, tag = "1")]
    pub(crate) ino: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) known_seq: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) data_seq: u64,
    #[prost(message, required, tag = "4")]
    pub(crate) stamp: Stamp,
    #[prost(sfixed64, optional, tag = "5")]
    pub(crate) mtime: Option<i64>,
    #[prost(uint32, optional, tag = "6")]
    pub(crate) writer: Option<u32>,
    #[prost(uint32, optional, tag = "7")]
    pub(crate) updater: Option<u32>,
    /// The offsets of the runs count from here, so that appends move in one step.
    #[prost(uint64, tag = "8")]
    pub(crate) origin: u64,
    /// What is beyond this offset belongs to a write that has had no reply.
    #[prost(uint64, tag = "9")]
    pub(crate) end: u64,
    #[prost(uint64, optional, tag = "10")]
    pub(crate) appended_from: Option<u64>,
    /// See [`crate::file::buffer::tail::Tail::is_shared`].
    #[prost(bool, tag = "11")]
    pub(crate) is_shared: bool,
    #[prost(bool, tag = "12")]
    pub(crate) is_late: bool,
    #[prost(bool, tag = "13")]
    pub(crate) has_seen_close: bool,
    #[prost(bool, tag = "14")]
    pub(crate) is_tentative: bool,
    #[prost(bool, tag = "15")]
    pub(crate) is_fenced: bool,
    #[prost(uint64, optional, tag = "16")]
    pub(crate) truncating_to: Option<u64>,
    /// Only release 0.4.0 sets this, while a commit of appends has no reply.
    #[prost(message, optional, tag = "17")]
    pub(crate) unrecorded_commit: Option<()>,
    /// The file has staged records.
    #[prost(bool, tag = "18")]
    pub(crate) is_staged: bool,
    /// Those records have all of the data, so nothing is lost with the heap.
    #[prost(bool, tag = "19")]
    pub(crate) is_all_staged: bool,
    #[prost(bool, tag = "20")]
    pub(crate) is_held_back: bool,
    /// A commit in the queue of deferred operations has all of the data.
    #[prost(bool, tag = "21")]
    pub(crate) is_queued: bool,
    /// That commit has taken effect after the crash of the worker that queued it.
    #[prost(bool, tag = "22")]
    pub(crate) is_committed: bool,
    #[prost(message, optional, tag = "23")]
    pub(crate) attributes: Option<v1::BufferedAttributes>,
    #[prost(message, optional, tag = "24")]
    pub(crate) doubt: Option<Doubt>,
}

impl Facts {
    pub(crate) fn base(self) -> Base {
        Base {
            known_seq: self.known_seq,
            data_seq: self.data_seq,
        }
    }

    pub(crate) fn progress(self) -> Progress {
        let is_closed = self.is_held_back || self.has_seen_close;
        Progress::of(self.is_staged, is_closed, self.updater, self.writer)
    }
}
