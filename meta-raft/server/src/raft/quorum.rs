//! Finds out whether this node is in contact with a quorum.
//!
//! The Raft role does not tell: a leader keeps its role when its followers are gone, and a follower
//! remembers its leader until an election succeeds. So every node tries a linearizable read once a
//! second, which needs a leader, a quorum, and a state machine that has caught up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::tick::next_tick;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::leadership::Leadership;
use crate::raft::Raft;
use crate::raft::admin::RaftAdmin;
use crate::read_gate::ReadGate;

const PROBE_EVERY: Duration = Duration::from_secs(1);

/// The results of the probe; cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct QuorumProbe(Arc<Mutex<Results>>);

#[derive(Default)]
struct Results {
    succeeded: Option<Instant>,
    /// Since when every probe has failed although this node was the leader.
    failing_as_leader: Option<Instant>,
}

impl QuorumProbe {
    /// Probes until cancelled. A failure is a result, not an error.
    pub(crate) async fn run(
        self,
        reads: ReadGate,
        mut leadership: watch::Receiver<Leadership>,
        cancel: CancellationToken,
    ) {
        let probing = async {
            loop {
                let leads = leadership.borrow_and_update().leading().is_some();
                let succeeded = reads.probe().await.is_ok();
                self.record(leads, succeeded);
                tokio::select! {
                    () = next_tick(PROBE_EVERY) => {}
                    Ok(()) = leadership.changed() => {}
                }
            }
        };
        cancel.run_until_cancelled(probing).await;
    }

    fn record(&self, leads: bool, succeeded: bool) {
        let (mut results, now) = (self.0.lock(), Instant::now());
        if succeeded {
            results.succeeded = Some(now);
        }
        let since = results.failing_as_leader.unwrap_or(now);
        results.failing_as_leader = (leads && !succeeded).then_some(since);
    }
}

/// Whether a quorum has acknowledged this node as its leader within the last `period`.
pub(crate) fn is_acknowledged_within(raft: &Raft, period: Duration) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let acknowledged = metrics.last_quorum_acked.as_ref();
    // The only voter is its own quorum and sends no heartbeats.
    metrics.membership_config.voter_ids().eq([metrics.id])
        || acknowledged.is_some_and(|at| at.elapsed() <= period)
}

impl RaftAdmin {
    /// Why this node cannot count on a quorum; `None` if it can.
    pub(crate) fn quorum_problem(&self) -> Option<&'static str> {
        // Long enough for one failed probe and an election, so that readiness does not flap.
        let grace = 2 * self.dialer.patience() + PROBE_EVERY;
        if self.leadership.borrow().leading().is_none() {
            let succeeded = self.quorum.0.lock().succeeded;
            return succeeded.is_none_or(|at| at.elapsed() > grace).then_some(
                "no quorum: this node cannot reach a leader that has a majority, or has not caught up with it",
            );
        }
        // A new leader is ready as soon as it is acknowledged, without waiting for a probe.
        if !is_acknowledged_within(&self.raft, grace) {
            return Some("no quorum: a majority of the nodes does not respond to this leader");
        }
        let failing = self.quorum.0.lock().failing_as_leader;
        failing
            .is_some_and(|since| since.elapsed() > grace)
            .then_some("this leader cannot complete reads: check its disk and its network latency")
    }
}
