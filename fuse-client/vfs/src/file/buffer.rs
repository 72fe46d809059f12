//! The in-memory state of a file's content. Nothing here does network I/O.
//!
//! - [`extents`]: where the committed bytes are stored
//! - [`pieces`]: the uncommitted bytes of one file
//! - `tail`: which of them were appended
//! - `shared`: the memory in which they outlive a crash of the worker
//! - `fence`: which of them do not outlive a lost session
//! - [`batches`]: the pieces that are being uploaded or wait for their commit
//! - [`stored`]: uploaded segments that no commit refers to yet
//! - [`budget`]: the memory limit for the uncommitted bytes of all files

pub mod batches;
pub mod budget;
pub mod extents;
pub(crate) mod fence;
pub mod pieces;
mod runs;
pub(crate) mod shared;
pub mod stored;
pub(crate) mod tail;
