//! Notices that the leader's process is gone, and stands for election at once instead of after the timers.
//!
//! A process that dies takes its connections and its listening socket with it, and the machine it ran on says so: appends break
//! off, and connecting is refused. A follower that sees both gives up the promise it made to that leader (not to vote for
//! another while the leader's lease runs) and asks whether the others would vote for it; they grant that only if they gave up
//! theirs. A leader that one follower can't reach thus stays. A machine or network that is gone says nothing: that is what the
//! timers are for.
//!
//! An election can fail: votes split, or a candidate whose pre-vote was granted just before another
//! one won deposes that winner. Neither a new term nor a winner therefore ends the watch. It lasts as
//! long as the timers would take, and does nothing while this node follows a successor or leads.
//!
//! Promises to a leader are what lease reads rely on, so nothing is given up where those are configured. Everything else relies
//! on majorities alone.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, join, join_all};
use openraft::RaftNetworkV2;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::TransferLeaderRequest;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Raft;
use super::network::Dialer;
use super::types::{TypeConfig, Vote};
use crate::leadership::{Leadership, Peer};

/// A dying process closes its connections and its listener one after the other: asked this often, at this distance.
const PROBES: u32 = 5;
const PROBE_EVERY: Duration = Duration::from_millis(20);
/// A refusal comes at once; silence is no refusal.
const PROBE_WAIT: Duration = Duration::from_millis(200);

/// Followers stand one after the other, in the order of their ids, so that they do not split the votes: each gives the one
/// before it so much time to be elected. A vote is two round trips and a sync.
const TURN: Duration = Duration::from_millis(40);
/// The others need a moment to notice, too.
const NOTICE: Duration = Duration::from_millis(10);
/// The turn once an election has begun. It doubles with each further term, so that it soon exceeds
/// what an election takes on slow disks and links, and candidates stop interrupting each other.
const RETRY_TURN: Duration = Duration::from_millis(250);
const DOUBLINGS_MAX: u64 = 6;

/// Told by whoever serves appends: one of the streams has ended.
#[derive(Clone, Default)]
pub struct AppendEnds {
    notify: Arc<Notify>,
}

impl AppendEnds {
    /// Tells when it is dropped.
    pub fn guard(&self) -> EndGuard {
        EndGuard {
            notify: self.notify.clone(),
        }
    }
}

/// Belongs to one append stream.
pub struct EndGuard {
    notify: Arc<Notify>,
}

impl Drop for EndGuard {
    fn drop(&mut self) {
        self.notify.notify_one();
    }
}

/// The task.
pub struct DepartureWatch {
    /// openraft.
    pub raft: Raft,
    /// Who leads.
    pub leadership: watch::Receiver<Leadership>,
    /// When to look.
    pub ends: AppendEnds,
}

/// A leader whose process has exited.
#[derive(Clone, Copy)]
struct Departed {
    id: u64,
    term: u64,
}

impl DepartureWatch {
    /// Until cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.watch(None)).await;
    }

    /// Like [`Self::run`], and tells the other nodes if this one wins and is deposed again.
    pub(crate) async fn run_with(self, dialer: Dialer, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.watch(Some(&dialer))).await;
    }

    async fn watch(self, dialer: Option<&Dialer>) {
        // The lease and the longest election timeout: after that, the timers are no slower.
        let timers = 2 * Duration::from_millis(self.raft.config().election_timeout_max);
        let mut departed = self.next_departure().await;
        loop {
            tracing::info!(leader = departed.id, "the leader's process has exited");
            let mut next = pin!(self.next_departure());
            departed = tokio::select! {
                next = &mut next => next,
                stood = timeout(timers, self.stand(departed, dialer)) => {
                    if let Ok(Err(fatal)) = stood {
                        tracing::warn!(%fatal, "cannot start an election");
                    }
                    next.await
                }
            };
        }
    }

    async fn next_departure(&self) -> Departed {
        loop {
            self.ends.notify.notified().await;
            let now = self.leadership.borrow().clone();
            if let Leadership::Follower {
                leader: Some(leader),
                term,
            } = now
                && is_gone(&leader).await
            {
                let id = leader.id.0;
                return Departed { id, term };
            }
        }
    }

    /// Stands whenever there is no successor and no election has advanced until this node's turn.
    /// Returns only if this node is not a voter.
    async fn stand(
        &self,
        departed: Departed,
        dialer: Option<&Dialer>,
    ) -> Result<(), Fatal<TypeConfig>> {
        // As if the leader had handed over to itself: the lease of exactly this vote ends, nothing else happens.
        let ended = Vote::new_committed(departed.term, departed.id);
        while let Some((turn, turns)) = self.turn(departed) {
            let release = TransferLeaderRequest::new(ended, departed.id, None);
            // Only the target of a transfer can reject it.
            let _accepted = self.raft.handle_transfer_leader(release).await?;
            let vote = self.vote().await?;
            let term = vote.leader_id.term;
            if vote.committed && vote != ended {
                sleep(RETRY_TURN).await;
                continue;
            }
            let (first, length) = match term.saturating_sub(departed.term) {
                0 => (NOTICE, TURN),
                elections => {
                    let length = RETRY_TURN * (1 << (elections - 1).min(DOUBLINGS_MAX));
                    (length, length)
                }
            };
            let mine = first + length * turn;
            let resigned = dialer.map(|dialer| self.resign(dialer, departed, term, mine));
            join(sleep(mine), OptionFuture::from(resigned)).await;
            if self.vote().await? == vote {
                self.raft.trigger().elect(true).await?;
                sleep(length * (turns - turn)).await;
            }
        }
        Ok(())
    }

    /// This waits for a vote that is being synced, while the metrics would show the previous one.
    async fn vote(&self) -> Result<Vote, Fatal<TypeConfig>> {
        self.raft.with_raft_state(|state| *state.vote_ref()).await
    }

    /// Ends the leases that this node may have won since the departure and before `term`, which it
    /// has reached. Its followers would otherwise reject every candidate, including this node.
    async fn resign(&self, dialer: &Dialer, departed: Departed, term: u64, within: Duration) {
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let own = metrics.id;
        let nodes = metrics.membership_config.nodes();
        let mut calls = Vec::new();
        for (&id, node) in nodes.filter(|(id, _)| ![own, departed.id].contains(id)) {
            for past in departed.term + 1..term {
                calls.push(async move {
                    let release =
                        TransferLeaderRequest::new(Vote::new_committed(past, own), own, None);
                    let mut peer = dialer.clone().new_client(id, node).await;
                    if let Err(error) = peer.transfer_leader(release, RPCOption::new(within)).await
                    {
                        // The next round tries again.
                        tracing::debug!(node = id, %error, "cannot end the lease of a past term");
                    }
                });
            }
        }
        join_all(calls).await;
    }

    /// Which turn is this node's, from 0, and how many there are; `None` if it is not a voter.
    fn turn(&self, departed: Departed) -> Option<(u32, u32)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let voters: BTreeSet<u64> = metrics
            .membership_config
            .voter_ids()
            .filter(|id| *id != departed.id)
            .collect();
        let turn = voters.iter().position(|id| *id == metrics.id)?;
        let count = |n: usize| u32::try_from(n).ok();
        Some((count(turn)?, count(voters.len())?))
    }
}

/// Whether nothing listens at the leader's address any more, as its machine itself says.
async fn is_gone(leader: &Peer) -> bool {
    for _ in 0..PROBES {
        let connect = async {
            let addresses = meta_transport::names::resolve(&leader.address).await?;
            TcpStream::connect(addresses.as_slice()).await
        };
        match timeout(PROBE_WAIT, connect).await {
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => return true,
            // It listens still, its closing listener has reset the connection, or nobody answers.
            Ok(_) | Err(_) => sleep(PROBE_EVERY).await,
        }
    }
    false
}
