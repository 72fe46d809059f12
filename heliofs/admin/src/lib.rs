//! Administrative operations on heliofs clusters, volumes and mirrors, with typed results.
//!
//! The `heliofs` command is a front end to this crate. An operation takes a [`Target`] and plain
//! options, reports to a [`progress::Progress`], and returns a result that serializes to what the
//! command prints with `--json`. Operations never print, prompt or read flags, and they need a
//! Tokio runtime. To read and write files, use `heliofs-sdk`.
//!
//! ```no_run
//! use heliofs_admin::progress::Silent;
//! use heliofs_admin::volume::fsck::{FsckOptions, fsck};
//! use heliofs_admin::volume::gc::{GcOptions, gc};
//! use heliofs_admin::volume::ClusterAccess;
//!
//! # async fn example() -> heliofs_admin::Result<()> {
//! let access = ClusterAccess::from_token_file("/etc/heliofs/token".as_ref())?;
//! let target = heliofs_admin::connect("helio://127.0.0.1:7870/photos", access).await?;
//!
//! let report = fsck(&target, &FsckOptions::default(), &Silent).await?;
//! if !report.is_damaged() {
//!     let options = GcOptions { delete: true, ..GcOptions::default() };
//!     let collected = gc(&target, &options, &Silent).await?;
//!     println!("deleted {} leaked objects", collected.deleted);
//! }
//! # Ok(())
//! # }
//! ```

pub mod backup;
pub mod cluster;
mod connect;
pub mod health;
pub mod mirror;
pub mod progress;
pub mod sync;
pub mod volume;

#[doc(inline)]
pub use heliofs_sdk::internal::Target;
pub use heliofs_sdk::{Error, ErrorKind, Result};

pub use self::connect::connect;
