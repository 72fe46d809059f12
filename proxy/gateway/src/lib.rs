//! Serves the files of a volume as S3 and Swift objects.
//!
//! - [`objects`]: files as objects, independent of any protocol
//! - [`s3`] and [`swift`]: the two protocols
//! - [`keys`]: the credentials of the gateway's clients
//! - [`door`]: the HTTP entry point, with routing, metrics and the access log
//! - `validators`: the dates and ETags of conditional requests

pub mod door;
pub mod keys;
pub mod objects;
pub mod s3;
pub mod swift;
mod validators;
