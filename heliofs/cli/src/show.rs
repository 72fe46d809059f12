//! What people and programs read: tables, units, progress, failures.

pub(crate) mod changelog;
pub(crate) mod cluster;
pub(crate) mod failure;
pub(crate) mod output;
pub(crate) mod progress;

pub(crate) use heliofs_sdk::internal::units;
