//! Operations on a metadata cluster and on what it stores for all volumes.

pub mod nodes;
