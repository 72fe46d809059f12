//! Reads and writes a heliofs volume from a Rust program, without a mount.

mod error;
#[doc(hidden)]
pub mod internal;

pub use crate::error::{Error, ErrorKind, Result};
pub use crate::internal::buckets::BucketOverride;
