//! What to read ahead. All of it is pure; `store::prefetch` drives it.
//!
//! - [`window`]: the access pattern of one open file
//! - `stream`: the window of one sequential stream
//! - `allowance`: how much the link may have in flight

pub(crate) mod allowance;
mod stream;
pub mod window;
