//! The state of open and dirty files. Nothing here does network I/O.

pub(crate) mod base;
pub(crate) mod buffer;
pub(crate) mod direct;
pub(crate) mod handle;
pub mod handles;
pub mod inode;
pub(crate) mod space;
pub(crate) mod unflushed;
pub(crate) mod writers;
