//! The manual's tutorials work as printed, and its links resolve.

mod links;
mod markdown;
mod tutorials;
