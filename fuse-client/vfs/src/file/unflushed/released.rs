//! Lends the state to the public fields of earlier releases.

#![expect(deprecated, reason = "it implements the deprecated view")]

use std::mem::swap;

use super::{Deferred, Unflushed};
use crate::file::inode::InodeState;

impl Unflushed {
    /// Exchanges everything that `view` has a field for.
    pub(crate) fn swap_with(&mut self, view: &mut InodeState) {
        swap(&mut self.pieces, &mut view.pieces);
        swap(&mut self.batches, &mut view.batches);
        swap(&mut self.base, &mut view.base);
        swap(&mut self.since, &mut view.dirty_since);
        swap(&mut self.mtime, &mut view.mtime);
        swap(&mut self.writer, &mut view.writer);
        swap(&mut self.is_late, &mut view.is_late);
        swap(&mut self.health.trouble, &mut view.trouble);
        swap(&mut self.health.retry, &mut view.retry);
        let Deferred { staged, closes } = self.deferred_mut();
        swap(&mut staged.records, &mut view.records);
        swap(&mut staged.committed_beside, &mut view.committed_beside);
        swap(&mut staged.at, &mut view.staged_at);
        swap(&mut closes.returned, &mut view.early_closes);
        swap(&mut closes.committed, &mut view.stored_closes);
    }
}
