//! In the end the cluster has all that a live mount has answered about files and names that nobody else changes.

use heliofs_proto::v1::FsError;
use meta_leader::observer::AppliedItem;
use parking_lot::Mutex;

use crate::mount::Mount;
use crate::programs::Seen;

/// Sessions that have made a name ahead which another one had made by then.
static COLLIDED: Mutex<Vec<u64>> = Mutex::new(Vec::new());

/// A command was applied.
pub(crate) fn note(item: &AppliedItem<'_>) {
    if item.reply.refused() == FsError::Exists {
        COLLIDED.lock().push(item.session.0);
    }
}

/// `is_there`: what `mount` has answered. Its changes of names, and the files that they make, still end with its session, or behind a
/// late one that has collided; that counts only if `strict`.
pub(crate) fn check(mount: &Mount, seen: &Seen, is_there: bool, what: impl FnOnce() -> String) {
    let session = mount.fs.session();
    let has_ended = session.id() != mount.first_session || session.gone().is_some();
    let may_lose = seen.harsh && (has_ended || COLLIDED.lock().contains(&session.id().0));
    let is_excused = !seen.strict && may_lose && mount.fs.metrics().ahead_lost.get() > 0;
    if !is_there && !mount.is_dead.get() && !is_excused {
        super::broken("refusals", what());
    }
}
