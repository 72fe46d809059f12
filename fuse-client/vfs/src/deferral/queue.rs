//! The ordered queue that every change of a deferring client passes on its way to the cluster. Pure.
//!
//! An entry may be sent once the entries that it depends on have left the queue:
//!
//! | entry | depends on earlier |
//! |---|---|
//! | namespace operation, deferred or not | deferred operations, and commits of its inodes |
//! | data commit | deferred operations on its inodes, and commits of them |
//! | barrier of a read or a sync | deferred operations that it has to observe |
//!
//! The cluster therefore has a prefix of the namespace operations, while commits of different files
//! are pipelined. Dependencies only point backwards, and data enters the queue inline or after its
//! upload, so the queue waits for nothing but the cluster. A deferred commit counts as a namespace
//! operation. [`rejection`] says what a rejection cancels.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::inline::COMMAND_BYTES_MAX;
use heliofs_proto::limits::COMMIT_EXTENTS_MAX;
use heliofs_proto::v1;
use prost::Message;
use tokio::sync::oneshot;

use crate::errno::FsResult;
use crate::outbox::order::{CommitOrder, EarlierCommits, PendingCommit};
use crate::recovery::log::operations::{Backlog, Operation, QueueLog, SentBatch};

mod inodes;
#[cfg(test)]
mod log_tests;
pub(super) mod rejection;
pub(super) mod send;
#[cfg(test)]
mod tests;
pub(super) mod turn;

/// The encoded size of all deferred commits, beyond which programs wait.
const COMMIT_BYTES_MAX: usize = 1 << 20;

/// A change that was answered.
#[derive(Clone, Debug)]
pub struct Queued {
    /// From 1, in the order of the answers.
    pub number: u64,
    /// What is sent.
    pub change: v1::Change,
    /// The inodes that it is about, beside the directories that it names.
    pub inos: Vec<u64>,
}

/// A request whose caller waits for its turn.
#[derive(Debug)]
pub(crate) enum Request {
    /// An operation that is not deferred.
    Operation {
        inos: Vec<u64>,
        /// The names that it moves or removes.
        names: Vec<(u64, Bytes)>,
    },
    /// A commit of uploaded data to these files.
    Commit(Vec<u64>),
    /// Sends nothing, and waits for the deferred operations up to this number.
    Barrier(u64),
}

/// Whether a request may proceed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Status {
    Blocked,
    Ready,
    /// An operation that it builds on was rejected.
    Cancelled,
}

#[derive(Debug)]
enum Work {
    Deferred(Box<Queued>),
    Request(Request),
}

#[derive(Debug)]
struct Entry {
    work: Work,
    /// It depends on the deferred operations up to this number.
    after: u64,
    commits: EarlierCommits,
    /// It is a commit, for which later entries wait.
    commit: Option<PendingCommit>,
    /// The position of a deferred operation in the log.
    logged_at: u64,
    /// It is the deferred rename of a directory.
    moves_directory: bool,
    /// The caller that waits for the outcome of a deferred operation.
    waiter: Option<oneshot::Sender<FsResult<()>>>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    entries: BTreeMap<u64, Entry>,
    /// The number of the newest entry, and of the newest deferred operation.
    last: u64,
    last_deferred: u64,
    /// Deferred operations up to this number have been sent.
    sent: u64,
    /// How many have not, and since when the first of them has waited.
    unsent: usize,
    since: Option<Instant>,
    /// The newest deferred operation that a request has waited for.
    awaited: u64,
    /// The newest deferred operation on each inode, or on names in it.
    pending: HashMap<u64, u64>,
    commits: CommitOrder,
    /// The encoded size of each file's deferred commit. A file has at most one.
    deferred_commits: HashMap<u64, usize>,
    log: QueueLog,
    /// The operations up to this number are those of a crashed worker.
    last_inherited: u64,
    /// The batch that it had in flight, until that is sent again.
    inherited_batch: Option<SentBatch>,
    /// The mount has forgotten the trees that the operations up to this number act on.
    trees_forgotten_to: u64,
    /// Nothing is sent.
    is_paused: bool,
}

impl Queued {
    fn to_logged(&self, moves_directory: bool) -> Operation {
        Operation {
            change: self.change.clone(),
            inos: self.inos.clone(),
            moves_directory,
        }
    }
}

impl Entry {
    fn deferred(&self) -> Option<&Queued> {
        match &self.work {
            Work::Deferred(queued) => Some(queued),
            Work::Request(_) => None,
        }
    }
}

impl Queue {
    /// Starts with the operations of a crashed worker. They wait for [`Self::unpause`], because
    /// another crash would find that worker's log until the keeper has this one's.
    pub(crate) fn inherit(&mut self, backlog: Backlog, now: Instant) {
        for operation in backlog.operations {
            self.defer(operation, now);
        }
        self.last_inherited = self.last_deferred;
        self.forget_trees();
        self.inherited_batch = backlog.batch;
        self.is_paused = true;
    }

    pub(crate) fn unpause(&mut self) {
        self.is_paused = false;
    }

    /// Whether an inherited operation has no outcome yet.
    pub(crate) fn is_recovering(&self) -> bool {
        !self.is_done_up_to(self.last_inherited)
    }

    /// The mount no longer knows what is below the directories that the queue renames.
    pub(super) fn forget_trees(&mut self) {
        self.trees_forgotten_to = self.last_deferred;
    }

    /// Those directories.
    pub(super) fn forgotten_trees(&self) -> Vec<u64> {
        let earlier = self.entries.range(..=self.trees_forgotten_to);
        let moves = earlier.filter(|(_, entry)| entry.moves_directory);
        let moves = moves.filter_map(|(_, entry)| entry.deferred());
        moves.map(|queued| queued.inos[0]).collect()
    }

    /// Records the deferred operations in `log` from now on. None may have been sent yet.
    pub(crate) fn keep_log(&mut self, log: QueueLog) {
        self.log = log;
        self.rewrite_log();
        if let Some(batch) = self.inherited_batch {
            self.log.sending(batch.id, batch.count);
        }
    }

    fn rewrite_log(&mut self) {
        for entry in self.entries.values_mut() {
            if let Work::Deferred(queued) = &entry.work {
                entry.logged_at = self.log.write(|| queued.to_logged(entry.moves_directory));
            }
        }
        self.trim_log();
    }

    /// Erases the finished operations from the log. Call it only when all that a batch has applied
    /// are finished, because the others would be sent again under a new id.
    pub(super) fn trim_log(&mut self) {
        let first = self.entries.values().find(|it| it.deferred().is_some());
        self.log.publish_from(first.map(|entry| entry.logged_at));
    }

    /// Appends an operation that has been acknowledged.
    pub(crate) fn defer(&mut self, operation: Operation, now: Instant) {
        self.last += 1;
        let number = self.last;
        let queued = Queued {
            number,
            change: operation.change,
            inos: operation.inos,
        };
        let logged_at = self
            .log
            .write(|| queued.to_logged(operation.moves_directory));
        self.log.publish();
        self.pending
            .extend(queued.all_inos().map(|ino| (ino, number)));
        if let Some(commit) = queued.commit() {
            self.deferred_commits
                .insert(commit.ino, commit.encoded_len());
            if self.commit_bytes() >= COMMAND_BYTES_MAX {
                // A batch is full, so there is nothing to gather.
                self.awaited = number;
            }
        }
        let entry = Entry {
            after: std::mem::replace(&mut self.last_deferred, number),
            commits: self.commits.earlier(&queued.inos),
            commit: None,
            work: Work::Deferred(Box::new(queued)),
            logged_at,
            moves_directory: operation.moves_directory,
            waiter: None,
        };
        self.entries.insert(number, entry);
        self.unsent += 1;
        self.since.get_or_insert(now);
    }

    /// Hurries the operation that was just deferred, and returns a channel for its outcome. The
    /// channel closes if the operation leaves the queue without a verdict of its own.
    pub(crate) fn watch_last(&mut self) -> oneshot::Receiver<FsResult<()>> {
        let (waiter, outcome) = oneshot::channel();
        if let Some(entry) = self.entries.get_mut(&self.last_deferred) {
            entry.waiter = Some(waiter);
        }
        self.hurry();
        outcome
    }

    /// The operations whose callers still wait, and on whose inodes nothing later was deferred.
    pub(super) fn unacknowledged(&self) -> Vec<u64> {
        self.entries
            .values()
            .filter(|entry| entry.waiter.as_ref().is_some_and(|it| !it.is_closed()))
            .filter_map(Entry::deferred)
            .filter(|queued| self.last_on(&queued.inos) == queued.number)
            .map(|queued| queued.number)
            .collect()
    }

    /// Passes the cluster's verdict on an operation to the caller that waits for it, if any.
    pub(super) fn resolve(&mut self, number: u64, verdict: FsResult<()>) {
        let entry = self.entries.get_mut(&number);
        if let Some(waiter) = entry.and_then(|it| it.waiter.take()) {
            // The caller may have timed out.
            let _ = waiter.send(verdict);
        }
    }

    /// The encoded size of the deferred commits.
    pub(crate) fn commit_bytes(&self) -> usize {
        self.deferred_commits.values().sum()
    }

    pub(super) fn has_room_for(&self, commit: &v1::FileCommit) -> bool {
        self.commit_bytes() + commit.encoded_len() <= COMMIT_BYTES_MAX
    }

    /// Whether a deferred commit of this file has no outcome yet.
    pub(crate) fn has_commit(&self, ino: u64) -> bool {
        self.deferred_commits.contains_key(&ino)
    }

    /// Appends a request and returns its number. It stays until [`Queue::finish`].
    pub(crate) fn request(&mut self, request: Request) -> u64 {
        self.last += 1;
        let number = self.last;
        let (after, commits, commit) = match &request {
            Request::Operation { inos, .. } => {
                (self.last_deferred, self.commits.earlier(inos), None)
            }
            Request::Commit(inos) => {
                let (earlier, commit) = self.commits.begin(inos);
                (self.last_on(inos), earlier, Some(commit))
            }
            Request::Barrier(after) => (*after, EarlierCommits::default(), None),
        };
        self.awaited = self.awaited.max(after);
        let work = Work::Request(request);
        self.entries.insert(
            number,
            Entry {
                work,
                after,
                commits,
                commit,
                logged_at: 0,
                moves_directory: false,
                waiter: None,
            },
        );
        number
    }

    /// Whether an operation that is not deferred, or a commit, is under way for the inode.
    pub(crate) fn has_request_on(&self, ino: u64) -> bool {
        self.entries.values().any(|entry| match &entry.work {
            Work::Request(Request::Operation { inos, .. } | Request::Commit(inos)) => {
                inos.contains(&ino)
            }
            _ => false,
        })
    }

    pub(crate) fn status(&self, number: u64) -> Status {
        match self.entries.get(&number) {
            None => Status::Cancelled,
            Some(it) if self.is_done_up_to(it.after) && it.commits.have_ended() => Status::Ready,
            Some(_) => Status::Blocked,
        }
    }

    /// Removes an entry that has its outcome, or whose caller has given up. Returns whether it was
    /// a commit that another entry waits for.
    pub(crate) fn finish(&mut self, number: u64) -> bool {
        let Some(entry) = self.entries.remove(&number) else {
            return false;
        };
        if let Some(queued) = entry.deferred() {
            if let Some(commit) = queued.commit() {
                self.deferred_commits.remove(&commit.ino);
            }
            for ino in queued.all_inos() {
                if self.pending.get(&ino) == Some(&number) {
                    self.pending.remove(&ino);
                }
            }
        }
        let mut later = self.entries.range(number..);
        (entry.commit).is_some_and(|commit| later.any(|(_, it)| it.commits.include(&commit)))
    }

    /// The deferred operations without an outcome, in order.
    pub(crate) fn deferred(&self) -> impl Iterator<Item = &Queued> {
        self.entries.values().filter_map(Entry::deferred)
    }

    /// Whether every deferred operation up to this number has its outcome.
    pub(crate) fn is_done_up_to(&self, number: u64) -> bool {
        let mut earlier = self.entries.range(..=number);
        earlier.all(|(_, entry)| entry.deferred().is_none())
    }

    pub(crate) fn last_deferred(&self) -> u64 {
        self.last_deferred
    }

    /// The newest deferred operation on any of these inodes, or 0.
    pub(crate) fn last_on(&self, inos: &[u64]) -> u64 {
        let numbers = inos.iter().filter_map(|ino| self.pending.get(ino));
        numbers.max().copied().unwrap_or(0)
    }

    /// The inodes that deferred operations refer to.
    pub(crate) fn pending(&self) -> impl ExactSizeIterator<Item = u64> {
        self.pending.keys().copied()
    }

    pub(crate) fn unsent(&self) -> usize {
        self.unsent
    }

    /// Makes the operations that are queued now leave without waiting for a full batch.
    pub(crate) fn hurry(&mut self) {
        self.awaited = self.last_deferred;
    }

    /// The deferred operations that the next batches may contain.
    fn sendable(&self) -> impl Iterator<Item = &Queued> {
        let unsent = self.entries.range(self.sent + 1..).map(|(_, entry)| entry);
        unsent
            .filter(|entry| entry.deferred().is_some())
            .take_while(|entry| !self.is_paused && entry.commits.have_ended())
            .filter_map(Entry::deferred)
    }

    /// When the next batch should leave: `Some(None)` means now, and `None` that there is none.
    pub(crate) fn due(&self, batch: usize, gather: Duration) -> Option<Option<Instant>> {
        let may_gather = self.sendable().next()?.number > self.awaited && self.unsent < batch;
        Some(
            self.since
                .filter(|_| may_gather)
                .map(|since| since + gather),
        )
    }

    /// Returns the next batch. Its entries stay in the queue until they have an outcome.
    pub(crate) fn take(&mut self, count: usize, now: Instant) -> Vec<Queued> {
        let count = self.inherited_batch.map_or(count, |it| it.count as usize);
        let (mut extents, mut bytes) = (0, 0);
        // Each commit fits into a batch by itself.
        let fitting = self.sendable().take(count).take_while(|queued| {
            for extent in queued.commit().into_iter().flat_map(|it| &it.extents) {
                extents += 1;
                bytes += extent.length as usize;
            }
            extents <= COMMIT_EXTENTS_MAX && bytes <= COMMAND_BYTES_MAX
        });
        let batch: Vec<Queued> = fitting.cloned().collect();
        self.sent = batch.last().map_or(self.sent, |last| last.number);
        self.unsent -= batch.len();
        self.since = (self.unsent > 0).then_some(now);
        batch
    }

    /// Returns the id for the `count` operations that were just taken: `fresh`, unless a crashed
    /// worker may have sent them. The cluster then repeats its reply instead of the operations.
    pub(crate) fn batch_id(&mut self, count: usize, fresh: u64) -> u64 {
        let id = self.inherited_batch.take().map_or(fresh, |batch| batch.id);
        self.log.sending(id, count as u32);
        id
    }

    /// Finishes the deferred operations that have been sent.
    pub(crate) fn finish_sent(&mut self) {
        let numbers = self.deferred().map(|queued| queued.number);
        for number in numbers
            .take_while(|it| *it <= self.sent)
            .collect::<Vec<_>>()
        {
            self.finish(number);
        }
        self.trim_log();
    }

    /// Goes through the deferred operations after a rejection, in order. `keep` may amend each one.
    /// Those that it keeps are sent again, and the others are returned. Requests that would move or
    /// remove a name of those are cancelled, because the name now stands for something else.
    pub(crate) fn revise(&mut self, mut keep: impl FnMut(&mut Queued) -> bool) -> Vec<Queued> {
        let mut lost: Vec<Queued> = Vec::new();
        self.pending.clear();
        (self.sent, self.unsent, self.since) = (0, 0, None);
        self.entries.retain(|number, entry| match &mut entry.work {
            Work::Deferred(queued) => {
                let is_kept = keep(queued);
                if is_kept {
                    self.unsent += 1;
                    self.pending
                        .extend(queued.all_inos().map(|ino| (ino, *number)));
                } else {
                    lost.push(Queued::clone(queued));
                }
                is_kept
            }
            Work::Request(Request::Operation { names, .. }) => {
                let mut missing = lost.iter().filter_map(Queued::new_name);
                !missing.any(|name| names.contains(&name))
            }
            Work::Request(_) => true,
        });
        for commit in lost.iter().filter_map(Queued::commit) {
            self.deferred_commits.remove(&commit.ino);
        }
        self.rewrite_log();
        lost
    }
}
