//! What the client and its kernel cache of names and attributes, and how that is invalidated.

pub mod coherence;
pub(crate) mod dir_handle;
pub(crate) mod invalidation;
pub mod meta_cache;
pub mod nameless;
mod notices;
pub(crate) mod waste;
