//! The deferred operations in the [log](crate::recovery::log), which the next worker sends after a crash.
//!
//! Each operation has a position, and one record says which positions are live. Every change of the
//! queue takes effect when that record is replaced, so a crash never leaves a part of it.

use std::collections::VecDeque;

use heliofs_proto::ids::MountId;
use heliofs_proto::v1;
use prost::Message;

use crate::recovery::log::{Entry, Record, RecoveryLog};

/// An acknowledged operation without an outcome.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Operation {
    #[prost(message, required, tag = "1")]
    pub(crate) change: v1::Change,
    /// The inodes that it concerns, besides the directories that it names.
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) inos: Vec<u64>,
    #[prost(bool, tag = "3")]
    pub(crate) moves_directory: bool,
}

/// An operation and its place in the queue.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Logged {
    #[prost(uint64, tag = "1")]
    position: u64,
    #[prost(message, required, tag = "2")]
    operation: Operation,
}

/// The first `count` operations may have reached the cluster as a batch with this id.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct SentBatch {
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) count: u32,
}

/// Which operations are live.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Bounds {
    #[prost(uint64, tag = "1")]
    mount: u64,
    #[prost(uint64, tag = "2")]
    start: u64,
    #[prost(uint64, tag = "3")]
    end: u64,
    #[prost(message, optional, tag = "4")]
    batch: Option<SentBatch>,
}

/// What a crashed worker had yet to commit.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Backlog {
    /// The cluster keeps the reserved inode numbers and the last batch under this id.
    #[prost(uint64, tag = "1")]
    pub(crate) mount: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) operations: Vec<Operation>,
    #[prost(message, optional, tag = "3")]
    pub(crate) batch: Option<SentBatch>,
}

impl Backlog {
    /// `logged` is in the order of the log.
    pub(crate) fn of(bounds: Bounds, mut logged: Vec<Logged>) -> Self {
        logged.retain(|it| (bounds.start..bounds.end).contains(&it.position));
        Self {
            mount: bounds.mount,
            operations: logged.into_iter().map(|it| it.operation).collect(),
            batch: bounds.batch,
        }
    }
}

/// See the module. The default records nothing.
#[derive(Debug, Default)]
pub(crate) struct QueueLog {
    /// It comes first, so that a drop withdraws all operations in one step.
    published: Entry,
    /// `end` is the position of the next operation.
    bounds: Bounds,
    /// The operations from `start` on.
    operations: VecDeque<Entry>,
}

impl QueueLog {
    pub(crate) fn new(log: &RecoveryLog, mount: MountId) -> Self {
        Self {
            published: log.entry(),
            bounds: Bounds {
                mount: mount.0,
                ..Bounds::default()
            },
            operations: VecDeque::new(),
        }
    }

    /// Writes an operation that is not live yet, and returns its position.
    pub(crate) fn write(&mut self, operation: impl FnOnce() -> Operation) -> u64 {
        let (log, position) = (self.published.log(), self.bounds.end);
        if log.is_kept() {
            let operation = operation();
            let logged = Logged {
                position,
                operation,
            };
            self.operations
                .push_back(log.add(Record::Operation(logged)));
            self.bounds.end += 1;
        }
        position
    }

    /// Records that the first `count` live operations are about to be sent.
    pub(crate) fn sending(&mut self, id: u64, count: u32) {
        self.bounds.batch = Some(SentBatch { id, count });
        self.publish();
    }

    /// Makes everything live that has been written.
    pub(crate) fn publish(&mut self) {
        self.published.set(Record::Queue(self.bounds));
    }

    /// Like [`Self::publish`], and erases the operations before `first`, or all of them.
    pub(crate) fn publish_from(&mut self, first: Option<u64>) {
        let start = first.unwrap_or(self.bounds.end);
        let finished = start - std::mem::replace(&mut self.bounds.start, start);
        if finished > 0 {
            self.bounds.batch = None;
        }
        self.publish();
        self.operations.drain(..finished as usize);
    }
}
