//! The records of the log that say what has become of a commit.
//!
//! The session updates a record before it sends the commit, and again before it acknowledges the
//! reply. So the outcome is always either in the log or in the cluster's reply cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use heliofs_proto::error::FsError;
use heliofs_proto::v1;
use meta_client::CommandRecorder;
use parking_lot::Mutex;

use crate::recovery::log::{Entry, Record, RecoveryLog};

/// One command that commits files. Later releases read it, so fields are only ever added.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Commit {
    #[prost(uint64, tag = "1")]
    pub(crate) session: u64,
    /// It is 0 unless the command has been sent and has no reply.
    #[prost(uint64, tag = "2")]
    pub(crate) sequence: u64,
    /// The inodes for which it has taken effect.
    #[prost(uint64, repeated, tag = "3")]
    pub(crate) accepted: Vec<u64>,
}

impl Commit {
    pub(crate) fn with_reply(reply: &v1::Reply) -> Self {
        let accepted = reply.files.iter().filter(|it| it.error() == FsError::None);
        Self {
            accepted: accepted.filter_map(|it| Some(it.attr?.ino)).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn has_outcome(&self) -> bool {
        self.sequence == 0
    }
}

/// A commit in the log. The files in it share this, and the last of them erases it.
#[derive(Debug)]
pub(crate) struct CommitEntry {
    id: u64,
    entry: Mutex<Entry>,
    is_outdated: AtomicBool,
}

impl CommitEntry {
    /// A commit that has not been sent.
    pub(crate) fn new(log: &RecoveryLog) -> Arc<Self> {
        let entry = log.add(Record::Commit(Commit::default()));
        Arc::new(Self {
            id: entry.id(),
            entry: Mutex::new(entry),
            is_outdated: AtomicBool::new(false),
        })
    }

    /// Its data needs a condition that the commit lacks.
    pub(crate) fn outdate(&self) {
        self.is_outdated.store(true, Ordering::SeqCst);
    }

    pub(in crate::file::buffer) fn id(&self) -> u64 {
        self.id
    }
}

impl CommandRecorder for CommitEntry {
    fn sending(&self, session: u64, sequence: u64) {
        self.entry.lock().set(Record::Commit(Commit {
            session,
            sequence,
            accepted: Vec::new(),
        }));
    }

    fn replied(&self, reply: &v1::Reply) {
        let commit = Commit::with_reply(reply);
        self.entry.lock().set(Record::Commit(commit));
    }

    fn is_outdated(&self) -> bool {
        self.is_outdated.load(Ordering::SeqCst)
    }
}
