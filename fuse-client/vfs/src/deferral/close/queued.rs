//! Commits the first data of a small file as a deferred operation, so that the rename or link that
//! publishes it need not wait.
//!
//! The data is acknowledged as by an early `close`, and stays in the buffer until its batch has
//! taken effect. Reads, recalls, crashes and rejections therefore treat it like any closed data.

use std::sync::Arc;

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Position;
use heliofs_proto::inline::COMMAND_BYTES_MAX;
use heliofs_proto::limits::COMMIT_EXTENTS_MAX;
use heliofs_proto::v1;

use super::Closes;
use crate::errno::FsResult;
use crate::file::buffer::batches::Upload;
use crate::file::inode::Inode;
use crate::write::Data;
use crate::write::flush::{Applied, Placed};
use crate::write::upload::Sealing;

impl Closes {
    /// Starts to store a file's data if it has deferred operations. The caller then flushes it.
    ///
    /// The data normally shares their batch. Batches leave one at a time, so behind a full one it
    /// is uploaded instead, which scales with the number of writers.
    pub(crate) async fn begin_sync(&self, data: &Arc<Data>, inode: &Arc<Inode>) -> FsResult<()> {
        if !self.cx.coherence.local(inode.ino).is_pending || data.storage.stages() {
            return Ok(());
        }
        let queued_bytes = self.cx.coherence.ahead.lock().queue.commit_bytes();
        if queued_bytes < COMMAND_BYTES_MAX {
            self.queue_commit(data, inode).await?;
        } else if let Ok(_changing) = inode.changing.try_lock() {
            let mut state = inode.state();
            if state.data.may_queue() && state.data.closes().queued().is_none() {
                data.seal(inode, &mut state, Sealing::Packed);
                drop(state);
                data.uploader.pack();
            }
        }
        Ok(())
    }

    /// Returns whether all of the file's dirty data is in the queue of deferred operations.
    /// Otherwise the caller has to flush it.
    pub(in crate::deferral) async fn queue_commit(
        &self,
        data: &Arc<Data>,
        inode: &Arc<Inode>,
    ) -> FsResult<bool> {
        let (ino, ahead) = (inode.ino, &self.cx.coherence.ahead);
        if !data.inline.has_feature_version(Feature::InlineBatches) || !self.may_defer(inode) {
            return Ok(false);
        }
        // Whoever has this lock may be waiting for an upload.
        let Ok(_changing) = inode.changing.try_lock() else {
            return Ok(false);
        };
        if ahead.lock().queue.has_commit(ino) {
            let state = inode.state();
            let queued = state.data.closes().queued().map(|it| it.last);
            return Ok(
                queued == Some(state.data.batches().last()) && !state.data.pieces().has_unsent()
            );
        }
        let is_accepted = ahead.lock().accepts_commit(ino);
        if !is_accepted || !self.seal_for_queue(data, inode) {
            return Ok(false);
        }
        data.storage.sync_removed(ino).await?;
        if !self.promise(data, inode).await {
            return Ok(false);
        }
        let Some(commit) = self.begin_queued_commit(data, inode)? else {
            return Ok(false);
        };
        let queued = self
            .queue
            .try_locally(|state| state.commit(&commit, self.cx.now()));
        Ok(queued.await?.is_some())
    }

    /// Returns whether all dirty data is sealed inline.
    pub(super) fn seal_for_queue(&self, data: &Arc<Data>, inode: &Arc<Inode>) -> bool {
        let mut state = inode.state();
        if !state.data.may_queue() {
            return false;
        }
        if state.needs_the_bucket(data.inline.inline_bytes_max()) {
            data.seal_awaited(inode.ino, &mut state);
        } else {
            data.seal(inode, &mut state, Sealing::Packed);
        }
        state.data.is_sealed_inline()
    }

    /// Returns `None` if the file was written since its promise, or its data exceeds one batch.
    fn begin_queued_commit(&self, data: &Data, inode: &Inode) -> FsResult<Option<v1::FileCommit>> {
        let mut state = inode.state();
        if !state.data.may_queue()
            || !state.data.is_sealed_inline()
            || !state.data.closes().is_closed()
        {
            return Ok(None);
        }
        let sealed = state.data.sealed();
        let mut extents = Vec::new();
        for (number, upload) in state.data.begin_commit(sealed) {
            let Upload::Inline(frames) = upload else {
                return Ok(None);
            };
            let pieces = state.data.batches().pieces(number);
            extents.extend(data.extents_of(&Placed::Inline(frames), &pieces)?);
        }
        if extents.len() > COMMIT_EXTENTS_MAX
            || state.data.pieces().bytes() > COMMAND_BYTES_MAX as u64
        {
            return Ok(None);
        }
        extents.sort_unstable_by_key(|extent| extent.offset);
        state.data.queue();
        Ok(Some(v1::FileCommit {
            ino: inode.ino,
            extents,
            size_min: state.data.pieces().end(),
            mtime: state.data.mtime_on_wire(),
            kill_suidgid: false,
            base_seq: Some(state.data.base().data_seq),
            known_seq: Some(state.data.base().known_seq),
            uid: state.data.writer(),
            reservation: data.reservations.reservation_of(&state),
            attributes: state.data.attributes(),
        }))
    }
}

/// A batch has applied this commit at `at`. It is still in the queue, so whatever else changes
/// the file's content waits for it.
pub(in crate::deferral) fn commit_applied(data: &Data, commit: &v1::FileCommit, at: Position) {
    data.mover.committed(commit.ino, &commit.extents);
    if data.cx.coherence.ahead.lock().queue.is_recovering() {
        data.inherited_commit_applied(commit.ino);
    }
    let Some(inode) = data.cx.coherence.inodes.get(commit.ino) else {
        return;
    };
    let mut state = inode.state();
    let Some(queued) = state.data.take_queued() else {
        // A crashed worker has queued it, or the buffer was dropped.
        state.invalidate_content(at);
        return;
    };
    let sealed = state.data.begin_commit(queued).into_iter();
    let batches: Vec<_> = sealed
        .map(|(number, _)| (number, state.data.batches().pieces(number)))
        .collect();
    let attr = v1::Attr {
        size: commit.size_min,
        data_seq: at.seq,
        ..v1::Attr::default()
    };
    let applied = Applied {
        extents: &commit.extents,
        batches: &batches,
        attr: &attr,
        at,
        current: false,
    };
    data.leave_buffer(&inode, &mut state, applied);
    state.data.stored(queued);
    drop(state);
    data.settle(&inode);
}
