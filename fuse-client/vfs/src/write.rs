//! The write path: uploads and commits.
//!
//! The state of each file is in `crate::file::unflushed`. These modules do the I/O between its
//! transitions, and `data` ties them together.
//!
//! - [`flush`]: uploads what is left and commits everything in order
//! - [`flusher`]: what flushes by age and under pressure; `dirty`: the files that it looks at
//! - [`upload`]: bytes into the bucket; [`pack`]: small ones of all files together
//! - [`segment_ids`]: names for new segments
//! - [`inline`]: which data is committed in the metadata; `mover`: moves it to the bucket later
//! - `crowd`: when many closes upload instead
//! - `reserve`: whether data is sure to fit; `rejected`: data over a limit
//! - `protect`: takes the delegation for data whose `close` has not stored it
//! - `loss`: counts, logs and saves data that cannot be committed
//! - `attributes`: buffers the mode, owner and times of a new file
//! - `at_end`: keeps appends at the end of a file that other clients change
//! - [`whole`]: files that are put whole

pub(crate) mod at_end;
mod attributes;
pub mod conflict;
mod crowd;
mod data;
pub(crate) mod dirty;
pub mod flush;
pub mod flusher;
pub mod inline;
pub(crate) mod loss;
pub(crate) mod mover;
pub mod pack;
mod protect;
mod rejected;
pub(crate) mod reserve;
pub mod segment_ids;
pub mod upload;
pub mod whole;

pub(crate) use self::data::Data;
pub use crate::compat::write::*;
