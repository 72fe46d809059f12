//! The name of this build.

/// What nodes and mounts call themselves in `heliofs status`.
pub(crate) const BUILD: &str = concat!("heliofs ", env!("CARGO_PKG_VERSION"));
