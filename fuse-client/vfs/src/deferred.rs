//! The state of deferred operations. Nothing here does I/O: `outbox` sends what is queued.
//!
//! - [`ahead`]: the content of delegated directories, and which operations may be deferred
//! - [`log`]: a copy of the deferred operations that outlives a crash
//! - [`queue`]: the order of namespace operations and data commits
//! - [`rejection`]: what a rejected operation cancels

pub mod ahead;
pub(crate) mod log;
pub(crate) mod queue;
pub(crate) mod rejection;
