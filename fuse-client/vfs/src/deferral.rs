//! Deferred operations.

pub(crate) mod close;
pub mod directories;
pub(crate) mod queue;
pub mod staging;
