//! Records agree with each other: links, extents, live bytes and counters are what `heliofs fsck` wants them to be.

use meta_core::View;

use crate::records::VOLUME;

pub(super) fn check(view: &impl View) {
    if let Err(problems) = meta_core::invariants::check(view, VOLUME) {
        super::broken("records", problems.join("; "));
    }
}
