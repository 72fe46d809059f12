//! The state of each metadata node, and which one leads.

use std::time::Duration;

use heliofs_proto::v1::StatusResponse;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError};
use serde::Serialize;

/// The nodes of a metadata cluster.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Nodes {
    /// `None` until the cluster is formed.
    pub cluster_id: Option<u32>,
    /// The leader's id, if a leader responded.
    pub leader: Option<u64>,
    /// The leader's address.
    pub leader_address: Option<String>,
    /// The leader's Raft term.
    pub term: Option<u64>,
    /// The nodes that responded, ordered by id, and then the others.
    pub nodes: Vec<Node>,
}

/// One metadata node.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum Node {
    /// It responded.
    Responding(Box<NodeState>),
    /// It did not respond, or it rejected the request.
    Unreachable {
        /// The address that was tried.
        address: String,
        /// The complete error message.
        error: String,
        /// The cause alone, without the address.
        #[serde(skip)]
        cause: String,
        /// Its id, if the leader knows a node at that address.
        #[serde(skip)]
        node: Option<u64>,
    },
}

/// What a node reports about itself, and what the leader knows about it.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct NodeState {
    /// Its id.
    pub node: u64,
    /// The cluster that it belongs to. `None` until it has joined one.
    pub cluster_id: Option<u32>,
    /// The address at which it responded.
    pub address: String,
    /// `leader`, `follower`, `learner`, `candidate`, `unformed` or `shutdown`.
    pub role: String,
    /// Whether it votes, according to the leader.
    pub voter: Option<bool>,
    /// Its Raft term.
    pub term: u64,
    /// The last entry in its log.
    pub last_log_index: u64,
    /// The last entry that it knows to be committed.
    pub committed_index: u64,
    /// The last entry that it applied.
    pub applied_index: u64,
    /// The last entry whose effects are on disk in the state database.
    pub flushed_index: u64,
    /// The last entry in its latest snapshot.
    pub snapshot_index: u64,
    /// The last entry that it removed from its log.
    pub purged_index: u64,
    /// The last entry that the leader has replicated to it.
    pub matched_index: Option<u64>,
    /// Milliseconds since the leader last heard from it.
    pub heard_ms_ago: Option<u64>,
    /// The identity of its data directory, in hex.
    pub store_uuid: String,
    /// Its release.
    pub build: String,
    /// Whether its disk is nearly full.
    pub short_of_room: bool,
    /// Why it stopped, if it did.
    pub fatal: Option<String>,
    /// How many entries the leader has committed and this node has not applied.
    #[serde(skip)]
    pub entries_behind: Option<u64>,
}

/// Asks every node for its state.
///
/// # Errors
///
/// No node responds.
pub async fn status(cluster: &Cluster) -> Result<Nodes> {
    Ok(Nodes::from_answers(&ask_all(cluster).await?))
}

impl Nodes {
    /// Combines the responses of [`ask_each`].
    pub fn from_answers(answers: &[NodeAnswer]) -> Self {
        let leader = leader(answers);
        let members = leader.map_or(&[][..], |leader| &leader.nodes);
        let nodes = answers.iter().map(|(address, answer)| match answer {
            Ok(status) => {
                // The leader knows nothing about a node of a separate cluster.
                let leader = leader.filter(|it| [0, it.cluster_id].contains(&status.cluster_id));
                let seen = leader
                    .into_iter()
                    .flat_map(|it| &it.nodes)
                    .find(|it| it.node == status.node);
                Node::Responding(Box::new(NodeState {
                    node: status.node,
                    cluster_id: Some(status.cluster_id).filter(|id| *id != 0),
                    address: address.clone(),
                    role: status.role.clone(),
                    voter: seen.map(|seen| seen.voter),
                    term: status.term,
                    last_log_index: status.last_log_index,
                    committed_index: status.committed_index,
                    applied_index: status.applied_index,
                    flushed_index: status.flushed_index,
                    snapshot_index: status.snapshot_index,
                    purged_index: status.purged_index,
                    matched_index: seen.map(|seen| seen.matched_index),
                    heard_ms_ago: seen.and_then(|seen| seen.heard_ms_ago),
                    store_uuid: hex::encode(&status.store_uuid),
                    build: status.build.clone(),
                    short_of_room: status.short_of_room,
                    fatal: (!status.fatal.is_empty()).then(|| status.fatal.clone()),
                    entries_behind: leader
                        .map(|it| it.committed_index.saturating_sub(status.applied_index)),
                }))
            }
            Err(error) => Node::Unreachable {
                address: address.clone(),
                error: error.to_string(),
                cause: match error {
                    ClusterError::NoNode { detail, .. } => detail.clone(),
                    other => other.to_string(),
                },
                node: members
                    .iter()
                    .find(|it| it.address == *address)
                    .map(|it| it.node),
            },
        });
        let responding = answers.iter().filter_map(|(_, it)| it.as_ref().ok());
        Self {
            cluster_id: responding.map(|it| it.cluster_id).find(|id| *id != 0),
            leader: leader.map(|leader| leader.node),
            leader_address: leader.map(|leader| leader.leader_address.clone()),
            term: leader.map(|leader| leader.term),
            nodes: nodes.collect(),
        }
    }

    /// The nodes that responded.
    pub fn responding(&self) -> impl Iterator<Item = &NodeState> {
        self.nodes.iter().filter_map(|node| match node {
            Node::Responding(state) => Some(&**state),
            Node::Unreachable { .. } => None,
        })
    }
}

/// A node's address, and its response or why there is none.
pub type NodeAnswer = (String, Result<StatusResponse, ClusterError>);

/// The leader. If several nodes claim to lead, it is the one with the highest term, because the
/// others have not noticed the election yet.
pub fn leader(answers: &[NodeAnswer]) -> Option<&StatusResponse> {
    answers
        .iter()
        .filter_map(|(_, answer)| answer.as_ref().ok())
        .filter(|status| status.role == "leader")
        .max_by_key(|status| status.term)
}

/// Asks every node for its complete status.
///
/// # Errors
///
/// No node responds.
pub async fn ask_all(cluster: &Cluster) -> Result<Vec<NodeAnswer>> {
    let answers = ask_each(cluster).await;
    if let Some((_, Err(error))) = answers.iter().find(|(_, answer)| answer.is_err())
        && answers.iter().all(|(_, answer)| answer.is_err())
    {
        return Err(error.clone().into());
    }
    Ok(answers)
}

/// Waits while no node that responds belongs to a cluster. Nodes with a list of peers get as long as
/// an election. Others only wait for an operator, unless they have just started with `--init`.
pub(crate) async fn expect_formed(cluster: &Cluster) -> Result<()> {
    let (begun, options) = (tokio::time::Instant::now(), cluster.options());
    loop {
        let answers = ask_each(cluster).await;
        let nodes = || answers.iter().filter_map(|(_, it)| it.as_ref().ok());
        // The caller's own request reports nodes that do not respond.
        if nodes().next().is_none() || nodes().any(|it| it.role != "unformed") {
            return Ok(());
        }
        let (patience, hint) = if nodes().any(|it| it.has_peers) {
            let hint = "start all nodes that --peers lists; the log of each says what it waits for";
            (options.deadline, hint)
        } else {
            let hint = "start the nodes with --peers, or form a cluster with `heliofs raft init`";
            (options.unreachable_after, hint)
        };
        if begun.elapsed() >= patience {
            let peers = cluster.peers().join(", ");
            let failure = Error::new(format!("no cluster has been formed at {peers} yet"));
            return Err(failure.with_kind(ErrorKind::Unavailable).hint(hint));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Like [`ask_all`], but returns each node's error even if no node responds.
pub async fn ask_each(cluster: &Cluster) -> Vec<NodeAnswer> {
    let mut answers = cluster.status_all().await;
    // A node is listed under the address that the cluster knows, once.
    answers.sort_by_key(|(address, answer)| {
        (
            answer
                .as_ref()
                .map_or((u64::MAX, 0), |it| (it.node, it.cluster_id)),
            address.clone(),
        )
    });
    answers.dedup_by(|(_, a), (_, b)| match (a, b) {
        (Ok(a), Ok(b)) => (a.node, a.cluster_id) == (b.node, b.cluster_id),
        _ => false,
    });
    answers
}
