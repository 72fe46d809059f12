//! The proofs that a command needs before it deletes from a bucket or writes a marker.
//!
//! Commands reach the bucket with its own credentials, so the nodes cannot stop them afterwards.
//! They therefore first prove authority (the cluster accepts this token for the action), then
//! ownership (the markers name this volume and no later epoch). A command that takes a volume
//! over also checks the liveness of its former cluster.
//!
//! A rejected token, a timeout, a TLS error or a damaged marker proves nothing, and stops the command.

mod authority;
mod liveness;
mod ownership;
pub(crate) mod takeover;

pub(crate) use authority::{Authority, admin, not_a_drill, writer};
pub use liveness::all_refuse;
pub(crate) use liveness::{Presence, presence};
pub(crate) use ownership::{Owned, Ownership, Prefix, inspect, ownership, same_volume};
