//! What to read ahead. All of it is pure; `store::prefetch` drives it.
//!
//! - [`window`]: the access pattern of one open file
//! - `stream`: the window of one sequential stream
//! - `shuffle`: a region that is read in shuffled order
//! - `allowance`: how much the link may have in flight

pub(crate) mod allowance;
pub(crate) mod shuffle;
pub(crate) mod span;
mod stream;
pub mod window;
