//! A metadata node: Raft over RocksDB, sessions, changelog.
//!
//! - [`node`]: starts and stops everything; [`config`]: its settings
//! - [`raft`]: openraft glue: types, wire, log, state machine, network, membership
//! - [`store`]: the two RocksDB instances (log and state), views, the one batch
//! - [`proposer`]: group commit; [`read_gate`]: linearizable reads; [`leadership`]: who leads
//! - [`observer`]: who watches what is applied; [`damage`]: what a read met that makes the node stop
//! - [`mirrors`]: what the followers of mirrored volumes say of themselves
//! - [`backup`]: what the writer of backups needs from the leader
//! - `clock`: the time by which things expire
//! - [`core_levels`]: raises those of volumes
//! - [`room`]: whether the disks have some
//! - [`recovery`]: a cluster of the one node that is left of another
//! - [`auth`]: the cluster token on every call
//! - [`sessions`]: what `meta-leader` needs of a node
//! - `grpc`, `drivers`, `changelog`, `metrics`: what clients and operators talk to

pub mod auth;
pub mod backup;
#[doc(hidden)]
pub mod buckets;
pub mod changelog;
mod clock;
pub mod config;
mod context;
pub mod core_levels;
pub mod drivers;
pub mod fence;
pub mod grpc;
mod levels;
pub mod metrics;
pub mod mirrors;
pub mod node;
pub mod observer;
pub mod proposer;
pub mod raft;
pub mod read_gate;
pub mod recovery;
pub mod regions;
pub mod replay_holds;
mod replies;
pub mod room;
pub mod scrub;
pub mod sessions;
pub mod store;

pub use config::NodeConfig;
pub use meta_leader::{damage, leadership};
pub use node::{Node, NodeContext, StartError};
pub use proposer::hasten_stamps;
