//! Tasks that run while this node leads, beside those of [`meta_leader::drivers`] and by their rules.
//!
//! - [`reign`]: runs all of them in each term
//! - [`slots`]: gives up what is kept for mirrors that are too far behind
//! - `copies`: finds what a region's own bucket lacks, and notes when copying stalls
//! - `kept`: restores the inline data and the locations that a promoted mirror has kept
//! - [`pins`]: moves forward what is shown of a region's own bucket
//! - [`trash`]: removes hours of the trash that are over; [`trash_names`]: notes there what its entries can't hold
//! - `interrupted`: removes snapshots that will never be complete
//! - [`room`]: stops what grows before the metadata's disks are full
//! - `clock`: records the retention clock, and corrects the time of volumes
//! - [`beats`]: says how far a volume is, and its digest

pub mod beats;
mod clock;
mod copies;
mod interrupted;
mod kept;
pub mod pins;
pub mod reign;
pub mod room;
pub mod slots;
pub mod trash;
pub mod trash_names;

use meta_core::Corruption;
use meta_core::query::QueryError;
use meta_leader::drivers::{Step, rest};
pub use meta_leader::drivers::{expiry, reap, work};

/// A refusal is that there is nothing.
fn known<T>(found: Result<T, QueryError>) -> Result<Option<T>, Corruption> {
    match found {
        Ok(found) => Ok(Some(found)),
        Err(QueryError::Refused(_)) => Ok(None),
        Err(QueryError::Corrupt(corruption)) => Err(corruption),
    }
}
