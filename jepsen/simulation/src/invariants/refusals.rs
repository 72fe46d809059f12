//! In the end the cluster has all that a live mount has answered about files and directories that nobody else changes.

use crate::mount::Mount;

/// `is_there`: what `mount` has answered. heliofs still refuses late changes of names, and with them the files that they make; that
/// counts only if `strict`.
pub(crate) fn check(mount: &Mount, strict: bool, is_there: bool, what: impl FnOnce() -> String) {
    let has_lost_names = mount.fs.metrics().ahead_lost.get() > 0;
    if !is_there && !mount.is_dead.get() && (strict || !has_lost_names) {
        super::broken("refusals", what());
    }
}
