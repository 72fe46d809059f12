//! Crosses every user of a bucket with every fault of an object store, at each request in turn.
//!
//! `docs/design/bucket-requests.md` gives the rules.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod faults;
mod s3;
mod server;
mod table;
mod users;
