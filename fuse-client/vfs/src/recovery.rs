//! What outlives a worker or a session, how its successor continues, and the record of losses.

pub(crate) mod cause;
#[doc(hidden)]
pub mod handoff;
pub(crate) mod inherited;
pub(crate) mod ledger;
pub(crate) mod log;
#[doc(hidden)]
pub mod losses;
pub mod resume;
pub mod staging;
pub(crate) mod unstored;
