//! The write path: buffered bytes, uploads, commits.
//!
//! The state of each file is in `crate::unflushed`. These modules do the I/O between its transitions.
//!
//! - [`pieces`]: uncommitted bytes of one file; [`batches`]: what of them is on its way (both pure)
//! - [`budget`]: how much of them all files together may hold
//! - `reserve`, `backlog` and `rate`: whether a flush is sure to succeed soon; `rejected`: data over a limit
//! - [`segment_ids`]: names for new segments
//! - [`upload`]: bytes into the bucket; [`pack`]: small ones of all files together
//! - [`staging`]: the folder on local disk of a mount with writeback; [`stage`]: into it, [`resume`]: on in a new session, also after a crash
//! - `inherited`: takes over the write buffer of a crashed worker
//! - [`stored`]: segments that no commit has named yet
//! - [`inline`]: which data is committed in the metadata; `mover`: moves it to the bucket later
//! - `crowd`: when many closes upload instead
//! - `promise`: acknowledges dirty data before its commit; `queued`: commits it in a batch
//! - `protect`: takes the delegation for data whose `close` has not stored it
//! - `loss`: counts, logs and saves data that cannot be committed
//! - `attributes`: buffers the mode, owner and times of a new file
//! - `at_end`: keeps appends at the end of a file that other clients change
//! - [`whole`]: files that are put whole
//! - [`flush`]: uploads what is left and commits everything in order
//! - [`flusher`]: what flushes by age and under pressure; `dirty`: the files that it looks at

pub(crate) mod at_end;
mod attributes;
pub(crate) mod backlog;
pub mod conflict;
mod crowd;
pub(crate) mod dirty;
pub mod flush;
pub mod flusher;
pub(crate) mod inherited;
pub mod inline;
pub(crate) mod loss;
pub(crate) mod mover;
pub mod pack;
mod promise;
mod protect;
mod queued;
mod rate;
mod rejected;
pub(crate) mod reserve;
pub mod resume;
pub mod segment_ids;
pub mod stage;
pub mod upload;
pub mod whole;

pub use crate::buffer::{batches, budget, pieces, stored};

/// The staging folder of a client with writeback: data that `fsync` has acknowledged and that is
/// not in the bucket yet.
pub mod staging {
    pub use crate::staging::*;
}
