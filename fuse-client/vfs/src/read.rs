//! The read path.
//!
//! - [`extents`]: what is known of a file's extents (pure)
//! - `ahead`: read-ahead
//! - [`gather`]: a read's bytes from buffer, metadata and bucket

mod ahead;
pub mod gather;

pub use crate::file::buffer::extents;
