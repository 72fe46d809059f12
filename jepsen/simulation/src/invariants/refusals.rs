//! In the end the cluster has all that a live mount has answered about files and names that nobody else changes.

use crate::mount::Mount;

/// `is_there`: what `mount` has answered.
pub(crate) fn check(mount: &Mount, is_there: bool, what: impl FnOnce() -> String) {
    if !is_there && !mount.is_dead.get() {
        super::broken("refusals", what());
    }
}
