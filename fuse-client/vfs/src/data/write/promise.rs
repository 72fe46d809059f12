//! Acknowledges dirty data before its commit, for an early `close` or a queued commit.

use crate::buffer::kept::arena::Facts;
use crate::data::Data;
use crate::inode::{Inode, InodeState};

impl Data {
    /// Reserves space for the dirty data and keeps it through a crash of the worker. If this
    /// returns false, the caller has to flush instead.
    pub(crate) async fn promise(&self, inode: &Inode) -> bool {
        if !self.reservations.reserve(inode).await {
            return false;
        }
        // Nothing is kept while the file is being truncated, or while a record may yet be discarded.
        let _staging = match self.cx.coherence.inodes.closed.arena() {
            Some(_) => Some(inode.staging.lock().await),
            None => None,
        };
        // The delegation may be recalled during any of these waits.
        if !self.may_defer(inode) {
            return false;
        }
        // Once the fence lease has ended, another region may take over without this data.
        if !self.cx.session.load().may_defer() {
            return false;
        }
        let mut state = inode.lock();
        // The file may have been flushed and written again since.
        if state.pieces.is_empty() || self.reservations.reservation_of(inode).is_none() {
            return false;
        }
        if !self.keep(inode, &mut state) {
            return false;
        }
        state.early_closes += 1;
        let mut promise = inode.promise.lock();
        (promise.is_closed, promise.is_unacknowledged) = (true, false);
        true
    }

    /// Makes the dirty data survive a crash of the worker. Returns false if it needs a flush for that.
    fn keep(&self, inode: &Inode, state: &mut InodeState) -> bool {
        let Some(arena) = self.cx.coherence.inodes.closed.arena() else {
            return true;
        };
        // The next worker would put appends at the wrong offset, or staged bytes over newer ones.
        let has_outdated_records = state.committed_beside && !state.records.is_empty();
        if state.pieces.tail.is_floating() || has_outdated_records {
            return false;
        }
        let welcome = self.cx.session.load().welcome();
        let facts = state.refreshed(Facts {
            ino: inode.ino,
            epoch: self.cx.epoch(),
            closed_at: self.cx.session.load().seen().seq.max(state.changed_at.seq),
            session: welcome.session,
            revoked_to: welcome.passed_over,
            ..Facts::default()
        });
        let kept = state.pieces.keep(arena, facts);
        kept.inspect_err(|error| {
            tracing::debug!(ino = inode.ino, %error, "a close flushes because its data cannot be kept");
        })
        .is_ok()
    }

    /// Whether the file may stay dirty after a close: other mounts must ask this one before they
    /// look at it, and its last flush has not failed.
    pub(crate) fn may_defer(&self, inode: &Inode) -> bool {
        let has_failed = inode.lock().trouble.is_some();
        !has_failed && self.cx.options.defer_close && self.cx.holds_write_lease(inode.ino)
    }
}
