//! Records agree with each other: links, extents, live bytes and counters are what `heliofs fsck` wants them to be.

use meta_server::store::State;

use crate::cluster::VOLUME;

pub(super) fn check(state: &State) {
    if let Err(problems) = meta_core::invariants::check(&state.view(), VOLUME) {
        super::broken("records", problems.join("; "));
    }
}
