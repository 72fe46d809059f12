//! The content of files: reads, and what was written until the cluster has it.
//!
//! - [`read`] and [`write`]: the two ways; `handle`: an open file

pub(crate) mod handle;
pub mod read;
pub mod write;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Instant;

use arc_swap::ArcSwap;
use blockstore::SegmentStore;
use heliofs_proto::ids::SegmentId;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use self::write::appends::Appends;
use self::write::backlog::Backlog;
use self::write::pack::Packer;
use self::write::segment_ids::SegmentIds;
use crate::context::Context;
use crate::inode::{Inode, InodeState};
use crate::outbox::Outbox;
use crate::staging::Staging;

/// Segments that are encoded or loaded from staging take memory beside the write buffer. So many
/// may be uploaded at once, or as many as a quarter of the buffer's size has room for.
const COPIED_UPLOADS: u64 = 16;

/// Files in [`Data::dropped`], which each open looks through. They are needed until the leader has heard that they are closed.
const DROPPED_MAX: usize = 4096;

/// See the module.
pub(crate) struct Data {
    pub(crate) cx: Arc<Context>,
    pub(crate) outbox: Arc<Outbox>,
    /// Another one when the volume has moved to a region with another bucket.
    store: ArcSwap<SegmentStore>,
    pub(crate) segment_ids: SegmentIds,
    abandoned: UnboundedSender<SegmentId>,
    packer: Packer,
    /// Segments that are built and uploaded at once.
    upload_turns: tokio::sync::Semaphore,
    backlog: Backlog,
    appends: Appends,
    /// Whether the volume is encrypted, which never changes.
    is_encrypted: bool,
    /// The highest feature version that the volume is known to have.
    feature_version: AtomicU32,
    /// Inodes with uncommitted data.
    pub(crate) dirty: Mutex<HashMap<u64, Arc<Inode>>>,
    /// The last removed files whose data was never stored: the cluster would let a slow program open them without it.
    pub(crate) dropped: Mutex<VecDeque<u64>>,
    losses: Arc<write::loss::Losses>,
    /// Notified when unflushed data may have lost its delegation.
    pub(crate) unprotected: tokio::sync::Notify,
    /// With writeback, or when an earlier mount has left something there.
    pub(crate) staging: Option<Arc<Staging>>,
}

impl Data {
    /// `abandoned` takes segments that were stored and that no commit will name.
    pub(crate) fn new(
        outbox: &Arc<Outbox>,
        store: Arc<SegmentStore>,
        staging: Option<Arc<Staging>>,
        abandoned: UnboundedSender<SegmentId>,
    ) -> Arc<Self> {
        if let Some(staging) = &staging {
            outbox.cx.session().act_as(staging.mount());
        }
        let spare_bytes = outbox.cx.coherence.budget.bytes_max() / 4;
        let copies = (spare_bytes / outbox.cx.options.segment_bytes.max(1)).max(COPIED_UPLOADS);
        let is_staged = staging.as_ref().is_some_and(|staging| staging.is_active());
        let uploads = store.uploads_at_once(is_staged, copies as usize);
        Arc::new(Self {
            cx: outbox.cx.clone(),
            outbox: outbox.clone(),
            store: ArcSwap::new(store),
            segment_ids: SegmentIds::default(),
            abandoned,
            packer: Packer::default(),
            upload_turns: tokio::sync::Semaphore::new(uploads),
            backlog: Backlog::default(),
            appends: Appends::default(),
            is_encrypted: outbox.cx.session().storage().encryption.is_some(),
            feature_version: AtomicU32::new(outbox.cx.session().settings().core_level),
            dirty: Mutex::default(),
            dropped: Mutex::default(),
            losses: Arc::default(),
            unprotected: tokio::sync::Notify::new(),
            staging,
        })
    }

    pub(crate) fn move_to(&self, store: Arc<SegmentStore>) {
        self.store.store(store);
        // Each id of the former epoch becomes a copy task, since its object may be in the old bucket.
        // Using up the range would keep that backlog open, and other mirrors wait for it to drain.
        self.segment_ids.retire();
    }

    pub(crate) fn store(&self) -> Arc<SegmentStore> {
        self.store.load_full()
    }

    /// An inode lost its last name: data that nobody has open can be forgotten. Without the write lease somebody else may have it
    /// open, and wait for what can be stored.
    pub(crate) fn orphaned(&self, ino: u64) {
        self.cx.coherence.ledger.removed(ino);
        let Some(inode) = self.cx.coherence.inodes.get(ino) else {
            return;
        };
        let mut state = inode.lock();
        if !self.cx.holds_write_lease(ino) && !state.is_refused() {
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
    pub(crate) fn drop_unstored(&self, ino: u64, state: &mut InodeState) {
        if !state.pieces.is_empty() {
            let mut dropped = self.dropped.lock();
            if dropped.len() == DROPPED_MAX {
                dropped.pop_front();
            }
            dropped.push_back(ino);
        }
        state.pieces.clear();
        state.batches.clear();
    }

    pub(crate) fn has_dropped(&self, ino: u64) -> bool {
        self.dropped.lock().contains(&ino)
    }

    fn all_dirty(&self) -> Vec<Arc<Inode>> {
        self.dirty.lock().values().cloned().collect()
    }

    /// Whether it has data of this file that is not stored and may yet be.
    pub(crate) fn holds(&self, ino: u64) -> bool {
        let inode = self.dirty.lock().get(&ino).cloned();
        inode.is_some_and(|inode| {
            let state = inode.lock();
            state.lost().is_none() && !state.pieces.is_empty()
        })
    }

    /// Files of which the next mount would find records that are older than what is stored.
    pub(crate) async fn left_outdated(&self) -> Vec<u64> {
        let mut left = Vec::new();
        for ino in self.staging.iter().flat_map(|staging| staging.leaving()) {
            left.extend(self.sync_removed(ino).await.err().map(|_| ino));
        }
        left
    }

    /// Files with data that was written before `began` and is not stored.
    pub(crate) fn held_since(&self, began: Instant) -> Vec<u64> {
        let dirty = self.dirty.lock();
        let held = dirty.values().filter(|inode| {
            let state = inode.lock();
            let is_older = state.dirty_since.is_none_or(|since| since <= began);
            is_older && !state.pieces.is_empty()
        });
        held.map(|inode| inode.ino).collect()
    }
}
