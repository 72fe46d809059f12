//! Decides whether `close` returns before the data is committed: only if that is sure to succeed soon.

use std::sync::atomic::Ordering;

use heliofs_proto::v1;

use super::Kernel;
use crate::buffer::kept::arena::Facts;
use crate::data::handle::FileHandle;
use crate::errno::FsResult;
use crate::inode::{Inode, InodeState};

impl Kernel {
    pub(crate) async fn close(&self, file: &FileHandle) -> FsResult<()> {
        let is_stored = {
            let state = file.inode.lock();
            state.pieces.is_empty() && state.lost().is_none()
        };
        if is_stored && self.cx.options.defer_close || self.close_early(file).await {
            return Ok(());
        }
        self.sync(file).await
    }

    async fn close_early(&self, file: &FileHandle) -> bool {
        let (inode, data) = (&file.inode, &self.data);
        if !self.may_defer(inode) {
            return false;
        }
        // Such a close acknowledges nothing new.
        if !file.is_writable || inode.promise.lock().is_closed {
            return true;
        }
        // The rename or `fsync` of a directory finds closed files by their recorded parent.
        if inode.is_linked.load(Ordering::Relaxed) {
            return false;
        }
        if !(data.backlog.backlog_admits(inode).await && data.reservations.reserve(inode).await) {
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
        if state.pieces.is_empty() || data.reservations.reservation_of(inode).is_none() {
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

    /// Notes whether the file has a name outside its recorded parent. That parent is also wrong
    /// after the newest of several links was removed.
    pub(super) fn note_links(&self, inode: &Inode, attr: &v1::Attr) {
        let coherence = &self.cx.coherence;
        // A deferred rename has not reached the attributes yet.
        let recorded = coherence
            .ahead
            .lock()
            .parent_of(inode.ino)
            .unwrap_or(attr.parent);
        let parents = coherence.dentries.lock().parents(inode.ino);
        if attr.nlink > 1 || parents.iter().any(|parent| *parent != recorded) {
            inode.is_linked.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the file may stay dirty after a close: other mounts must ask this one before they
    /// look at it, and its last flush has not failed.
    pub(super) fn may_defer(&self, inode: &Inode) -> bool {
        let has_failed = inode.lock().trouble.is_some();
        !has_failed && self.cx.options.defer_close && self.cx.holds_write_lease(inode.ino)
    }
}
