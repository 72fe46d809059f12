//! Administrative operations on heliofs clusters, volumes and mirrors, with typed results.

pub mod cluster;
pub mod mirror;
pub mod progress;
pub mod sync;
pub mod volume;
