//! How to reach a volume, a node, a bucket or a path.

pub(crate) mod backups;
pub(crate) mod buckets;
pub(crate) mod connect;
pub(crate) mod control;
pub(crate) mod known_nodes;
pub(crate) mod mounts;
pub(crate) mod nodes;
pub(crate) mod passphrase;
pub(crate) mod paths;
pub(crate) mod regions;
pub(crate) mod resolve;
pub(crate) mod saved;
pub(crate) mod storage;
