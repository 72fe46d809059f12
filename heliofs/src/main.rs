//! The heliofs program: its allocator, and a call of the commands in `cli/`.
//!
//! This crate's optimization level governs link-time optimization of the whole program. The
//! commands are a crate of their own, so that they can be optimized less.

mod allocator;

use std::process::ExitCode;

fn main() -> ExitCode {
    if let Err(error) = allocator::configure_first_arena() {
        eprintln!("heliofs: cannot configure the allocator: {error}");
    }
    heliofs::run()
}
