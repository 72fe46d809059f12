//! The state of deferred operations. Nothing here does I/O: `outbox` sends what is queued.
//!
//! - [`ahead`]: the content of delegated directories, and which operations may be deferred
//! - [`queue`]: the order of namespace operations and data commits
//! - [`rejection`]: what a rejected operation cancels
//! - [`losses`]: the rejections that programs have not been told of yet
//! - [`gaps`]: the files that a program must not continue without learning of a loss

pub mod ahead;
pub(crate) mod gaps;
pub(crate) mod losses;
pub(crate) mod queue;
pub(crate) mod rejection;
