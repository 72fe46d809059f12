//! What the parts of a node share.

use std::sync::Arc;

use heliofs_proto::ids::NodeId;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::auth::Authority;
use crate::config::NodeConfig;
use crate::core_levels::CoreLevels;
use crate::damage::Damage;
use crate::fence::Fences;
use crate::leadership::Leadership;
use crate::mirrors::MirrorBoard;
use crate::observer::Observers;
use crate::proposer::Proposer;
use crate::raft::admin::RaftAdmin;
use crate::raft::members::MembersWatch;
use crate::raft::purge::LogHolds;
use crate::read_gate::ReadGate;
use crate::store::{LogStore, State};

/// What the parts of a node share.
pub struct NodeContext {
    /// The settings.
    pub config: NodeConfig,
    /// This node.
    pub node_id: NodeId,
    /// Binds the node id to this disk.
    pub store_uuid: [u8; 16],
    /// `host:port` that peers and clients are told.
    pub address: String,
    /// What was applied.
    pub state: State,
    /// The log, for the changelog.
    pub log: LogStore,
    /// Keeps log entries that a changelog reader still needs.
    pub log_holds: LogHolds,
    /// Proposes log items.
    pub proposer: Proposer,
    /// What the keeper of markers in fence stores says; nothing is written to a volume that has one until it does.
    pub fences: Fences,
    /// Makes reads linearizable.
    pub reads: ReadGate,
    /// Who leads.
    pub leadership: watch::Receiver<Leadership>,
    /// Who belongs to the cluster.
    pub members: MembersWatch,
    /// The cluster.
    pub raft: RaftAdmin,
    /// Who sees what is applied.
    pub observers: Observers,
    /// Where damaged records are reported.
    pub damage: Damage,
    /// What the followers of this node's mirrors say of themselves.
    pub mirrors: MirrorBoard,
    /// Which core levels the other nodes and the mirrors know.
    pub core_levels: Arc<CoreLevels>,
    /// Knows what tokens are good for: every service is [`crate::auth::Guarded`] by it.
    pub authority: Authority,
    /// Ends all tasks and streams of this node.
    pub cancel: CancellationToken,
    /// Spawn tasks here, and end them on `cancel`: shutdown waits for them.
    pub tasks: TaskTracker,
}
