//! The files with uncommitted data, and the parts that read, upload and commit them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use blockstore::SegmentStore;
use heliofs_proto::ids::SegmentId;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use super::dirty::DirtyFiles;
use super::inline::InlinePolicy;
use super::loss::LossLog;
use super::mover::Mover;
use super::reserve::Reservations;
use super::upload::Uploader;
use crate::context::Context;
use crate::context::storage::Storage;
use crate::deferral::Stage;
use crate::file::inode::{FileState, Inode};
use crate::outbox::Outbox;
use crate::read::gather::Reader;

/// Files in [`Data::dropped`], which each open looks through. They are needed until the leader has heard that they are closed.
const DROPPED_MAX: usize = 4096;

/// The files with uncommitted data, and their commits. Its parts do not know of it, and each uses
/// only those that are listed before it.
pub(crate) struct Data {
    pub(crate) cx: Arc<Context>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) inline: Arc<InlinePolicy>,
    pub(crate) reader: Arc<Reader>,
    pub(crate) uploader: Arc<Uploader>,
    pub(crate) reservations: Arc<Reservations>,
    pub(crate) mover: Arc<Mover>,
    pub(crate) loss_log: Arc<LossLog>,
    /// Inodes with uncommitted data.
    pub(crate) dirty: DirtyFiles,
    /// The last removed files whose data was never stored: the cluster would let a slow program open them without it.
    pub(crate) dropped: Mutex<VecDeque<u64>>,
    /// Notified when unflushed data may have lost its delegation.
    pub(crate) unprotected: tokio::sync::Notify,
}

impl Data {
    /// `abandoned` takes segments that were stored and that no commit will name.
    pub(crate) fn new(
        outbox: &Arc<Outbox>,
        storage: Arc<Storage>,
        inline: Arc<InlinePolicy>,
        abandoned: UnboundedSender<SegmentId>,
    ) -> Arc<Self> {
        if let Some(staging) = &storage.staging {
            outbox.cx.session().act_as(staging.mount());
        }
        let cx = &outbox.cx;
        let reader = Reader::new(cx, outbox, &storage);
        let uploader = Uploader::new(outbox, &storage, abandoned);
        Arc::new(Self {
            cx: cx.clone(),
            outbox: outbox.clone(),
            reservations: Reservations::new(cx, outbox, &inline),
            mover: Mover::new(cx, &storage, &uploader, &inline),
            loss_log: LossLog::new(cx, &storage),
            storage,
            inline,
            reader,
            uploader,
            dirty: DirtyFiles::default(),
            dropped: Mutex::default(),
            unprotected: tokio::sync::Notify::new(),
        })
    }

    pub(crate) fn move_to(&self, store: Arc<SegmentStore>) {
        // Each id of the former epoch becomes a copy task, since its object may be in the old bucket.
        // Using up the range would keep that backlog open, and other mirrors wait for it to drain.
        self.uploader.segment_ids.retire();
        self.storage.move_to(store);
    }

    pub(crate) fn store(&self) -> Arc<SegmentStore> {
        self.storage.store()
    }

    /// Whether a file may stay dirty after its `close`.
    pub(crate) fn may_defer(&self, inode: &Inode) -> bool {
        (self.outbox.deferral.as_ref()).is_some_and(|it| it.closes.may_defer(inode))
    }

    /// Whether all of a file's data is staged after this call. Only a client with writeback stages.
    pub(crate) async fn stage(&self, inode: &Arc<Inode>, whose: Stage) -> bool {
        let Some(deferral) = &self.outbox.deferral else {
            return false;
        };
        // An error means that the data is lost, which the caller's flush reports.
        deferral.stager.stage(self, inode, whose).await == Ok(true)
    }

    /// An inode lost its last name: data that nobody has open can be forgotten. Without the write lease somebody else may have it
    /// open, and wait for what can be stored.
    pub(crate) fn orphaned(&self, ino: u64) {
        self.cx.coherence.ledger.removed(ino);
        let Some(inode) = self.cx.coherence.inodes.get(ino) else {
            return;
        };
        let mut state = inode.state();
        if !self.cx.holds_write_lease(ino) && !state.data.health.is_refused() {
            return;
        }
        if state.handles > 0 {
            // `Kernel::release` does it.
            state.unlinked = true;
            return;
        }
        self.drop_unstored(ino, &mut state);
        drop(state);
        self.settle(&inode);
    }

    /// Of a file without names that nobody has open; nobody can open it afterwards.
    pub(crate) fn drop_unstored(&self, ino: u64, state: &mut FileState) {
        if self.cx.coherence.dentries.pins.has(ino) && !state.data.health.is_refused() {
            return;
        }
        if !state.data.is_empty() {
            let mut dropped = self.dropped.lock();
            if dropped.len() == DROPPED_MAX {
                dropped.pop_front();
            }
            dropped.push_back(ino);
        }
        state.data.discard();
    }

    pub(crate) fn has_dropped(&self, ino: u64) -> bool {
        self.dropped.lock().contains(&ino)
    }

    pub(crate) fn all_dirty(&self) -> Vec<Arc<Inode>> {
        self.dirty.lock().values().cloned().collect()
    }

    /// Whether it has data of this file that is not stored and may yet be.
    pub(crate) fn holds(&self, ino: u64) -> bool {
        let inode = self.dirty.lock().get(&ino).cloned();
        inode.is_some_and(|inode| {
            let state = inode.state();
            state.data.health.lost().is_none() && !state.data.is_empty()
        })
    }

    /// Files with data that was written before `began` and is not stored.
    pub(crate) fn held_since(&self, began: Instant) -> Vec<u64> {
        let dirty = self.dirty.lock();
        let held = dirty.values().filter(|inode| {
            let state = inode.state();
            let is_older = state.data.since().is_none_or(|since| since <= began);
            is_older && !state.data.is_empty()
        });
        held.map(|inode| inode.ino).collect()
    }
}
