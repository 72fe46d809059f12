//! Buffered bytes into the bucket: what fills a segment has it for itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use blockstore::{Kind, SegmentStore};
use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::task::SpawnBoxed;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Semaphore, watch};

use super::pack::Packer;
use super::segment_ids::SegmentIds;
use crate::context::Context;
use crate::context::storage::Storage;
use crate::errno::Errno;
use crate::file::buffer::batches::{Awaited, Upload};
use crate::file::buffer::pieces::{FILE_PAGE_BYTES, Frame, Held};
use crate::file::buffer::stored::Stored;
use crate::file::buffer::stored::Uploaded;
use crate::file::inode::{FileState, Inode};
use crate::outbox::Outbox;
use crate::write::Data;

/// Uploaded batches that wait for a commit before one is made without anybody asking: their bytes stay in memory until then.
const COMMIT_BATCHES: usize = 8;

/// Segments that are encoded or loaded from staging take memory beside the write buffer. So many
/// may be uploaded at once, or as many as a quarter of the buffer's size has room for.
const COPIED_UPLOADS: u64 = 16;

/// What leads a frame.
static ZEROS: [u8; FILE_PAGE_BYTES as usize] = [0; FILE_PAGE_BYTES as usize];

/// Waits for an upload. One that vanished without a word (a panic in it) counts as failed.
pub(super) async fn uploaded(mut upload: Awaited) -> Uploaded {
    let done = upload.wait_for(Option::is_some).await;
    let done = done.ok().and_then(|done| done.as_deref().cloned());
    done.unwrap_or(Err(Errno::IO))
}

/// What is sealed of a file's buffer, and whether it shares segments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sealing {
    /// Only the runs that fill a segment.
    FullSegments,
    /// Everything. What fills no segment is packed with the data of other files.
    Packed,
    /// Everything, in segments of its own. A packed segment is freed when the files that have
    /// committed first are removed, and the others then have to upload again.
    Unshared,
}

/// Builds segments and puts them into the bucket.
pub(crate) struct Uploader {
    pub(super) cx: Arc<Context>,
    storage: Arc<Storage>,
    outbox: Arc<Outbox>,
    pub(crate) segment_ids: SegmentIds,
    /// Takes segments that were stored and that no commit will name.
    abandoned: UnboundedSender<SegmentId>,
    pub(super) packer: Packer,
    /// Segments that are built and uploaded at once.
    pub(super) upload_turns: Semaphore,
    /// The last upload that has ended has failed.
    has_failed: AtomicBool,
}

impl Uploader {
    pub(crate) fn new(
        outbox: &Arc<Outbox>,
        storage: &Arc<Storage>,
        abandoned: UnboundedSender<SegmentId>,
    ) -> Arc<Self> {
        let cx = &outbox.cx;
        let spare_bytes = cx.coherence.budget.bytes_max() / 4;
        let copies = (spare_bytes / cx.options.segment_bytes.max(1)).max(COPIED_UPLOADS);
        let is_staged = storage.staging.as_ref().is_some_and(|it| it.is_active());
        let uploads = storage.store().uploads_at_once(is_staged, copies as usize);
        Arc::new(Self {
            cx: cx.clone(),
            storage: storage.clone(),
            outbox: outbox.clone(),
            segment_ids: SegmentIds::default(),
            abandoned,
            packer: Packer::default(),
            upload_turns: Semaphore::new(uploads),
            has_failed: AtomicBool::new(false),
        })
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Brings into memory what of `frames` is in records only.
    pub(super) async fn load_frames(&self, frames: &mut [Frame]) -> Result<(), Errno> {
        for held in frames.iter_mut().flat_map(|frame| &mut frame.pieces) {
            let bytes = self.storage.load(held.lend()).await?;
            if bytes.len() != held.len() {
                tracing::error!(
                    expected = held.len(),
                    found = bytes.len(),
                    "buffered data is missing"
                );
                return Err(Errno::IO);
            }
            *held = bytes.into();
        }
        Ok(())
    }

    pub(super) async fn upload(&self, mut frames: Vec<Frame>) -> Uploaded {
        self.load_frames(&mut frames).await?;
        loop {
            let store = self.storage.store();
            let upload = self.upload_to(&store, &frames);
            if let Some(uploaded) = self.storage.unless_moved(&store, upload).await {
                return uploaded;
            }
        }
    }

    async fn upload_to(&self, store: &Arc<SegmentStore>, frames: &[Frame]) -> Uploaded {
        let session = self.cx.session();
        let id = self.segment_ids.next(&session).await.map_err(|error| {
            tracing::warn!(%error, "cannot upload because the cluster has not allocated segment IDs");
            Errno::from(error)
        })?;
        let leads: Vec<u32> = frames.iter().map(Frame::lead).collect();
        let led = frames.iter().zip(&leads).map(|(frame, &lead)| {
            let lead = (lead > 0).then(|| Bytes::from_static(&ZEROS[..lead as usize]));
            let bytes = frame.pieces.iter().filter_map(Held::bytes).cloned();
            lead.into_iter().chain(bytes).collect()
        });
        let (segment, numbers) = store.build(id, led.collect()).await?;
        let mut record = segment.record();
        record.data_bytes -= leads.iter().map(|lead| u64::from(*lead)).sum::<u64>();
        let bytes = (record.data_bytes, record.length);
        let put = match frames {
            [bulk] if bulk.length >= self.cx.options.segment_bytes => {
                store.put_for_file(segment, bulk.offset)
            }
            _ => store.put_for_file(segment, 0),
        };
        let stored = match &self.outbox.deferral {
            Some(deferral) => Box::pin(deferral.backlog.measured(bytes, put)).await,
            None => put.await,
        };
        self.has_failed.store(stored.is_err(), Ordering::Relaxed);
        record.dirty = stored.map_err(|error| {
            // The store has said why, and whoever wants the data stored says of which file it is.
            tracing::debug!(segment = id.0, %error, "upload failed");
            if error.kind() == Kind::Unavailable {
                // Perhaps it is stored, and the answer did not come. The next attempt has another id. Without a receiver gc finds it.
                self.abandoned.send(id).ok();
            }
            Errno::from(error)
        })?;
        let stored = Arc::new(Stored::new(record, self.abandoned.clone()));
        Ok((stored, numbers.into_iter().zip(leads).collect()))
    }
}

impl Data {
    /// Freezes what is not on its way yet. What is packed waits for [`Uploader::pack`], and the rest is uploaded at once.
    pub(crate) fn seal(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        state: &mut FileState,
        sealing: Sealing,
    ) {
        let full_only = sealing == Sealing::FullSegments;
        if !state.data.pieces().has_unsent() {
            return;
        }
        // What is staged comes from there: first the flusher stages it, and memory is free again.
        if full_only && self.storage.stages() {
            return;
        }
        let inline = !full_only && !state.needs_the_bucket(self.inline.inline_bytes_max());
        let segment_bytes = self.cx.options.segment_bytes;
        state.data.seal(segment_bytes, full_only, |mut frames| {
            let bytes: u64 = frames.iter().map(|frame| frame.length).sum();
            let inline = inline && frames.iter().all(Frame::is_in_memory);
            if bytes >= segment_bytes {
                // It may wait for long until it is its turn.
                let pieces = frames.iter_mut().flat_map(|frame| &mut frame.pieces);
                pieces.for_each(Held::release);
            }
            let memory: u64 = frames.iter().map(Frame::memory).sum();
            if inline {
                Upload::Inline(Arc::new(frames))
            } else if bytes < segment_bytes && sealing != Sealing::Unshared {
                let memory = self.cx.coherence.budget.upload(memory);
                Upload::Segment(self.uploader.packer.add(frames, memory))
            } else {
                let memory = self.cx.coherence.budget.upload(memory);
                let (sender, receiver) = watch::channel(None);
                let (data, inode) = (self.clone(), inode.clone());
                let upload = self.uploader.segment_ids.uploads.token();
                self.cx.runtime.spawn_boxed(async move {
                    // Before its bytes are copied into a segment. What is not wanted any more keeps no record.
                    let turn = tokio::select! {
                        turn = data.uploader.upload_turns.acquire() => turn,
                        () = sender.closed() => return,
                    };
                    let uploaded = data.uploader.upload(frames).await;
                    drop((turn, memory));
                    let stored = uploaded.is_ok();
                    // Nobody listens when the batch was dropped with its inode.
                    sender.send_replace(Some(Arc::new(uploaded)));
                    drop((sender, upload));
                    if stored {
                        data.commit_when_many(&inode).await;
                    }
                });
                Upload::Segment(receiver)
            }
        });
    }

    /// Commits uploaded batches in the background once enough of them wait.
    async fn commit_when_many(self: &Arc<Self>, inode: &Arc<Inode>) {
        let last = {
            let mut state = inode.state();
            if state.commit_scheduled {
                return;
            }
            let uploaded = state.data.batches().uploaded();
            let Some((last, _)) = uploaded.filter(|(_, count)| *count >= COMMIT_BATCHES) else {
                return;
            };
            state.commit_scheduled = true;
            last
        };
        let changing = inode.changing.lock().await;
        inode.state().commit_scheduled = false;
        if let Err(refused) = self.commit_up_to(inode, last).await {
            // Why is in the log already, for the programs' sake.
            tracing::debug!(ino = inode.ino, ?refused, "commit failed");
        }
        drop(changing);
        self.settle(inode);
    }
}
