//! Linearizable reads: all callers that wait share one quorum round, and only rounds that began after a caller arrived
//! count for it.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use heliofs_proto::clock::BootInstant;
use heliofs_proto::planted::Bug;
use heliofs_proto::task::spawn_boxed;
pub use meta_leader::ReadError;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::metrics::WaitError;
use openraft::{LinearizerOption, ReadPolicy};
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter};
use tokio::sync::oneshot;

use crate::config::ReadMode;
use crate::proposer::forwarded;
use crate::raft::Raft;
use crate::raft::failures::why_stopped;
use crate::raft::network::Peers;
use crate::raft::quorum::is_acknowledged_within;
use crate::raft::types::LogId;

/// How long a poll waits for the round of other callers, who may have given up.
const POLL_PATIENCE: Duration = Duration::from_millis(25);

type Waiter = oneshot::Sender<Result<(), ReadError>>;

#[derive(Default)]
struct Rounds {
    running: bool,
    /// Callers that arrived while a round was running: it began too early for them.
    waiting: Vec<Waiter>,
    /// One of them has asked for a round. Until then, they wait for somebody else's.
    is_requested: bool,
    /// The number of the round that `waiting` will share.
    next: u64,
}

impl Rounds {
    /// Adds a caller, and returns the number of its round.
    fn join(&mut self, waiter: Waiter) -> u64 {
        self.waiting.push(waiter);
        self.next
    }

    /// Asks for a round unless it has begun, and returns whether the caller must start the task
    /// that runs them.
    fn request(&mut self, round: u64) -> bool {
        if round != self.next {
            return false;
        }
        self.is_requested = true;
        !std::mem::replace(&mut self.running, true)
    }

    /// The callers of the next round. `None`: the task must end.
    fn begin(&mut self) -> Option<Vec<Waiter>> {
        self.running = std::mem::take(&mut self.is_requested) && !self.waiting.is_empty();
        self.next += u64::from(self.running);
        self.running.then(|| std::mem::take(&mut self.waiting))
    }
}

/// Rounds that were run, for the metrics.
pub(crate) struct RoundCounts {
    /// How long each took, failed ones included.
    pub(crate) seconds: Histogram,
    /// Rounds that failed: no leader, no quorum.
    pub(crate) failed: IntCounter,
}

struct Shared {
    raft: Raft,
    peers: Peers,
    mode: ReadMode,
    round_max: Duration,
    sleeps: Mutex<Sleeps>,
    counts: OnceLock<RoundCounts>,
    rounds: Mutex<Rounds>,
}

/// openraft measures the leader's lease with a clock that stands still while the machine sleeps.
struct Sleeps {
    /// When it was last looked, by both clocks.
    looked: (Instant, BootInstant),
    woke: Option<Instant>,
}

/// Between two looks at two clocks.
const LOOK_MAX: Duration = Duration::from_millis(50);

impl Sleeps {
    fn new() -> Self {
        Self {
            looked: (Instant::now(), BootInstant::now()),
            woke: None,
        }
    }

    /// Whether the machine has slept less than `lease` ago: what was leased before seems to last.
    fn woke_within(&mut self, lease: Duration) -> bool {
        let now = (Instant::now(), BootInstant::now());
        let awake = now.0.saturating_duration_since(self.looked.0);
        let all = now.1.saturating_duration_since(self.looked.1);
        if all > awake + LOOK_MAX {
            self.woke = Some(now.0);
        }
        self.looked = now;
        self.woke.is_some_and(|woke| woke.elapsed() < lease)
    }
}

/// Makes reads of this node's state linearizable; cheap to clone.
#[derive(Clone)]
pub struct ReadGate {
    shared: Arc<Shared>,
}

impl ReadGate {
    /// `round_max` bounds one round.
    pub fn new(raft: Raft, peers: Peers, mode: ReadMode, round_max: Duration) -> Self {
        Self {
            shared: Arc::new(Shared {
                raft,
                peers,
                mode,
                round_max,
                sleeps: Mutex::new(Sleeps::new()),
                counts: OnceLock::new(),
                rounds: Mutex::default(),
            }),
        }
    }

    /// Whether a quorum has confirmed this leader within the time that a round may take.
    pub(crate) fn has_quorum(&self) -> bool {
        is_acknowledged_within(&self.shared.raft, self.shared.round_max)
    }

    /// Counts rounds from now on; the first call wins.
    pub(crate) fn count(&self, counts: RoundCounts) {
        // A second one would be a second set of metrics for one node.
        self.shared.counts.set(counts).ok();
    }

    /// Returns once this node's state holds everything that was acknowledged anywhere before the call. Works on the leader
    /// and, by asking it, on followers.
    pub async fn linearizable(&self) -> Result<(), ReadError> {
        self.linearizable_with(Duration::ZERO).await
    }

    /// The same for what every client asks periodically. If others are waiting for a round, as the
    /// pings of a fleet nearly always are, this shares it without making it begin earlier.
    pub(crate) async fn linearizable_for_poll(&self) -> Result<(), ReadError> {
        let is_alone = self.shared.rounds.lock().waiting.is_empty();
        let patience = if is_alone {
            Duration::ZERO
        } else {
            POLL_PATIENCE
        };
        self.linearizable_with(patience).await
    }

    /// The same, but waits up to `patience` for another caller's round before it asks for one.
    pub(crate) async fn linearizable_with(&self, patience: Duration) -> Result<(), ReadError> {
        if Bug::StaleReads.is_planted() {
            return Ok(());
        }
        if self.shared.mode == ReadMode::LeaderLease
            // Not shorter than the lease.
            && !self.shared.sleeps.lock().woke_within(self.shared.round_max)
            && let Some(outcome) = self.shared.by_lease().await
        {
            return outcome;
        }
        let (waiter, mut answer) = oneshot::channel();
        let stopping = || ReadError::Fatal("the runtime is shutting down".to_owned());
        let round = self.shared.rounds.lock().join(waiter);
        if !patience.is_zero()
            && let Ok(outcome) = tokio::time::timeout(patience, &mut answer).await
        {
            return outcome.map_err(|_| stopping())?;
        }
        let begin = self.shared.rounds.lock().request(round);
        if begin {
            // A task of its own: the round must go on for the others when this caller gives up.
            let shared = self.shared.clone();
            spawn_boxed(async move { shared.run_rounds().await });
        }
        answer.await.map_err(|_| stopping())?
    }

    /// Runs one round for a health check. No client waits for it, and the metrics do not count it.
    pub(crate) async fn probe(&self) -> Result<(), ReadError> {
        self.shared.round().await
    }

    /// The log index up to which a read that arrived before this call must wait; only the leader knows.
    pub(crate) async fn read_index(&self) -> Result<LogId, ReadError> {
        self.shared.confirm(ReadPolicy::ReadIndex).await
    }
}

impl Shared {
    async fn run_rounds(&self) {
        loop {
            let waiting = self.rounds.lock().begin();
            let Some(waiting) = waiting else { return };
            let began = Instant::now();
            let outcome = self.round().await;
            if let Some(counts) = self.counts.get() {
                counts.seconds.observe(began.elapsed().as_secs_f64());
                counts.failed.inc_by(u64::from(outcome.is_err()));
            }
            for waiter in waiting {
                // A caller that gave up is no error.
                waiter.send(outcome.clone()).ok();
            }
        }
    }

    /// Ends when this node's state holds everything that was acknowledged anywhere before the call.
    async fn round(&self) -> Result<(), ReadError> {
        let log_id = match self.confirm(ReadPolicy::ReadIndex).await {
            Err(ReadError::NoLeader {
                leader: Some(leader),
            }) => self.peers.read_index(leader.id.0, self.round_max).await?,
            other => other?,
        };
        self.applied(log_id.index).await
    }

    /// `None`: there is no lease to rely on, a round is needed.
    async fn by_lease(&self) -> Option<Result<(), ReadError>> {
        match self.confirm(ReadPolicy::LeaseRead).await {
            Ok(log_id) => Some(self.applied(log_id.index).await),
            Err(ReadError::Fatal(why)) => Some(Err(ReadError::Fatal(why))),
            Err(ReadError::NoLeader { .. } | ReadError::NoQuorum) => None,
        }
    }

    async fn confirm(&self, policy: ReadPolicy) -> Result<LogId, ReadError> {
        let option = match policy {
            ReadPolicy::ReadIndex => {
                LinearizerOption::from(policy).with_wait_timeout(self.round_max)
            }
            ReadPolicy::LeaseRead => LinearizerOption::from(policy),
        };
        match self.raft.get_read_log_id(option).await {
            Ok((read, _)) => Ok(*read.log_id()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ReadError::NoLeader {
                    leader: forwarded(forward),
                })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(ReadError::NoQuorum)
            }
            Err(RaftError::Fatal(fatal)) => Err(ReadError::Fatal(why_stopped(&fatal))),
        }
    }

    async fn applied(&self, index: u64) -> Result<(), ReadError> {
        // This is the usual case, and waiting would copy all of the metrics and set a timer.
        let last_applied = || self.raft.data_metrics().borrow_watched().last_applied;
        loop {
            let applied = last_applied();
            if applied.is_some_and(|applied| applied.index >= index) {
                return Ok(());
            }
            let wait = self.raft.wait(Some(self.round_max));
            match wait.applied_index_at_least(Some(index), "read").await {
                Ok(_) => return Ok(()),
                // A leader with a backlog is only slow. An error would end all of its streams.
                Err(WaitError::Timeout(..))
                    if self.raft.is_leader() && last_applied() > applied => {}
                Err(WaitError::Timeout(..)) => return Err(ReadError::NoQuorum),
                Err(WaitError::ShuttingDown) => {
                    return Err(ReadError::Fatal("shutting down".to_owned()));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patient_callers_share_the_next_round_that_somebody_asks_for() {
        let mut rounds = Rounds::default();
        rounds.waiting.push(oneshot::channel().0);
        assert!(rounds.request(0));
        assert_eq!(rounds.begin().unwrap().len(), 1);
        rounds.waiting.resize_with(3, || oneshot::channel().0);
        assert!(rounds.begin().is_none());
        assert!(rounds.request(1));
        assert_eq!(rounds.begin().unwrap().len(), 3);
        rounds.waiting.push(oneshot::channel().0);
        assert!(!rounds.request(2), "the task is still running");
        assert_eq!(rounds.begin().unwrap().len(), 1);
        assert!(rounds.begin().is_none());
    }

    #[test]
    fn a_caller_whose_patience_ends_during_its_round_causes_no_further_round() {
        let mut rounds = Rounds::default();
        let first = rounds.join(oneshot::channel().0);
        let second = rounds.join(oneshot::channel().0);
        assert!(rounds.request(first));
        assert_eq!(rounds.begin().unwrap().len(), 2);
        let later = rounds.join(oneshot::channel().0);
        assert!(!rounds.request(second));
        assert!(rounds.begin().is_none());
        assert!(rounds.request(later));
        assert_eq!(rounds.begin().unwrap().len(), 1);
    }

    #[test]
    fn a_leader_that_slept_does_not_trust_its_lease() {
        let lease = Duration::from_secs(60);
        let mut sleeps = Sleeps::new();
        assert!(!sleeps.woke_within(lease));
        BootInstant::sleep(Duration::from_secs(5));
        assert!(sleeps.woke_within(lease));
        assert!(sleeps.woke_within(lease), "it may not have been renewed");
        // As if a whole lease had passed since then.
        sleeps.woke = Some(sleeps.woke.unwrap().checked_sub(lease).unwrap());
        assert!(!sleeps.woke_within(lease));
    }
}
