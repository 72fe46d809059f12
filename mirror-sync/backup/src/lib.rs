//! Continuous backup of a volume's metadata to a bucket, and its replay.
//!
//! A backup consists of checkpoints of all records, the changelog in between, and a catalog.
//! `docs/design/backup.md` explains the design. For operations on backups, use `heliofs-admin`.
//!
//! - [`upload`]: the leader's task that writes backups
//! - [`index`]: the names of the files, and what can be restored from them; pure
//! - `lineage`: whether a cluster has the newest history, and which history a moment belongs to
//! - `sets`: the parts of a backup that a mirror keeps, and which of them has a moment
//! - [`Archive`]: reads and writes the files; [`catalog`]: what a recovery needs beside the records
//! - [`Replica`]: the records at one moment; [`replay`]: builds one; [`verify`]: checks everything

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod archive;
pub mod catalog;
mod codec;
mod error;
pub mod index;
// The commands need it, but it is not a stable API.
#[doc(hidden)]
pub mod lineage;
pub mod replay;
mod replica;
#[doc(hidden)]
pub mod sets;
mod timeline;
pub mod upload;
pub mod verify;

pub use archive::Archive;
pub use error::{Error, Result, show_time};
pub use replica::{Observer, Replica};
