//! What several commands do with a volume once they have reached it.

pub(crate) mod cloner;
pub(crate) mod comparison;
pub(crate) mod configure;
pub(crate) mod create;
pub(crate) mod dump_file;
pub(crate) mod extents;
pub(crate) mod fencing;
pub(crate) mod gateway_keys;
pub(crate) mod guard;
pub(crate) mod holders;
pub(crate) mod read_only_credentials;
pub(crate) mod segments;
pub(crate) mod snapshots;
pub(crate) mod unstored;
