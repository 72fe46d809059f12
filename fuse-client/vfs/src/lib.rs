//! The heliofs file system client: a file system on a metadata session and a segment store.
//!
//! The FUSE mount, the gateway and the path API of `heliofs-sdk` are all built on [`Fs`]. Most
//! programs should use the path API instead of this crate.
//!
//! - [`fs`]: the operations, by inode number and file handle
//! - [`coherence`]: keeps the caches consistent with other clients
//! - [`meta_cache`], [`nameless`], [`inode`] and [`handles`]: cached metadata and open files
//! - [`mod@write`] and [`read`]: the data path
//! - [`compact`]: rewrites sparse segments
//! - [`shutdown`]: flushes everything before the client stops, and reports what is lost

mod cache;
mod cancel;
pub mod clock;
mod compat;
mod context;
mod deferral;
pub mod errno;
mod file;
#[cfg(test)]
mod fixtures;
pub mod fs;
mod kernel;
pub mod metrics;
mod names;
pub mod options;
mod outbox;
mod process;
pub mod read;
mod recovery;
pub mod shutdown;
mod types;
mod upkeep;
pub mod write;

pub use cache::coherence::Coherence;
pub use compat::top::*;
pub use errno::{Errno, FsResult};
pub use fs::Fs;
pub use options::{AtimePolicy, CompactionOptions, FsOptions};
pub use recovery::staging::{StagingError, StagingOptions};
pub use write::whole::Placed;
