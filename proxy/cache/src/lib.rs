//! Proxy groups: a distributed cache of bucket objects that the clients of a region share.
//!
//! - [`ranges`]: the units in which members fetch and cache objects
//! - [`group`]: the client side, which picks a member or falls back to the bucket
//! - [`server`]: a member
//! - [`dirty`]: segments that members have accepted and not yet uploaded
//! - [`readiness`]: whether a service should receive traffic
//! - `warmup`: requests that fill, check and empty a member's cache
//!
//! A member serves bytes exactly as they are stored in the bucket. Clients verify them as they verify
//! the bucket's, and depend on members only for dirty segments.

pub mod dirty;
pub mod group;
pub mod ranges;
pub mod readiness;
pub mod server;
mod warmup;

pub use group::{Choice, Credentials, Group, MemberName, NamedGroup};
pub use server::{Server, Volume};
