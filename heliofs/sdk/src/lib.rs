//! Reads and writes a heliofs volume from a Rust program, without a mount.
