//! Data that was acknowledged before its commit. With the default options there is none.

use std::sync::LazyLock;

use super::staged::Staged;
use super::{Sealed, Unflushed};

/// What a file has once any of its data was closed early, queued or staged.
#[derive(Debug, Default)]
pub(crate) struct Deferred {
    pub(crate) closes: EarlyCloses,
    pub(crate) staged: Staged,
}

static NOTHING: LazyLock<Deferred> = LazyLock::new(Deferred::default);

/// The furthest step that all data has taken. A write starts again at the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    #[default]
    Written,
    /// A `close` has returned early.
    Closed,
    /// It is also in a queued commit.
    Queued,
}

#[derive(Debug, Default)]
pub(crate) struct EarlyCloses {
    /// Closes that returned before their data was committed.
    pub(super) returned: u64,
    /// How many of them have it committed by now.
    pub(super) committed: u64,
    pub(super) phase: Phase,
    /// A `close` or an `fsync` has acknowledged some of the data.
    pub(super) is_acknowledged: bool,
    /// A commit that was given to the queue of deferred operations. No other commit of the file may
    /// begin before it has its outcome. It stays after a rejection, until the next flush.
    queued: Option<Sealed>,
}

impl EarlyCloses {
    /// Whether the file was closed with data that is not committed yet.
    pub(crate) fn is_held_back(&self) -> bool {
        self.returned > self.committed
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.phase >= Phase::Closed
    }

    pub(crate) fn queued(&self) -> Option<Sealed> {
        self.queued
    }

    /// A `close` returns early.
    pub(crate) fn acknowledge_close(&mut self) {
        self.returned += 1;
        (self.phase, self.is_acknowledged) = (self.phase.max(Phase::Closed), true);
    }

    /// An `fsync` returns because the data is staged.
    pub(crate) fn acknowledge_sync(&mut self) {
        self.is_acknowledged = true;
    }
}

impl Unflushed {
    pub(crate) fn closes(&self) -> &EarlyCloses {
        &self.deferred.as_deref().unwrap_or(&NOTHING).closes
    }

    pub(crate) fn staged(&self) -> &Staged {
        &self.deferred.as_deref().unwrap_or(&NOTHING).staged
    }

    pub(crate) fn deferred_mut(&mut self) -> &mut Deferred {
        self.deferred.get_or_insert_default()
    }

    /// The queued commit has its outcome.
    pub(crate) fn take_queued(&mut self) -> Option<Sealed> {
        let closes = &mut self.deferred.as_mut()?.closes;
        closes.phase = closes.phase.min(Phase::Closed);
        closes.queued.take()
    }

    /// Whether the data was written under the delegation, and never proposed or staged.
    pub(crate) fn may_queue(&self) -> bool {
        let is_untried = !self.health.is_retrying() && !self.is_in_doubt();
        let is_protected = !self.is_late && !self.pieces.tail.is_shared;
        !self.is_empty() && is_untried && is_protected && !self.staged().has_records()
    }

    pub(crate) fn is_sealed_inline(&self) -> bool {
        !self.pieces.has_unsent() && self.batches.are_inline()
    }

    /// A commit of everything, which is sealed inline, enters the queue.
    pub(crate) fn queue(&mut self) {
        self.pieces.tail.pin();
        let sealed = self.sealed();
        let closes = &mut self.deferred_mut().closes;
        (closes.queued, closes.phase) = (Some(sealed), Phase::Queued);
    }
}
