//! Data that was acknowledged before its commit. With the default options there is none.

use super::{Sealed, Unflushed};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Deferral {
    /// Closes that returned before their data was committed.
    pub(super) early_closes: u64,
    /// How many of them have it committed by now.
    pub(super) stored_closes: u64,
    /// Nothing has been written since a `close` returned early.
    pub(super) is_closed: bool,
    /// A `close` or an `fsync` has acknowledged some of the data.
    pub(super) is_acknowledged: bool,
    /// A commit that was given to the queue of deferred operations. No other commit of the file may
    /// begin before it has its outcome. It stays after a rejection, until the next flush.
    queued: Option<Sealed>,
    /// Nothing has been written since that commit.
    pub(super) is_all_queued: bool,
}

impl Deferral {
    /// Whether the file was closed with data that is not committed yet.
    pub(crate) fn is_held_back(&self) -> bool {
        self.early_closes > self.stored_closes
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn queued(&self) -> Option<Sealed> {
        self.queued
    }

    /// A `close` returns early.
    pub(crate) fn acknowledge_close(&mut self) {
        self.early_closes += 1;
        (self.is_closed, self.is_acknowledged) = (true, true);
    }

    /// An `fsync` returns because the data is staged.
    pub(crate) fn acknowledge_sync(&mut self) {
        self.is_acknowledged = true;
    }

    /// The queued commit has its outcome.
    pub(crate) fn take_queued(&mut self) -> Option<Sealed> {
        self.is_all_queued = false;
        self.queued.take()
    }

    pub(super) fn begin(&mut self) {
        (self.stored_closes, self.is_acknowledged) = (self.early_closes, false);
    }

    pub(super) fn written(&mut self) {
        (self.is_closed, self.is_all_queued) = (false, false);
    }
}

impl Unflushed {
    /// Whether the data was written under the delegation, and never proposed or staged.
    pub(crate) fn may_queue(&self) -> bool {
        let is_untried = !self.health.is_retrying() && !self.is_in_doubt();
        let is_protected = !self.is_late && !self.pieces.tail.is_shared;
        !self.is_empty() && is_untried && is_protected && !self.staged.has_records()
    }

    pub(crate) fn is_sealed_inline(&self) -> bool {
        !self.pieces.has_unsent() && self.batches.are_inline()
    }

    /// A commit of everything, which is sealed inline, enters the queue.
    pub(crate) fn queue(&mut self) {
        self.pieces.tail.pin();
        (self.deferral.queued, self.deferral.is_all_queued) = (Some(self.sealed()), true);
    }
}
