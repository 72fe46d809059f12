//! Tests with real processes: clusters, S3 servers and mounts. One program, since each would compile and link the same again; a
//! folder is an area, and `make test ONLY=AREA::FILE` runs the tests of one file.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

/// The command under test.
pub const HELIOFS: &str = env!("CARGO_BIN_EXE_heliofs");

mod backup;
mod cli;
mod cluster;
mod console;
mod csi;
mod gateway;
mod hosts;
mod mirror;
mod mount;
mod proxy;
mod sdk;
mod store;
mod support;
