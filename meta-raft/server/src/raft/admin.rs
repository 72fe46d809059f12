//! Forms, grows and shrinks the cluster, moves its leader, tells how it is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use heliofs_proto::ids::{ClusterId, NodeId};
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::admin_client::AdminClient;
use heliofs_proto::v1::{self, local_command::Op};
use meta_core::limits::{CORE_LEVEL_MAX, core_level_known};
use meta_transport::tls::Tls;
use meta_transport::{Certificate, Refusal};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, InitializeError, RaftError};
use openraft::{ChangeMembers, Instant, LogIdOptionExt, LogIndexOptionExt, ServerState};
use tokio::sync::watch;
use tonic::Code;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use super::Raft;
use super::failures::{NoChange, no_change, stopped, why_stopped};
use super::network::Dialer;
use super::types::{LogId, RaftPeer};
use super::wire;
use crate::auth::TokenBearer;
use crate::leadership::{Leadership, Peer};
use crate::proposer::{LocalReply, ProposeError, Proposed, Proposer};
use crate::raft::quorum::QuorumProbe;
use crate::room::Room;
use crate::store::identity::Identity;
use crate::store::{LogStore, State};

/// Electing a leader among healthy nodes takes far less.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Handing over takes far less, too; whoever asks for it waits for 5 s.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);
/// A member that takes longer counts as down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A call that adds a node waits this long for it to catch up before it tells how far that is.
const JOIN_WAIT: Duration = Duration::from_secs(2);
/// A change of the members waits this long for an earlier one, such as that which forms the cluster.
const CHANGE_WAIT: Duration = Duration::from_secs(2);
/// … and looks this often.
const CHANGE_PAUSE: Duration = Duration::from_millis(20);
/// A flush and a checkpoint.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);

/// Why an administrative request failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AdminError {
    /// Only the leader can do this.
    #[error("this node is not the leader")]
    NotLeader {
        /// Who leads, when known.
        leader: Option<Peer>,
    },
    /// The request makes no sense in the cluster's present state.
    #[error("{0}")]
    Refused(String),
    /// Another node or a quorum did not answer; the change may still take effect.
    #[error("{0}")]
    Unavailable(String),
}

/// How far a node is that is added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joining {
    /// It is a voter.
    Votes,
    /// It gets what it lacks.
    CatchingUp {
        /// Entries of the log.
        behind: u64,
    },
}

/// Operations on the cluster; cheap to clone.
#[derive(Clone)]
pub struct RaftAdmin {
    pub(crate) raft: Raft,
    pub(crate) proposer: Proposer,
    pub(crate) dialer: Dialer,
    pub(crate) token: TokenBearer,
    pub(crate) identity: Identity,
    pub(crate) address: String,
    pub(crate) state: State,
    pub(crate) log: LogStore,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) room: Room,
    pub(crate) quorum: QuorumProbe,
    pub(crate) tls: Option<Arc<Tls>>,
    /// See [`super::agreement::Agreement::conflict`].
    pub(crate) conflict: Arc<OnceLock<String>>,
    /// Whether a [`super::formation::Formation`] runs.
    pub(crate) has_peers: Arc<AtomicBool>,
}

fn validity(certificate: &Certificate) -> v1::Validity {
    let seconds = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_or(0, |it| it.as_secs());
    v1::Validity {
        from: seconds(certificate.from),
        until: seconds(certificate.until),
    }
}

pub(super) fn refused(why: impl Into<String>) -> AdminError {
    AdminError::Refused(why.into())
}

pub(super) fn unavailable(error: impl std::fmt::Display) -> AdminError {
    AdminError::Unavailable(error.to_string())
}

/// See [`RaftAdmin::client`].
pub(crate) type PeerClient = AdminClient<InterceptedService<Channel, TokenBearer>>;

/// Why a call of another node failed.
pub(crate) fn unanswered(address: &str, status: &tonic::Status) -> AdminError {
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => refused(format!(
            "the node at {address} was started with a different token than this cluster's: start \
             it with the same --token-file"
        )),
        Code::Unimplemented => refused(format!(
            "the node at {address} runs an earlier release: upgrade it"
        )),
        Code::InvalidArgument => refused(status.message()),
        _ => unavailable(format!("no answer from {address}")),
    }
}

impl From<ProposeError> for AdminError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader { leader },
            ProposeError::Unknown | ProposeError::Fatal(_) | ProposeError::Fenced(_) => {
                unavailable(error)
            }
        }
    }
}

impl RaftAdmin {
    /// For tests that decide an election.
    #[doc(hidden)]
    pub fn openraft(&self) -> &Raft {
        &self.raft
    }

    /// Forms a cluster of this node alone and gives it an id. Repeating a half-done init completes it.
    pub async fn init(&self) -> Result<ClusterId, AdminError> {
        let peer = RaftPeer::new(&self.address, self.identity.store);
        let members = BTreeMap::from([(self.identity.node, peer)]);
        match self.raft.initialize(members).await {
            Ok(()) => {}
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                if let Some(cluster) = self.state.cluster_id() {
                    return Err(refused(format!(
                        "this node is already part of cluster {cluster}"
                    )));
                }
            }
            Err(RaftError::APIError(InitializeError::NotInMembers(_))) => {
                return Err(unavailable("the node is not in its own initial membership"));
            }
            Err(RaftError::APIError(InitializeError::InvalidMembership(error))) => {
                return Err(refused(error.to_string()));
            }
            Err(RaftError::Fatal(fatal)) => return Err(stopped(fatal)),
        }
        // Requests are routed by this view, which follows that of Raft.
        let mut leadership = self.leadership.clone();
        let leading = leadership.wait_for(|now| now.leading().is_some());
        let waited = tokio::time::timeout(LEADER_TIMEOUT, leading).await;
        if !waited.is_ok_and(|now| now.is_ok()) {
            return Err(unavailable("the node did not become the leader in time"));
        }
        self.assign_cluster_id().await
    }

    /// Gives the cluster an id, unless it has one. Only the leader can do this.
    pub(super) async fn assign_cluster_id(&self) -> Result<ClusterId, AdminError> {
        // Session ids are made of it, so it must not be 0 nor that of another cluster.
        let cluster_id = rand::random::<u32>().max(1);
        let init = Op::ClusterInit(v1::ClusterInit { cluster_id });
        match self.proposer.propose_local(init).await? {
            Proposed::Local(LocalReply::Cluster(cluster)) => Ok(cluster),
            other => Err(unavailable(format!("unexpected response {other:?}"))),
        }
    }

    fn member(&self, id: u64) -> Option<(RaftPeer, bool)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let peer = membership.get_node(&id)?.clone();
        let voter = membership.voter_ids().any(|voter| voter == id);
        Some((peer, voter))
    }

    fn votes(&self, id: NodeId) -> Result<bool, AdminError> {
        let votes = self.member(id.0).map(|(_, voter)| voter);
        votes.ok_or_else(|| refused(format!("node {id} is not a member")))
    }

    fn must_lead(&self) -> Result<(), AdminError> {
        let leadership = self.leadership.borrow();
        match leadership.leading() {
            Some(_) => Ok(()),
            None => Err(AdminError::NotLeader {
                leader: leadership.other_leader().cloned(),
            }),
        }
    }

    /// The node at `address`, which must be node `id`, and its disk.
    async fn identify(
        &self,
        id: NodeId,
        address: &str,
    ) -> Result<(v1::StatusResponse, [u8; 16]), AdminError> {
        let found = self.ask(address).await?;
        if found.node != id.0 {
            return Err(refused(format!(
                "the node at {address} is node {}, not node {id}: specify the address that node \
                 {id} listens on",
                found.node
            )));
        }
        let store = wire::store_from_wire(&found.store_uuid).map_err(unavailable)?;
        Ok((found, store))
    }

    /// The cluster reaches the member `id` at `address` (`host:port`) from now on, where it must run already. Repeating it is needed
    /// until the leader has heard it there.
    pub async fn move_node(&self, id: NodeId, address: &str) -> Result<Joining, AdminError> {
        self.must_lead()?;
        let Some((known, _)) = self.member(id.0) else {
            return Err(refused(format!(
                "node {id} is not a member of the cluster: add it with `heliofs raft add`"
            )));
        };
        let (_, store) = self.identify(id, address).await?;
        if store != known.store {
            return Err(refused(format!(
                "the node at {address} has id {id}, but a different disk than the cluster's node \
                 {id}: start the original node there, with its own data directory"
            )));
        }
        if known.address != address {
            let peer = RaftPeer::new(address, store);
            let moved = ChangeMembers::SetNodes(BTreeMap::from([(id.0, peer)]));
            self.change_members(moved, true).await?;
            tracing::info!(node = %id, from = known.address, to = address, "a node's address has changed");
        }
        if id.0 == self.identity.node {
            return Ok(Joining::Votes);
        }
        self.until_caught_up(id).await
    }

    /// Adds the node at `address` (`host:port`): it becomes a learner, catches up, and then votes. Repeating it continues, and is
    /// needed until it votes.
    pub async fn add_node(&self, id: NodeId, address: &str) -> Result<Joining, AdminError> {
        self.must_lead()?;
        let (found, store) = self.identify(id, address).await?;
        let mine = self.state.cluster_id();
        if found.cluster_id != 0 && Some(ClusterId(found.cluster_id)) != mine {
            return Err(refused(format!(
                "the node at {address} belongs to another cluster, {}",
                found.cluster_id
            )));
        }
        if found.role != "unformed" && self.member(id.0).is_none() {
            // Its log may hold what the cluster has lost since, or has decided otherwise.
            return Err(refused(format!(
                "the node at {address} is a former member that the cluster has left behind: start \
                 it under a new id with an empty data directory"
            )));
        }
        self.add_known_node(id, address, store).await
    }

    /// As [`RaftAdmin::add_node`], without asking the node which disk it has.
    pub async fn add_known_node(
        &self,
        id: NodeId,
        address: &str,
        store: [u8; 16],
    ) -> Result<Joining, AdminError> {
        self.must_lead()?;
        match self.member(id.0) {
            Some((known, _)) if known.store != store => {
                return Err(refused(format!(
                    "node {id} is bound to another disk: the votes and log entries on that disk \
                     are lost with it, so an id is never reused; remove node {id} and add this \
                     one under a new id"
                )));
            }
            Some((known, _)) if known.address != address => {
                return Err(refused(format!(
                    "node {id} is already a member, at {}: if it has moved, use `heliofs raft \
                     move`",
                    known.address
                )));
            }
            Some((_, true)) => return Ok(Joining::Votes),
            Some((_, false)) => {}
            None => {
                // It would count against every quorum, and the new node would answer in its place.
                if let Some(former) = self.members().iter().find(|it| it.address == address) {
                    return Err(refused(format!(
                        "node {} is still a member at {address}: remove it first with `heliofs \
                         raft remove`",
                        former.id
                    )));
                }
                let peer = RaftPeer::new(address, store);
                let learner = ChangeMembers::AddNodes(BTreeMap::from([(id.0, peer)]));
                self.change_members(learner, true).await?;
            }
        }
        let joining = self.until_caught_up(id).await?;
        if joining == Joining::Votes {
            let voters = ChangeMembers::AddVoterIds(BTreeSet::from([id.0]));
            self.change_members(voters, true).await?;
        }
        Ok(joining)
    }

    /// Waits until a member has every entry that the leader has now, for [`JOIN_WAIT`] at most.
    async fn until_caught_up(&self, id: NodeId) -> Result<Joining, AdminError> {
        // The metrics may not show the last commit yet.
        let applied = self.state.applied().0.map(|it| it.index);
        let last = self.last_log_index().max(applied);
        let until = tokio::time::Instant::now() + JOIN_WAIT;
        let mut metrics = self.raft.metrics();
        loop {
            let behind = self.lacks(id.0, last);
            if behind == 0 {
                return Ok(Joining::Votes);
            }
            match tokio::time::timeout_at(until, metrics.changed()).await {
                Ok(changed) => changed.map_err(|_| stopped(Fatal::Stopped))?,
                Err(_) => return Ok(Joining::CatchingUp { behind }),
            }
        }
    }

    /// Waits for an earlier change to end. In a task: of a caller that hangs up half-way a joint configuration would be left. If the
    /// leader dies there, the next change completes it.
    pub(super) async fn change_members(
        &self,
        change: ChangeMembers<u64, RaftPeer>,
        retain: bool,
    ) -> Result<(), AdminError> {
        let until = tokio::time::Instant::now() + CHANGE_WAIT;
        loop {
            let (raft, change) = (self.raft.clone(), change.clone());
            let changed = spawn_boxed(async move { raft.change_membership(change, retain).await });
            let changed = changed.await.map_err(|_| stopped(Fatal::Panicked))?;
            match changed.map_err(no_change) {
                Ok(_) => return Ok(()),
                Err(NoChange::Failed(error)) => return Err(error),
                Err(NoChange::Busy) if tokio::time::Instant::now() < until => {
                    tokio::time::sleep(CHANGE_PAUSE).await;
                }
                Err(NoChange::Busy) => {
                    return Err(refused(
                        "another membership change is in progress: check with `heliofs raft \
                         status` that a majority is running, then try again",
                    ));
                }
            }
        }
    }

    /// The metrics are never borrowed twice at once: if Raft renews them in between, it and the borrower wait for each other.
    fn last_log_index(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().last_log_index
    }

    /// Entries of the leader's log up to `last` that a member lacks.
    fn lacks(&self, id: u64, last: Option<u64>) -> u64 {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|map| map.get(&id));
        let has = matched.copied().flatten().next_index();
        last.next_index().saturating_sub(has)
    }

    /// What the node at `address` says about itself.
    pub(crate) async fn ask(&self, address: &str) -> Result<v1::StatusResponse, AdminError> {
        let mut client = self.client(address).await?;
        let asked = client.status(v1::StatusRequest { brief: true }).await;
        let answer = asked.map_err(|status| unanswered(address, &status))?;
        Ok(answer.into_inner())
    }

    /// Calls another node with this one's token.
    pub(crate) async fn client(&self, address: &str) -> Result<PeerClient, AdminError> {
        let endpoint = self
            .dialer
            .endpoint(address)
            .map_err(|_| refused(format!("`{address}` is not an address: write host:port")))?;
        let connected = self.dialer.connect(endpoint).await;
        let channel = connected.map_err(|error| match Refusal::find(&error) {
            Some(why) => refused(format!(
                "this node cannot connect to {address}: {why}; {}",
                why.advice()
            )),
            None => unavailable(format!("no answer from {address}")),
        })?;
        Ok(AdminClient::with_interceptor(channel, self.token.clone()))
    }

    /// Removes a node, voter or learner; it may be dead. Its id is never used again.
    pub async fn remove_node(&self, id: NodeId) -> Result<(), AdminError> {
        self.must_lead()?;
        let ids = BTreeSet::from([id.0]);
        let change = match self.votes(id)? {
            true => {
                self.expect_majority_without(id).await?;
                ChangeMembers::RemoveVoters(ids)
            }
            false => ChangeMembers::RemoveNodes(ids),
        };
        self.change_members(change, false).await
    }

    /// A membership counts as soon as it is in the log, so one without a majority cannot be undone.
    async fn expect_majority_without(&self, removed: NodeId) -> Result<(), AdminError> {
        let mut voters = self.members();
        voters.retain(|it| it.id != removed && self.votes(it.id).unwrap_or(false));
        let answers = join_all(voters.iter().map(|it| self.responds(it))).await;
        let silent = voters.iter().zip(answers).filter(|(_, responds)| !responds);
        let silent: Vec<String> = silent.map(|(it, _)| it.address.clone()).collect();
        if !silent.is_empty() && 2 * silent.len() >= voters.len() {
            return Err(refused(format!(
                "the cluster would have no majority without node {removed}, because there is no \
                 response from {}; start or remove that first",
                silent.join(", ")
            )));
        }
        Ok(())
    }

    /// A node that has lost its disk, or has stopped, still reports its status, but stores no entry.
    async fn responds(&self, member: &Peer) -> bool {
        member.id.0 == self.identity.node
            || {
                let status =
                    tokio::time::timeout(RESPONSE_TIMEOUT, self.ask(&member.address)).await;
                matches!(status, Ok(Ok(it)) if it.node == member.id.0 && it.role != "unformed" && it.fatal.is_empty())
            }
    }

    /// Hands the lead to another voter and waits until it has it.
    pub async fn transfer(&self, to: NodeId) -> Result<(), AdminError> {
        self.must_lead()?;
        if !self.votes(to)? {
            return Err(refused(format!("node {to} is not a voter")));
        }
        if let Some(member) = self.members().iter().find(|it| it.id == to)
            && !self.responds(member).await
        {
            return Err(refused(format!(
                "no metadata node responded at {}",
                member.address
            )));
        }
        let asked = self.raft.trigger().transfer_leader(to.0).await;
        asked.map_err(stopped)?;
        self.raft
            .wait(Some(TRANSFER_TIMEOUT))
            .current_leader(to.0, "transferred")
            .await
            .map_err(|_| unavailable(format!("node {to} did not become the leader in time")))?;
        Ok(())
    }

    /// Flushes the state; returns the last index that is durable in it.
    pub async fn snapshot(&self) -> Result<u64, AdminError> {
        let Some(applied) = self.state.applied().0 else {
            return Ok(0);
        };
        self.raft.trigger().snapshot().await.map_err(stopped)?;
        self.raft
            .wait(Some(SNAPSHOT_TIMEOUT))
            .metrics(
                |metrics| metrics.snapshot >= Some(applied),
                "snapshot taken",
            )
            .await
            .map_err(|_| unavailable("the node did not finish the snapshot in time"))?;
        Ok(self.state.flushed_index().unwrap_or(0))
    }

    /// Flushes and compacts this node's state; returns the bytes of its tables afterwards.
    pub async fn compact(&self) -> Result<u64, AdminError> {
        let state = self.state.clone();
        tokio::task::spawn_blocking(move || state.compact())
            .await
            .map_err(unavailable)?
            .map_err(unavailable)
    }

    /// This node's view of the cluster; `build` and `sessions` are for the caller to fill in.
    pub fn status(&self) -> v1::StatusResponse {
        let tls = self.tls.as_deref().map(meta_transport::tls::Status::of);
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let unformed = membership.nodes().next().is_none();
        let role = match (&metrics.running_state, metrics.state) {
            (Err(_), _) | (Ok(()), ServerState::Shutdown) => "shutdown",
            (Ok(()), _) if unformed => "unformed",
            (Ok(()), ServerState::Leader) => "leader",
            (Ok(()), ServerState::Follower) => "follower",
            (Ok(()), ServerState::Candidate) => "candidate",
            (Ok(()), ServerState::Learner) => "learner",
        };
        let leader = metrics.current_leader;
        let leader_address = leader
            .and_then(|leader| membership.get_node(&leader))
            .map_or_else(String::new, |peer| peer.address.clone());
        let index = |log_id: Option<LogId>| log_id.map_or(0, |log_id| log_id.index);
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let nodes = membership.nodes().map(|(id, peer)| {
            let matched = metrics.replication.as_ref().and_then(|map| map.get(id));
            let heard = metrics.heartbeat.as_ref().and_then(|map| map.get(id));
            v1::NodeStatus {
                node: *id,
                address: peer.address.clone(),
                voter: voters.contains(id),
                matched_index: index(matched.copied().flatten()),
                heard_ms_ago: heard
                    .and_then(|heard| heard.as_ref())
                    .map(|heard| u64::try_from(heard.elapsed().as_millis()).unwrap_or(u64::MAX)),
            }
        });
        v1::StatusResponse {
            node: self.identity.node,
            cluster_id: self.state.cluster_id().map_or(0, |cluster| cluster.0),
            role: role.to_owned(),
            core_level_max: core_level_known(),
            // Whoever pretends to be of an earlier release is of one without them.
            fences: core_level_known() == CORE_LEVEL_MAX,
            seals: core_level_known() == CORE_LEVEL_MAX,
            leader: leader.unwrap_or(0),
            leader_address,
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            committed_index: index(metrics.local_committed),
            applied_index: index(metrics.last_applied),
            purged_index: index(self.log.purged()),
            flushed_index: self.state.flushed_index().unwrap_or(0),
            snapshot_index: index(metrics.snapshot),
            nodes: nodes.collect(),
            store_uuid: self.identity.store.to_vec().into(),
            fatal: match (self.conflict.get(), &metrics.running_state) {
                (Some(conflict), _) => conflict.clone(),
                (None, Ok(())) => String::new(),
                (None, Err(fatal)) => why_stopped(fatal),
            },
            has_peers: self.has_peers.load(Ordering::Relaxed),
            rot: self.state.rot(),
            short_of_room: self.room.is_short(),
            spare_bytes: Some(self.room.spare_bytes()),
            item_level_max: crate::levels::known(),
            time: Some(meta_leader::clock::now()),
            clock_behind: self.state.clock().behind().as_nanos() as u64,
            certificate: tls.as_ref().and_then(|it| it.own.as_ref()).map(validity),
            authority: tls.as_ref().and_then(|it| it.issuer()).map(validity),
            ..v1::StatusResponse::default()
        }
    }

    /// Who votes, and where it is reached.
    pub(crate) fn voters(&self) -> BTreeMap<u64, String> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let voters = membership.voter_ids();
        voters
            .filter_map(|voter| Some((voter, membership.get_node(&voter)?.address.clone())))
            .collect()
    }

    /// Every member's address, as clients are told.
    pub fn members(&self) -> Vec<Peer> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let nodes = metrics.membership_config.nodes();
        nodes.map(|(id, peer)| peer.to_peer(*id)).collect()
    }
}
