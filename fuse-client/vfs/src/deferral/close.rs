//! Acknowledges dirty data before its commit, for an early `close`, a staged `fsync` or a queued commit.
//!
//! - `backlog` and `rate`: whether the upload is sure to succeed soon
//! - `queued`: commits small data in a batch; `publishing`: together with its rename

pub(super) mod backlog;
mod publishing;
pub(super) mod queued;
mod rate;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use self::backlog::Backlog;
use super::queue::turn::QueueHandle;
use crate::context::Context;
use crate::file::handle::FileHandle;
use crate::file::inode::Inode;
use crate::write::Data;

/// See the module.
pub(crate) struct Closes {
    cx: Arc<Context>,
    queue: QueueHandle,
    backlog: Arc<Backlog>,
}

impl Closes {
    pub(super) fn new(queue: &QueueHandle, backlog: &Arc<Backlog>) -> Arc<Self> {
        Arc::new(Self {
            cx: queue.cx.clone(),
            queue: queue.clone(),
            backlog: backlog.clone(),
        })
    }

    /// Whether a `close` may return without a flush.
    pub(crate) async fn acknowledge(&self, data: &Data, file: &FileHandle) -> bool {
        let inode = &file.inode;
        let is_stored = {
            let state = inode.state();
            state.data.is_empty() && state.data.health.lost().is_none()
        };
        if is_stored && self.cx.options.defer_close {
            return true;
        }
        if !self.may_defer(inode) {
            return false;
        }
        // Such a close acknowledges nothing new.
        if !file.is_writable || inode.state().data.closes().is_closed() {
            return true;
        }
        // The rename or `fsync` of a directory finds closed files by their recorded parent.
        if inode.is_linked.load(Ordering::Relaxed) {
            return false;
        }
        self.backlog.backlog_admits(inode).await && self.promise(data, inode).await
    }

    /// Reserves space for the dirty data. If this returns false, the caller has to flush instead.
    async fn promise(&self, data: &Data, inode: &Inode) -> bool {
        if !data.reservations.reserve(inode).await {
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
        if state.data.is_empty() || data.reservations.reservation_of(&state).is_none() {
            return false;
        }
        // These appends have no certain offset before their commit.
        if state.data.pieces().tail.is_floating() {
            return false;
        }
        state.data.deferred_mut().closes.acknowledge_close();
        true
    }

    /// Whether the file may stay dirty after a close: other mounts must ask this one before they
    /// look at it, and its last flush has not failed.
    pub(crate) fn may_defer(&self, inode: &Inode) -> bool {
        let has_failed = inode.state().data.health.trouble().is_some();
        !has_failed && self.cx.options.defer_close && self.cx.holds_write_lease(inode.ino)
    }
}
