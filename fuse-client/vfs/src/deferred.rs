//! The state of deferred operations. Nothing here does I/O: `outbox` sends what is queued.
//!
//! - [`ahead`]: the content of delegated directories, and which operations may be deferred
//! - [`queue`]: the order of namespace operations and data commits
//! - [`rejection`]: what a rejected operation cancels

pub mod ahead;
pub(crate) mod queue;
pub(crate) mod rejection;
