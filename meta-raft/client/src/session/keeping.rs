//! Lets an unlink or a rename leave the file open that it takes the last name from.

use std::time::Instant;

use heliofs_proto::ids::Ino;

use super::Session;
use super::shared::wake;

/// While it exists, a removal of its file by this session also opens that file.
#[doc(hidden)]
pub struct Keeping<'a> {
    session: &'a Session,
    ino: u64,
}

impl Session {
    /// Call it before the removal. `None`: the leader is of an earlier release, or another removal
    /// of the file is under way, so the caller must open the file itself.
    #[doc(hidden)]
    pub fn keep_removed(&self, Ino(ino): Ino) -> Option<Keeping<'_>> {
        let mut state = self.shared().state.lock();
        let is_kept = state.welcome.keeps_removed && state.opens.await_removal(ino);
        is_kept.then(|| Keeping { session: self, ino })
    }
}

impl Keeping<'_> {
    /// Whether the file has been opened. The caller then owes one [`Session::release`].
    pub fn take(self) -> bool {
        let mut state = self.session.shared().state.lock();
        state.opens.take_removed(self.ino)
    }
}

impl Drop for Keeping<'_> {
    fn drop(&mut self) {
        let mut state = self.session.shared().state.lock();
        if state.opens.end_removal(self.ino) {
            state.release(self.ino, Instant::now());
            wake(state);
        }
    }
}
