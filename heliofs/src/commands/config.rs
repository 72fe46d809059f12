//! `heliofs config`: shows or changes a volume's settings.

// `heliofs admin update volume` is the same command.
pub(crate) use crate::volume::configure::{Options, run};
