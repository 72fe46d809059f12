//! `heliofs format`: creates a volume, its bucket if missing, and claims the volume's prefix of the bucket.

// `heliofs admin create volume` is the same command.
pub(crate) use crate::volume::create::{Options, run};
