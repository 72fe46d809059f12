//! openraft glue.
//!
//! - [`types`]: the type configuration, log data, replies
//! - [`wire`]: openraft's types to and from protobuf, for the log, the network and the state
//! - [`log`]: openraft's log storage over [`crate::store::log`]
//! - [`machine`]: openraft's state machine over [`crate::store::state`]
//! - [`network`]: calls to peers (`append_stream`: the pipelined appends); [`service`]: calls from peers; [`snapshot`]: snapshots
//!   in transit
//! - [`admin`]: forming, growing, shrinking the cluster, moving its leader; [`members`]: who they are, and where; [`failures`]: what a
//!   person reads when openraft fails
//! - `agreement`: stops a node whose leader has another history
//! - `stall`: hands the leadership over when the leader's disk hangs
//! - [`formation`]: forms and repairs the cluster from a list of peers, without an operator
//! - `addresses`: resolves the members' names ahead of elections; `failed_votes`: logs and counts those
//! - [`purge`]: trims the log; [`departure`]: elections without waiting when the leader's process is gone

pub(crate) mod addresses;
pub mod admin;
pub(crate) mod agreement;
mod append_stream;
pub mod departure;
pub(crate) mod elections;
mod failed_votes;
pub mod failures;
pub mod formation;
pub mod log;
pub mod machine;
pub mod members;
pub mod network;
pub mod purge;
pub(crate) mod quorum;
pub mod service;
pub mod snapshot;
pub(crate) mod stall;
pub mod types;
pub mod wire;

pub use types::{LogData, RaftPeer, TypeConfig};

/// openraft's handle.
pub type Raft = openraft::Raft<TypeConfig, machine::StateMachine>;
