//! Mirror regions: what a source commits is replayed into a cluster of its own, elsewhere.
//!
//! - [`target`]: what the mirror's own cluster must offer; its server does
//! - [`supervise`]: while this node leads, one follower per mirrored volume
//! - [`follow`]: one volume: slot, load if needed, then entry after entry; [`bootstrap`]: the load; `rejoin`: a source of before
//!   goes on without one; [`report`]: how far it is, said to the source
//! - `displaced`: copies the segments that replace inline data before a load ends
//! - `wanted`: which volumes are mirrored from which source; `configured`: those sources; `sources`: connections to other clusters
//! - `upstream`: which cluster a mirror follows; `settings`: that cluster's bucket and credentials
//! - after a promotion: `successor` finds the new source, `switch` moves a mirror there, and `former`
//!   notifies the old source
//! - [`fence`]: the marker that names who may write a volume: kept, and taken over
//! - [`copy`]: objects into the region's own bucket, in a mount or a worker; `repack`: what compaction wrote, from what it was
//!   made of
//! - [`history`]: where two regions' histories part, pure
//! - [`check`]: both buckets against the records, now and then
//! - [`plan`]: frames of the changelog to proposals, pure; [`lag`]: how old what is applied is, pure

pub mod bootstrap;
mod chain;
pub mod check;
mod configured;
pub mod copy;
mod displaced;
pub mod fence;
pub mod follow;
mod former;
pub mod history;
pub mod lag;
mod overruns;
pub mod plan;
mod probe;
mod record;
mod rejoin;
mod repack;
pub mod report;
mod settings;
mod sources;
mod successor;
pub mod supervise;
mod switch;
pub mod target;
mod upstream;
mod wanted;

pub use sources::{FindToken, Sources};
pub use supervise::{MirrorConfig, Supervisor};
pub use target::{Answered, Standing, Target, TargetError};
