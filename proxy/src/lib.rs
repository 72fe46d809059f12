//! What stands between a volume and those who don't mount it, or mount it from afar: proxy groups, which cache objects of the bucket for
//! a region's mounts, and gateways, which serve files as objects.
//!
//! - [`ranges`]: what members hold and fetch at once
//! - [`group`]: the mounts' side: which member is asked, when the bucket is asked instead
//! - [`server`]: a member
//! - [`readiness`]: whether a member or a gateway can serve
//! - [`dirty`]: segments that members took instead of the bucket
//! - [`objects`]: files of a volume as objects; [`s3`] and [`swift`]: those over a protocol; [`keys`]: for whom; [`door`]: the way in
//!
//! A member passes on bytes as they lie in the bucket. Mounts verify them like the bucket's, and depend on members only for dirty segments.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod dirty;
pub mod door;
pub mod group;
pub mod keys;
pub mod objects;
pub mod ranges;
pub mod readiness;
pub mod s3;
pub mod server;
pub mod swift;

pub use group::{Choice, Credentials, Group, MemberName, NamedGroup};
pub use server::{Server, Volume};
