//! Operations on a metadata cluster and on what it stores for all volumes.

pub mod apply;
pub mod block_stores;
pub mod nodes;
pub mod objects;
pub mod status;
pub mod tokens;
