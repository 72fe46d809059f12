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

#[doc(hidden)]
pub mod adapter;
mod base;
mod buffer;
mod cancel;
mod cause;
pub mod clock;
pub mod coherence;
pub mod compact;
mod context;
mod data;
mod deferred;
mod dir_handle;
pub mod errno;
#[cfg(test)]
mod fixtures;
pub mod fs;
pub mod handles;
#[doc(hidden)]
pub mod handoff;
pub mod inode;
mod invalidation;
mod kernel;
mod ledger;
mod log;
#[doc(hidden)]
pub mod losses;
pub mod meta_cache;
pub mod metrics;
pub mod nameless;
mod names;
mod notices;
pub mod options;
mod outbox;
mod process;
pub mod shutdown;
mod space;
mod staging;
mod types;
mod unflushed;
mod unstored;
mod upkeep;
mod waste;

pub use coherence::Coherence;
pub use data::{read, write};
pub use deferred::ahead;
pub use errno::{Errno, FsResult};
pub use fs::Fs;
pub use options::{AtimePolicy, CompactionOptions, FsOptions};
pub use write::staging::{StagingError, StagingOptions};
pub use write::whole::Placed;
