//! What a metadata node does, from the outside of its crate. One program: see heliofs' tests.

#![allow(missing_docs, unreachable_pub, reason = "nobody uses a test")]
#![allow(clippy::unwrap_used, reason = "a test ends where it fails")]

mod allowance;
mod backup_status;
mod cluster;
mod cluster_latency;
mod directory_tokens;
mod lagging_tokens;
mod mirror_state;
mod openraft_regressions;
mod raw;
mod sessions;
mod stores;
mod tokens;
mod writers;
