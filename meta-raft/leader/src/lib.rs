//! What the leader of a metadata cluster keeps and decides for sessions: opens, locks, recalls of holds, and who was told
//! what. It has no disk, socket or consensus of its own, so that a simulation runs the same code as a node.
//!
//! - what it is given: [`Records`] to read, a [`Node`] that commits, the [`Caller`] of a stream, and what was applied ([`observer`])
//! - [`Leader`]: all of it; `attach`: a session begins or comes back; `stream`: its requests; [`outbox`]: what leaves on it
//! - [`hub`]: all volumes' soft state, while this node leads; [`soft`]: one volume's
//! - [`locks`], [`opens`], [`recalls`], `grants`, `claims`, `survey`, [`orphans`], [`interest`], [`grace`], [`chores`]: its parts, to which time is an argument
//! - `allowance`: how much data each session may commit inline
//! - [`gather`]: gets in what mounts hold back; `delegations`: finds those in a tree
//! - [`reads`]: answers from a view, and what they tell; `summary`: the one read that takes long
//! - [`confined`]: what a token shows that opens one directory
//! - [`drivers`]: what a leader does without being asked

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
pub mod gather;
pub mod grace;
mod grants;
pub mod hub;
pub mod interest;
mod leader;
pub mod leadership;
pub mod locks;
mod node;
pub mod observer;
pub mod opens;
pub mod orphans;
pub mod outbox;
pub mod reads;
pub mod recalls;
mod records;
pub mod soft;
pub mod status;
mod stream;
mod summary;
mod survey;
mod writers;

pub use allowance::InlineUsage;
pub use attach::Inbound;
pub use caller::{Caller, Rights};
pub use leader::Leader;
pub use node::{Failed, Node, ProposeError, ReadError};
pub use records::{Pinned, Records};
