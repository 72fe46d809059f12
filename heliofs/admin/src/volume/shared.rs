//! What several operations on a volume have in common.

pub(crate) mod access;
pub mod deployment;
pub(crate) mod dump_file;
pub mod extents;
pub mod fencing;
pub mod guard;
pub mod holders;
pub(crate) mod info;
pub(crate) mod lineage;
pub mod lookup;
pub(crate) mod names;
pub mod paths;
pub(crate) mod read_only_credentials;
pub(crate) mod same_bucket;
pub mod segments;
pub(crate) mod serialize;
pub mod storage;
pub(crate) mod unstored;
mod write_settings;
