//! Reads: a file's bytes from the buffer, the metadata and the bucket.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use blockstore::{FrameRange, Kind, StoreError};
use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;
use heliofs_proto::ids::Ino;
use heliofs_proto::inline::ENCRYPTED_SEGMENT;
use heliofs_proto::v1;

use crate::context::Context;
use crate::context::storage::Storage;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::extents::{Part, Source};
use crate::file::buffer::pieces::{Lent, Seen};
use crate::file::handle::FileHandle;
use crate::file::inode::{FileState, Inode};
use crate::outbox::Outbox;
use crate::write::at_end;

/// Extents per request when a part of the file isn't known.
const PAGE_EXTENTS: u32 = 1024;

/// The same for the first request of a read while the cache is full. A random reader would use
/// little of a large page before its eviction, and read-ahead fetches those of a sequential one.
const PAGE_EXTENTS_MIN: u32 = 16;

/// Attempts to get an answer that is not older than what is known already; every one waits for the newest position.
const FETCHES_MAX: usize = 16;

/// Where the bytes of a read are.
struct Plan {
    range: Range<u64>,
    /// The file's.
    size: u64,
    parts: Vec<Part>,
    /// Inline extents between the parts. They are decrypted once the inode is unlocked.
    encrypted: Vec<v1::Extent>,
    /// They lie over the parts.
    buffered: Vec<(u64, Lent)>,
}

/// Error: the offset from which extents must be fetched.
fn plan(state: &FileState, offset: u64, length: u64) -> Result<Plan, u64> {
    let content = state.content.as_ref().ok_or(offset)?;
    let size = content.size.max(state.data.pieces().end());
    let end = offset.saturating_add(length).min(size);
    let range = offset..end.max(offset);
    let mut buffered = Vec::new();
    let mut bare = Vec::new();
    let mut at = range.start;
    state.data.pieces().visit(range.clone(), |from, seen| {
        if at < from {
            bare.push(at..from);
        }
        at = from + seen.len() as u64;
        let lent = match seen {
            Seen::Bytes(bytes) => Lent::Bytes(Bytes::copy_from_slice(bytes)),
            Seen::Staged(lent) => lent,
        };
        buffered.push((from, lent));
    });
    if at < range.end {
        bare.push(at..range.end);
    }
    let (mut parts, mut encrypted) = (Vec::new(), Vec::new());
    for bare in bare {
        // Behind the committed end there is only what is buffered, and zeros.
        let committed = bare.start.min(content.size)..bare.end.min(content.size);
        for part in content.extents.plan(committed)? {
            match content.extents.encrypted(&part) {
                Some(extent) => encrypted.push(extent),
                None => parts.push(part),
            }
        }
    }
    Ok(Plan {
        range,
        size,
        parts,
        encrypted,
        buffered,
    })
}

impl Source {
    /// The range of an object that has the bytes.
    pub(super) fn frame(&self) -> Option<FrameRange> {
        match self {
            Self::Frame(frame) => (frame.segment.0 != ENCRYPTED_SEGMENT).then_some(*frame),
            Self::Hole | Self::Inline(_) => None,
        }
    }
}

/// Reads files, and fetches their extents.
pub(crate) struct Reader {
    pub(super) cx: Arc<Context>,
    outbox: Arc<Outbox>,
    pub(super) storage: Arc<Storage>,
    pub(super) has_read: AtomicBool,
}

impl Reader {
    pub(crate) fn new(
        cx: &Arc<Context>,
        outbox: &Arc<Outbox>,
        storage: &Arc<Storage>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            outbox: outbox.clone(),
            storage: storage.clone(),
            has_read: AtomicBool::new(false),
        })
    }

    pub(crate) async fn read(
        self: &Arc<Self>,
        file: &FileHandle,
        offset: u64,
        length: u64,
    ) -> FsResult<Bytes> {
        let pieces = self.read_vectored(file, offset, length).await?;
        // Even a single piece is copied: it may be part of a large response, and callers may keep it.
        Ok(pieces.concat().into())
    }

    /// Reads without joining the pieces, which would copy them.
    pub(crate) async fn read_vectored(
        self: &Arc<Self>,
        file: &FileHandle,
        offset: u64,
        length: u64,
    ) -> FsResult<Vec<Bytes>> {
        let mut refreshed = false;
        loop {
            let (session, store) = (self.cx.session(), self.storage.store());
            let plan = match self.plan_read(&file.inode, offset, length).await {
                Ok(plan) => plan,
                Err(_) if self.cx.renewed(&session).await => continue,
                Err(error) => return Err(error),
            };
            self.read_ahead(file, &plan.range, plan.size);
            let loaded = plan.buffered.into_iter().map(|(offset, lent)| async move {
                Ok::<_, StoreError>((offset, self.storage.load(lent).await?))
            });
            let loaded = try_join_all(loaded).await.and_then(|mut loaded| {
                for extent in plan.encrypted {
                    let plain = store.decrypt_inline(extent)?;
                    loaded.push((plain.offset, plain.inline_bytes));
                }
                Ok(loaded)
            });
            let gathered = match loaded {
                Ok(buffered) => {
                    let gathering = self.gather(&plan.range, &plan.parts, &buffered);
                    let gathering = self.noting_waits(file, &plan.parts, gathering);
                    let Some(gathered) = self.storage.unless_moved(&store, gathering).await else {
                        file.inode.discard_content();
                        continue;
                    };
                    gathered
                }
                // It was staged, and is committed by now.
                Err(error) if error.kind() == Kind::NotFound => continue,
                Err(error) => Err(error),
            };
            match gathered {
                Err(error) if error.kind().may_have_moved() && !refreshed => {
                    refreshed = true;
                    file.inode.discard_content();
                }
                // The volume has moved to another region meanwhile, and this one's bucket may be gone.
                Err(_) if !Arc::ptr_eq(&store, &self.storage.store()) => {
                    file.inode.discard_content()
                }
                Err(error) => {
                    let (ino, why) = (file.inode.ino, error.clone());
                    self.cx.log_of(ino, move |path| {
                        tracing::error!(ino, path, offset, error = %why, "read failed");
                    });
                    *file.read_failure.lock() = Some(error.clone());
                    return Err(error.into());
                }
                Ok(pieces) => {
                    let bytes = plan.range.end - plan.range.start;
                    self.cx.metrics.read_bytes.inc_by(bytes);
                    return Ok(pieces);
                }
            }
        }
    }

    async fn plan_read(&self, inode: &Inode, offset: u64, length: u64) -> FsResult<Plan> {
        // A read over many small extents takes many pages; only those that bring nothing new are counted.
        let mut unknown_from = 0;
        let mut in_vain = 0;
        let mut wanted = None;
        while in_vain < FETCHES_MAX {
            at_end::follow(&self.cx, inode, &mut inode.state());
            let from = match plan(&inode.state(), offset, length) {
                Ok(plan) => return Ok(plan),
                Err(from) => from,
            };
            in_vain = if from > unknown_from { 0 } else { in_vain + 1 };
            unknown_from = unknown_from.max(from);
            let is_full = self.cx.coherence.inodes.is_extent_cache_full();
            let extents_max = if is_full && wanted.is_none() {
                PAGE_EXTENTS_MIN
            } else {
                PAGE_EXTENTS
            };
            wanted.get_or_insert_with(|| inode.want_extents(offset..offset.saturating_add(length)));
            self.fetch_page(inode, from, extents_max).await?;
        }
        self.cx.log_of(inode.ino, move |path| {
            tracing::error!(
                path,
                offset,
                "read failed because the file's extents keep changing"
            );
        });
        Err(Errno::IO)
    }

    /// Asks the server for a page of extents from `from` on; an answer that is older than what is known is dropped.
    pub(crate) async fn fetch_extents(&self, inode: &Inode, from: u64) -> FsResult<()> {
        self.fetch_page(inode, from, PAGE_EXTENTS).await
    }

    async fn fetch_page(&self, inode: &Inode, from: u64, extents_max: u32) -> FsResult<()> {
        self.outbox.settled(&[inode.ino]).await?;
        let session = self.cx.session();
        let (page, at) = session
            .get_extents(Ino(inode.ino), from, u64::MAX - from, extents_max)
            .await?;
        let attr = page.attr.ok_or(Errno::IO)?;
        self.storage.store().note_elsewhere(&page.elsewhere);
        inode.fetched(&attr, at, from..page.complete_to, &page.extents);
        Ok(())
    }

    async fn gather(
        &self,
        range: &Range<u64>,
        parts: &[Part],
        buffered: &[(u64, Bytes)],
    ) -> Result<Vec<Bytes>, StoreError> {
        let length = range.end - range.start;
        if let ([], [(_, bytes)]) = (parts, buffered)
            && bytes.len() as u64 == length
        {
            return Ok(vec![bytes.clone()]);
        }
        let store = self.storage.store();
        if parts.len() > 2 {
            let frames = parts.iter().filter_map(|it| it.source.frame());
            store.join_reads(&Vec::from_iter(frames));
        }
        let stored = try_join_all(parts.iter().map(|part| async {
            match &part.source {
                Source::Hole => Ok(Vec::new()),
                Source::Inline(bytes) => Ok(vec![bytes.clone()]),
                Source::Frame(frame) => store.read_vectored(*frame).await,
            }
        }))
        .await?;
        // Parts do not overlap, so they leave no gap if their lengths add up.
        let stored_bytes: usize = stored.iter().flatten().map(Bytes::len).sum();
        if buffered.is_empty() && stored_bytes as u64 == length {
            return Ok(stored.into_iter().flatten().collect());
        }
        let mut target = BytesMut::zeroed(length as usize);
        let mut place = |offset: u64, bytes: &[u8]| {
            let from = (offset - range.start) as usize;
            target[from..from + bytes.len()].copy_from_slice(bytes);
        };
        for (part, pieces) in parts.iter().zip(&stored) {
            let mut offset = part.offset;
            for piece in pieces {
                place(offset, piece);
                offset += piece.len() as u64;
            }
        }
        for (offset, bytes) in buffered {
            place(*offset, bytes);
        }
        Ok(vec![target.freeze()])
    }
}
