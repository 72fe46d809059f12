//! Acknowledges dirty data before its commit, for an early `close` or a queued commit.

pub(crate) mod backlog;
mod publishing;
mod queued;
mod rate;

use crate::file::inode::Inode;
use crate::write::Data;

impl Data {
    /// Reserves space for the dirty data. If this returns false, the caller has to flush instead.
    pub(crate) async fn promise(&self, inode: &Inode) -> bool {
        if !self.reservations.reserve(inode).await {
            return false;
        }
        // The delegation may be recalled during that wait.
        if !self.may_defer(inode) {
            return false;
        }
        // Once the fence lease has ended, another region may take over without this data.
        if !self.cx.session.load().may_defer() {
            return false;
        }
        let mut state = inode.state();
        // The file may have been flushed and written again since.
        if state.data.is_empty() || self.reservations.reservation_of(&state).is_none() {
            return false;
        }
        // These appends have no certain offset before their commit.
        if state.data.pieces().tail.is_floating() {
            return false;
        }
        state.data.deferral.acknowledge_close();
        true
    }

    /// Whether the file may stay dirty after a close: other mounts must ask this one before they
    /// look at it, and its last flush has not failed.
    pub(crate) fn may_defer(&self, inode: &Inode) -> bool {
        let has_failed = inode.state().data.health.trouble().is_some();
        !has_failed && self.cx.options.defer_close && self.cx.holds_write_lease(inode.ino)
    }
}
