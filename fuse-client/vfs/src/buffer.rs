//! The in-memory state of a file's content. Nothing here does network I/O.
//!
//! - [`extents`]: where the committed bytes are stored
//! - [`pieces`]: the uncommitted bytes of one file
//! - `tail`: which of them were appended
//! - `kept`: their copy in shared memory, once they are closed; `closed`: the copies of all files
//! - [`batches`]: the pieces that are being uploaded or wait for their commit
//! - [`stored`]: uploaded segments that no commit refers to yet
//! - [`budget`]: the memory limit for the uncommitted bytes of all files

pub mod batches;
pub mod budget;
pub(crate) mod closed;
pub mod extents;
pub(crate) mod kept;
pub mod pieces;
mod runs;
pub mod stored;
pub(crate) mod tail;
