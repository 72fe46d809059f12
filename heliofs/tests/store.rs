//! File data in object stores: codecs, faults, damage and garbage collection.

mod block_stores;
mod churn;
mod codecs;
mod credentials;
mod damage;
mod faults;
mod habits;
mod minimal_container;
mod privacy;
mod put_settings;
mod reclaim;
mod s3;
