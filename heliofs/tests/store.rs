//! File data in object stores: codecs, faults, damage and garbage collection.

mod block_stores;
mod checksums;
mod churn;
mod cloud_credentials;
mod clouds;
mod codecs;
mod conformance;
mod credentials;
mod damage;
pub(crate) mod emulators;
mod faults;
mod habits;
mod minimal_container;
mod moves;
mod permissions;
mod privacy;
mod probe;
mod put_settings;
mod reclaim;
mod s3;
mod shards;
mod sync_safety;
