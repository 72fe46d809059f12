//! Group commit: what many sessions propose while an append is under way becomes one log entry and one fsync.
//!
//! There is no batching task: the caller that finds room in the pipeline sends what waits, its own item among it, and a
//! completed entry sends what gathered meanwhile. An idle proposer thus adds no delay and no task switch.
//!
//! Callers that were just answered are likely to come back at once, as programs do that make one file after the other. The next
//! entry waits a moment for them ([`Gather`]): four programs then share one round of the cluster instead of paying for three.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt;
use heliofs_proto::ids::{NodeId, VolumeId};
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};
pub use meta_leader::ProposeError;
pub use meta_leader::clock::hasten_stamps;
use openraft::errors::{ClientWriteError, ForwardToLeader};
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::clock::ClusterClock;
use crate::fence::{Fences, Shut};
use crate::leadership::Peer;
use crate::raft::Raft;
use crate::raft::types::{LogData, OnComplete, TypeConfig};
pub use crate::replies::{LocalReply, Proposed};

/// Items of one entry: bounds what one apply group must hold.
const BATCH_ITEMS_MAX: usize = 1_000;
/// Bytes of one entry, unless a single item is larger.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Entries proposed and not yet applied. Two would do on one node; with the third the leader's fsync, the followers' and the
/// apply overlap.
const ENTRIES_IN_FLIGHT_MAX: usize = 3;

/// How long an entry waits for callers to come back. Their way is an answer, a system call or two, and a request.
const GATHER_MAX: Duration = Duration::from_micros(800);
/// If most of them are still missing then, it waits on until as much time has passed as the last
/// entry took, because an entry of their own would cost them that much. This bounds the extension.
const GATHER_EXTENDED_MAX: Duration = Duration::from_millis(4);
/// Most entries that don't wait after waiting was in vain.
const GATHER_SKIPS_MAX: u32 = 64;

type Waiter = oneshot::Sender<Result<Proposed, ProposeError>>;

/// Whether the caller of `item` is likely to propose again as soon as it has its reply. Drivers rest
/// between their steps. A program that has just waited for an upload is about to wait for another,
/// or for the lock of a directory in which another thread creates a file.
fn may_return(item: &v1::LogItem) -> bool {
    let Some(Item::Command(command)) = &item.item else {
        return false;
    };
    let has_uploaded =
        matches!(&command.op, Some(v1::command::Op::Commit(it)) if !it.segments.is_empty());
    command.session != 0 && !has_uploaded
}

struct Waiting {
    item: v1::LogItem,
    bytes: usize,
    waiter: Waiter,
}

/// Whether waiting for callers to come back pays, and the wait that is under way.
#[derive(Default)]
struct Gather {
    /// Callers that the next entry is held back for; 0: it is not.
    expected: usize,
    /// How many of them must be there for the wait to be worth its time: half of those that were missing.
    worth: usize,
    /// How long the last entry took, between [`GATHER_MAX`] and [`GATHER_EXTENDED_MAX`].
    patience: Duration,
    /// Set while nobody has come back: the first caller starts the wait if it comes before this.
    first_by: Option<Instant>,
    /// Counts the waits, so that the end of an earlier one is not taken for this one's.
    wait: u64,
    /// Entries that are not held back any more, since the last wait was in vain.
    skips: u32,
    /// How many that were, last time.
    penalty: u32,
}

impl Gather {
    /// Starts the wait with `here` callers, and returns its number.
    fn begin(&mut self, here: usize) -> u64 {
        self.worth = here + self.expected.saturating_sub(here).div_ceil(2);
        self.wait
    }
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    in_flight: usize,
    /// Those of them with a caller that [`may_return`].
    awaited: usize,
    gather: Gather,
    /// Entries to be sent, in the log's order. Whoever comes first sends them.
    formed: VecDeque<Vec<Waiting>>,
    /// One is being sent: the next one waits for that.
    is_sending: bool,
}

struct Shared {
    raft: Raft,
    fences: Fences,
    clock: ClusterClock,
    queue: Mutex<Queue>,
    runtime: Handle,
}

/// Proposes items for the log; cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    shared: Arc<Shared>,
}

impl Proposer {
    /// Must be called within the runtime that is to carry the proposals.
    pub fn new(raft: Raft, fences: Fences) -> Self {
        Self::on(Handle::current(), raft, fences, ClusterClock::default())
    }

    pub(crate) fn on(runtime: Handle, raft: Raft, fences: Fences, clock: ClusterClock) -> Self {
        Self {
            shared: Arc::new(Shared {
                raft,
                fences,
                clock,
                queue: Mutex::default(),
                runtime,
            }),
        }
    }

    /// Logs, commits and applies `item`, stamped with this node's time, and returns what it answered.
    ///
    /// The item is in the log's order before the first await is over, unless its volume has a fence store; dropping the future
    /// does not take it back. Of such a volume nothing is logged, and nothing answered, but while its marker is this cluster's.
    pub async fn propose(&self, item: Item) -> Result<Proposed, ProposeError> {
        let Item::Command(command) = &item else {
            return self.log(item).await;
        };
        let volume = VolumeId(command.volume);
        let fences = &self.shared.fences;
        let admitted = fences.admit(volume).await;
        let fenced = admitted.map_err(|Shut(why)| ProposeError::Fenced(why))?;
        let applied = self.log(item).await?;
        // It may have got a fence store, or lost the marker, meanwhile.
        if (fenced || fences.is_fenced(volume)) && !fences.may_answer(volume).await {
            return Err(ProposeError::Unknown);
        }
        Ok(applied)
    }

    /// Proposes a command that changes what the nodes keep beside the records.
    pub(crate) async fn propose_local(&self, op: Op) -> Result<Proposed, ProposeError> {
        let item = Item::Local(v1::LocalCommand { op: Some(op) });
        self.propose(item).await
    }

    /// What fence stores say.
    pub fn fences(&self) -> &Fences {
        &self.shared.fences
    }

    async fn log(&self, item: Item) -> Result<Proposed, ProposeError> {
        let (waiter, reply) = oneshot::channel();
        let (wait, formed) = {
            let mut queue = self.shared.queue.lock();
            let item = v1::LogItem {
                time: self.shared.clock.stamp().0,
                level: crate::levels::of(&item),
                item: Some(item),
            };
            let bytes = item.encoded_len();
            queue.waiting.push_back(Waiting {
                item,
                bytes,
                waiter,
            });
            (queue.arrived(Instant::now()), queue.form())
        };
        if let Some(wait) = wait {
            self.shared.time(wait);
        }
        if formed {
            self.shared.start();
        }
        // Dropped without an answer: openraft stopped.
        reply.await.unwrap_or(Err(ProposeError::Unknown))
    }
}

impl Queue {
    /// What to send now, if there is something and the pipeline has room.
    fn next_batch(&mut self) -> Option<Vec<Waiting>> {
        let gather = &mut self.gather;
        // One at a time while callers come back together; else what comes in between would wait for a whole round.
        let has_room =
            self.in_flight < ENTRIES_IN_FLIGHT_MAX && (gather.skips > 0 || self.awaited == 0);
        if self.waiting.is_empty() || !has_room || self.waiting.len() < gather.expected {
            return None;
        }
        if std::mem::take(&mut gather.expected) > 0 {
            gather.penalty = 0;
        }
        let mut bytes = 0;
        let mut items = 0;
        for waiting in self.waiting.iter().take(BATCH_ITEMS_MAX) {
            bytes += waiting.bytes;
            if items > 0 && bytes > BATCH_BYTES_MAX {
                break;
            }
            items += 1;
        }
        self.in_flight += 1;
        let batch: Vec<Waiting> = self.waiting.drain(..items).collect();
        self.awaited += usize::from(batch.iter().any(|it| may_return(&it.item)));
        Some(batch)
    }

    /// Forms the next entry, if it is time to: then it is to be sent.
    fn form(&mut self) -> bool {
        let batch = self.next_batch();
        let formed = batch.is_some();
        self.formed.extend(batch);
        formed
    }

    /// The entry to send now; [`Queue::sent`] says that it was.
    fn take_formed(&mut self) -> Option<Vec<Waiting>> {
        if self.is_sending {
            return None;
        }
        let batch = self.formed.pop_front()?;
        self.is_sending = true;
        Some(batch)
    }

    /// openraft has the entry that was taken. The next one.
    fn sent(&mut self) -> Option<Vec<Waiting>> {
        self.is_sending = false;
        self.take_formed()
    }

    /// An entry is done and `callers` that may return were answered. `Some`: the next one waits for them; call
    /// [`Shared::time`] with this.
    fn completed(&mut self, callers: usize, took: Duration, now: Instant) -> Option<u64> {
        self.in_flight -= 1;
        self.awaited -= usize::from(callers > 0);
        let gather = &mut self.gather;
        if gather.skips > 0 {
            gather.skips -= 1;
            return None;
        }
        let here = self.waiting.len();
        let expected = (callers + here).min(BATCH_ITEMS_MAX);
        if self.awaited > 0 || expected < 2 || here >= expected {
            return None;
        }
        gather.expected = expected;
        gather.patience = took.clamp(GATHER_MAX, GATHER_EXTENDED_MAX);
        gather.wait += 1;
        // Time in which nobody is held back costs nothing. Callers that first look a name up take
        // longer to come back than the wait lasts, but they come back together.
        gather.first_by = (here == 0).then(|| now + 2 * gather.patience);
        (here > 0).then(|| gather.begin(here))
    }

    /// An item has been queued. `Some`: it starts the wait, as in [`Queue::completed`].
    fn arrived(&mut self, now: Instant) -> Option<u64> {
        let gather = &mut self.gather;
        if now > gather.first_by.take()? {
            gather.expected = 0;
            return None;
        }
        Some(gather.begin(self.waiting.len()))
    }

    /// How much longer a wait goes on that has lasted for [`GATHER_MAX`].
    fn extension(&self, wait: u64) -> Duration {
        let gather = &self.gather;
        match gather.wait == wait && gather.expected > 0 && self.waiting.len() < gather.worth {
            true => gather.patience - GATHER_MAX,
            false => Duration::ZERO,
        }
    }

    /// A wait is over. If most are still missing it was in vain, and is tried less often.
    fn waited(&mut self, wait: u64) {
        let gather = &mut self.gather;
        if gather.wait != wait || gather.expected == 0 {
            return;
        }
        gather.expected = 0;
        if self.waiting.len() < gather.worth {
            gather.penalty = (2 * gather.penalty).clamp(1, GATHER_SKIPS_MAX);
            gather.skips = gather.penalty;
        }
    }
}

impl Shared {
    /// Sends without depending on the caller, who may be dropped at any await: others' items are in the entry.
    fn start(self: &Arc<Self>) {
        let mut sending = Box::pin(self.clone().send_formed());
        // Nearly always there is room, and it is sent without a task switch.
        if sending.as_mut().now_or_never().is_none() {
            self.runtime.spawn_boxed(sending);
        }
    }

    /// Ends a wait for callers when its time is over.
    fn time(self: &Arc<Self>, wait: u64) {
        let (shared, began) = (self.clone(), tokio::time::Instant::now());
        self.runtime.spawn_boxed(async move {
            tokio::time::sleep_until(began + GATHER_MAX).await;
            let extension = shared.queue.lock().extension(wait);
            tokio::time::sleep_until(began + GATHER_MAX + extension).await;
            let formed = {
                let mut queue = shared.queue.lock();
                queue.waited(wait);
                queue.form()
            };
            if formed {
                shared.start();
            }
        });
    }

    /// Sends what is formed, one after the other, unless somebody is at it: he goes on with it.
    async fn send_formed(self: Arc<Self>) {
        let mut next = self.queue.lock().take_formed();
        while let Some(batch) = next {
            self.send(batch).await;
            next = self.queue.lock().sent();
        }
    }

    async fn send(self: &Arc<Self>, batch: Vec<Waiting>) {
        let (items, waiters): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|waiting| (waiting.item, waiting.waiter))
            .unzip();
        let mut in_flight = InFlight {
            callers: items.iter().filter(|it| may_return(it)).count(),
            waiters,
            sent: Instant::now(),
            shared: Arc::downgrade(self),
        };
        let data = LogData::new(v1::LogBatch { items });
        let responder = OnComplete::new(move |outcome: ClientWriteResult<TypeConfig>| {
            in_flight.answer(outcome.map(|response| response.data.0).map_err(refusal));
        });
        if let Err(fatal) = self.raft.client_write_ff(data, Some(responder)).await {
            // The responder went with the message; its waiters see `Unknown`.
            tracing::warn!(%fatal, "a proposal failed because Raft has stopped");
        }
    }
}

/// An entry on its way. Dropped, answered or not, it makes room for the next.
struct InFlight {
    waiters: Vec<Waiter>,
    /// How many of them [`may_return`].
    callers: usize,
    sent: Instant,
    shared: Weak<Shared>,
}

impl InFlight {
    fn answer(&mut self, outcome: Result<Vec<Proposed>, ProposeError>) {
        let waiters = std::mem::take(&mut self.waiters);
        match outcome {
            Ok(replies) => {
                debug_assert_eq!(replies.len(), waiters.len());
                for (waiter, reply) in waiters.into_iter().zip(replies) {
                    // A caller that no longer waits is no error.
                    waiter.send(Ok(reply)).ok();
                }
            }
            Err(error) => {
                for waiter in waiters {
                    waiter.send(Err(error.clone())).ok();
                }
            }
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let (wait, formed) = {
            let mut queue = shared.queue.lock();
            let wait = queue.completed(self.callers, self.sent.elapsed(), Instant::now());
            (wait, queue.form())
        };
        if let Some(wait) = wait {
            shared.time(wait);
        }
        if formed {
            // Encoding and sending must not hold up the apply task, on which this usually runs.
            let runtime = shared.runtime.clone();
            runtime.spawn_boxed(shared.send_formed());
        }
    }
}

/// Whom a refusal of openraft names.
pub(crate) fn forwarded(forward: ForwardToLeader<TypeConfig>) -> Option<Peer> {
    Some(Peer {
        id: NodeId(forward.leader_id?),
        address: forward.leader_node?.address,
    })
}

fn refusal(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader {
            leader: forwarded(forward),
        },
        // The entry was appended here and replaced by another leader's log; elsewhere it may have been committed.
        ClientWriteError::LogEntryDiscarded(_) => ProposeError::Unknown,
        error @ (ClientWriteError::ChangeMembershipError(_)
        | ClientWriteError::PreconditionFailed(_)) => ProposeError::Fatal(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Queue {
        /// A caller comes; its answer is nobody's matter here.
        fn push(&mut self, bytes: usize) {
            self.push_op(bytes, None);
        }

        fn push_op(&mut self, bytes: usize, op: Option<v1::command::Op>) {
            let command = v1::Command {
                session: 1,
                op,
                ..Default::default()
            };
            self.waiting.push_back(Waiting {
                item: v1::LogItem {
                    item: Some(Item::Command(command)),
                    ..Default::default()
                },
                bytes,
                waiter: oneshot::channel().0,
            });
        }

        /// An entry completes, and the time until the first caller comes back is negligible.
        fn done(&mut self, callers: usize) -> Option<u64> {
            let now = Instant::now();
            let wait = self.completed(callers, Duration::ZERO, now);
            wait.or_else(|| self.arrived(now))
        }

        /// How many items the entry has that is sent when so many callers have come.
        fn come(&mut self, callers: usize) -> Option<usize> {
            for _ in 0..callers {
                self.push(1);
            }
            self.next_batch().map(|batch| batch.len())
        }
    }

    #[test]
    fn callers_that_come_back_share_an_entry() {
        let mut queue = Queue::default();
        assert_eq!(queue.come(1), Some(1));
        assert_eq!(queue.come(3), None, "an entry is under way");
        let wait = queue.done(1).expect("three wait, one was answered");
        assert_eq!(queue.come(0), None, "the fourth is likely to come back");
        assert_eq!(queue.come(1), Some(4));
        queue.waited(wait);
        assert_eq!(queue.gather.penalty, 0, "it was not in vain");
        assert!(queue.done(4).is_some());
        assert_eq!(queue.come(4), Some(4));
    }

    #[test]
    fn entries_are_sent_in_the_order_in_which_they_were_formed() {
        let mut queue = Queue::default();
        queue.gather.skips = 9;
        let form = |queue: &mut Queue, bytes| {
            queue.push(bytes);
            assert!(queue.form());
        };
        let first = |batch: Option<Vec<Waiting>>| batch.map(|batch| batch[0].bytes);
        // Whoever is to send the first has not begun when the second comes.
        form(&mut queue, 1);
        form(&mut queue, 2);
        assert_eq!(first(queue.take_formed()), Some(1));
        form(&mut queue, 3);
        assert_eq!(first(queue.take_formed()), None, "it is not sent yet");
        assert_eq!(first(queue.sent()), Some(2));
        assert_eq!(first(queue.sent()), Some(3));
        assert_eq!(first(queue.sent()), None);
    }

    #[test]
    fn the_wait_starts_with_the_first_caller_and_is_extended_only_while_most_are_missing() {
        let (mut queue, now, took) = (Queue::default(), Instant::now(), 3 * GATHER_MAX);
        assert_eq!(queue.come(3), Some(3));
        assert_eq!(queue.completed(3, took, now), None);
        assert_eq!(queue.come(1), None);
        let wait = queue.arrived(now + took).expect("it is the first");
        assert_eq!(queue.extension(wait), 2 * GATHER_MAX);
        assert_eq!(queue.come(1), None);
        assert_eq!(queue.arrived(now + took), None);
        assert_eq!(queue.extension(wait), Duration::ZERO);
        assert_eq!(queue.come(1), Some(3));
    }

    #[test]
    fn a_caller_that_comes_after_a_pause_does_not_wait() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        assert_eq!(queue.come(2), Some(2));
        assert_eq!(queue.completed(2, Duration::from_secs(1), now), None);
        queue.push(1);
        assert_eq!(queue.arrived(now + 3 * GATHER_EXTENDED_MAX), None);
        assert_eq!(queue.come(0), Some(1));
    }

    #[test]
    fn a_create_waits_neither_for_the_commit_of_an_upload_nor_for_its_caller() {
        let mut queue = Queue::default();
        let commit = v1::Commit {
            segments: vec![v1::Segment::default()],
            ..Default::default()
        };
        queue.push_op(1, Some(v1::command::Op::Commit(commit)));
        assert_eq!(queue.come(0), Some(1));
        assert_eq!(queue.come(1), Some(1), "it overlaps the commit");
        assert_eq!(queue.done(0), None);
        assert_eq!(queue.done(1), None);
        assert_eq!(queue.come(1), Some(1));
    }

    #[test]
    fn a_caller_alone_never_waits() {
        let mut queue = Queue::default();
        for _ in 0..3 {
            assert_eq!(queue.come(1), Some(1));
            assert_eq!(queue.done(1), None);
        }
    }

    #[test]
    fn waiting_in_vain_is_tried_less_and_less_often() {
        let mut queue = Queue::default();
        let mut rounds = Vec::new();
        for round in 0..40 {
            assert!(queue.come(3).is_some(), "round {round}");
            if let Some(wait) = queue.done(3) {
                rounds.push(round);
                assert_eq!(queue.come(1), None);
                queue.waited(wait);
                assert_eq!(queue.come(0), Some(1), "nobody waits for longer");
                assert_eq!(queue.done(1), None);
            }
        }
        // The entry of one that came counts as one that did not wait.
        assert_eq!(rounds, [0, 1, 3, 7, 15, 31]);
        // Meanwhile entries overlap.
        assert_eq!(queue.come(1), Some(1));
        assert_eq!(queue.come(1), Some(1));
    }

    #[test]
    fn a_wait_that_brought_most_of_them_was_not_in_vain() {
        let mut queue = Queue::default();
        assert_eq!(queue.come(4), Some(4));
        let wait = queue.done(4).expect("four were answered");
        assert_eq!(queue.come(2), None);
        queue.waited(wait);
        assert_eq!(queue.come(0), Some(2));
        assert!(queue.done(2).is_some());
    }
}
