//! File data in object stores: codecs, faults, damage and garbage collection.

mod block_stores;
mod churn;
mod codecs;
mod damage;
mod faults;
mod habits;
mod privacy;
mod reclaim;
mod s3;
