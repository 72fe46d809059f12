//! Turns the stored pages of a compressed or encrypted frame into pages of data.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::ids::SegmentId;

use super::fetch::Shared;
use super::stored::{Missed, Stored};
use crate::segment::codec::{FrameFault, FrameHead};
use crate::segment::page::Compression;
use crate::{FrameNumber, FrameRange, StoreError};

/// Blocks decoded on the runtime's own threads; more take long enough for a thread of their own.
pub(super) const DECODE_INLINE_MAX: usize = 4;

/// Blocks that are decrypted before other tasks get the thread, which takes about half a millisecond.
const DECRYPTED_PER_TURN: u32 = 16;

impl Shared {
    /// The pages `wanted` of an encoded frame, in order. `stored` has what was fetched already.
    pub(super) async fn encoded(
        self: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: &Range<u32>,
        head: Arc<FrameHead>,
        stored: Vec<(u32, Stored)>,
    ) -> Vec<Result<Bytes, StoreError>> {
        let blocks = wanted.start.min(head.blocks())..wanted.end.min(head.blocks());
        let mut found: Vec<Result<Bytes, StoreError>> = Vec::with_capacity(wanted.len());
        if !blocks.is_empty() {
            let pages = head.stored_pages(blocks.clone());
            let stored = self.complete(segment, frame, pages.clone(), stored, head.page_bytes());
            // Blocks lie across the borders of pages: one bad page spoils those that touch it.
            let mut faults = Vec::new();
            let data_of = |(page, stored): (u32, Stored)| {
                let length = head.page_length(page);
                let error = match stored {
                    Ok(stored) if stored.data.len() == length => return stored.data,
                    Ok(_) | Err(Missed::Beyond) => self.missing(segment, frame, page),
                    Err(Missed::Failed(error)) => error,
                };
                faults.push((page, error));
                Bytes::from(vec![0; length])
            };
            let data: Vec<Bytes> = pages.zip(stored.await).map(data_of).collect();
            let Some(decoded) = self.decode(&head, blocks.clone(), data).await else {
                return vec![Err(self.broken_off(segment)); wanted.len()];
            };
            for (block, data) in blocks.zip(decoded) {
                let touched = head.stored_pages(block..block + 1);
                let fault = faults.iter().find(|(page, _)| touched.contains(page));
                found.push(match (fault, data) {
                    (Some((_, error)), _) => Err(error.clone()),
                    (None, Ok(data)) => Ok(data),
                    (None, Err(fault)) => Err(self.undecodable(segment, frame, block, &fault)),
                });
            }
        }
        for page in wanted.clone().skip(found.len()) {
            found.push(Err(self.missing(segment, frame, page)));
        }
        found
    }

    /// Decodes `blocks` from all of their stored pages. `None` means that the runtime is ending.
    async fn decode(
        &self,
        head: &Arc<FrameHead>,
        blocks: Range<u32>,
        data: Vec<Bytes>,
    ) -> Option<Vec<Result<Bytes, FrameFault>>> {
        if blocks.len() <= DECODE_INLINE_MAX {
            return Some(head.decode_pages(blocks, &data));
        }
        let _turn = self.decoders.acquire().await;
        if head.codec().compression != Compression::None {
            let head = Arc::clone(head);
            let decode = move || head.decode_pages(blocks, &data);
            return self.runtime.spawn_blocking(decode).await.ok();
        }
        // Decryption is quick, and each further thread would keep free memory of its own.
        let first = head.stored_pages(blocks.clone()).start;
        let mut decoded = Vec::with_capacity(blocks.len());
        for start in blocks.clone().step_by(DECRYPTED_PER_TURN as usize) {
            if start > blocks.start {
                tokio::task::yield_now().await;
            }
            let part = start..blocks.end.min(start + DECRYPTED_PER_TURN);
            let skipped = head.stored_pages(part.clone()).start - first;
            decoded.extend(head.decode_pages(part, &data[skipped as usize..]));
        }
        Some(decoded)
    }

    pub(super) fn undecodable(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        page: u32,
        fault: &FrameFault,
    ) -> StoreError {
        match fault {
            FrameFault::NoKey(_) | FrameFault::OtherKey { .. } => StoreError::Denied {
                operation: "decrypt",
                key: self.bucket.key(&segment.object_name()),
                detail: fault.to_string(),
            },
            FrameFault::Prelude(_) | FrameFault::Decrypt(_) | FrameFault::Decompress(_) => {
                let at = FrameRange {
                    segment,
                    frame,
                    offset: 0,
                    length: 0,
                };
                self.corrupt(&at, page, fault.to_string())
            }
        }
    }
}
