//! Re-exports [`heliofs_cache`] and [`heliofs_gateway`] under the paths that they had as one crate.
//!
//! New code should depend on the crate that it needs.

pub use heliofs_cache::{
    Choice, Credentials, Group, MemberName, NamedGroup, Server, Volume, dirty, group, ranges,
    readiness, server,
};
pub use heliofs_gateway::{door, keys, objects, s3, swift};
