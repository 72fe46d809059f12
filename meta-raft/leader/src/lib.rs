//! What the leader of a metadata cluster keeps and decides for sessions: open files, locks, read leases and write
//! delegations. It has no disk, socket or consensus of its own, so that a simulation runs the same code as a node.
//!
//! - Its inputs are the [`Records`], a [`Node`] that commits, the [`Caller`] of a stream, and what was applied ([`observer`]).
//! - [`Leader`] has all of it. `attach` begins or resumes a session, `stream` handles its requests, and [`outbox`] responds.
//! - [`hub`] has a [`VolumeState`] for each volume, while this node leads.
//! - The parts of that state are `sessions`, `delegations`, `flushes`, `grants`, [`interest`], [`locks`], [`opens`],
//!   `writers`, `claims`, `survey`, [`orphans`], [`grace`] and [`chores`].
//! - `allowance` limits the data that each session commits inline, and [`gather`] makes mounts flush.
//! - [`reads`] responds from a view of the records, and `summary` is the one read that takes long.
//! - [`confined`] applies directory tokens, and [`drivers`] has the background tasks.

mod allowance;
mod attach;
mod caller;
pub mod chores;
mod claims;
pub mod clock;
pub mod confined;
pub mod damage;
mod delegations;
pub mod drivers;
mod flushes;
pub mod gather;
pub mod grace;
mod grants;
pub mod hub;
pub mod interest;
mod leader;
pub mod leadership;
pub mod locks;
mod newcomers;
mod node;
pub mod observer;
pub mod opens;
pub mod orphans;
pub mod outbox;
pub mod reads;
mod records;
mod sessions;
pub mod status;
mod stream;
mod summary;
mod survey;
mod volume_state;
mod writers;

pub use allowance::InlineUsage;
pub use attach::Inbound;
pub use caller::{Caller, Rights};
pub use delegations::recalls;
pub use leader::Leader;
pub use node::{Failed, Node, ProposeError, ReadError};
pub use records::{Pinned, Records};
pub use volume_state::VolumeState;

/// The former names of [`VolumeState`] and its types.
pub mod soft {
    pub use crate::volume_state::{ClientFacts, Makes, Sizes, Telling, VolumeState as Soft, Wake};
}
