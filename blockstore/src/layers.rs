//! Decorators of object stores.
//!
//! - [`failing`]: errors, short and flipped bodies, lost acknowledgements, from a seed; for tests
//! - [`in_process`]: an HTTP service in the place of the network; for tests

pub mod failing;
pub mod in_process;
