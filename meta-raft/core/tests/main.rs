//! The tests of the state machine. They are one program, because each would compile it again.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod fuzz_records;
mod golden;
mod model;
mod ops;
