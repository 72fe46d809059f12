//! Reads the disk tier on the reader's own thread, if the kernel has the data cached. That is
//! quicker than waking another thread, and a second copy in the memory tier would gain little.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use lru::LruCache;
use parking_lot::Mutex;

use super::encoded::DECODE_INLINE_MAX;
use super::fetch::{Reuse, Shared};
use super::heads::Head;
use crate::cache::PageKey;
use crate::cache::disks::Disks;
use crate::segment::codec::FrameHead;
use crate::segment::layout::PAGE_BYTES;
use crate::segment::page::Page;
use crate::{FrameNumber, FrameRange};

/// Pages that a reader takes from the page cache on its own thread. The kernel's largest request
/// has 17, and takes well under a millisecond unless they have to be decompressed.
const DIRECT_PAGES_MAX: usize = 32;

/// Blocks that are read and then decrypted together, while they are in the CPU's cache.
const DECRYPTED_TOGETHER: u32 = 4;

/// Enough for as many readers that each work through a page.
const READ_LATELY_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("the number is not 0");

/// The first pages of small or encrypted direct reads. A repeated one fills the memory tier.
#[derive(Debug)]
pub(super) struct ReadLately(Mutex<LruCache<PageKey, ()>>);

impl ReadLately {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::new(READ_LATELY_MAX)))
    }
}

impl Shared {
    /// The disk tier, if reads of `segment` may take its pages from there without a task.
    pub(super) fn disk_for_direct_reads(&self, segment: SegmentId) -> Option<&Arc<Disks>> {
        let disk = self.disk.as_ref();
        disk.filter(|disk| disk.can_read_cached(segment))
    }

    /// Whether the disk tier has all of these pages of data. It counts stored pages, so the result
    /// is `None` while the frame's encoding is unknown.
    pub(super) fn disk_has(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> Option<bool> {
        let Some(disk) = &self.disk else {
            return Some(false);
        };
        let stored = self.known_head(segment, frame)?.stored_pages(pages)?;
        Some(disk.has_all(segment, frame, stored))
    }

    /// All of `pages`, verified and decoded. `None` leaves them, and any damage, to a fetch.
    pub(super) fn read_directly(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
        reuse: Reuse,
    ) -> Option<Vec<Bytes>> {
        let first = PageKey {
            segment,
            frame,
            page: pages.start,
        };
        let disk = self.disk_for_direct_reads(segment)?;
        let head = self.known_head(segment, frame)?;
        let pages_max = match head.is_compressed() {
            true => DECODE_INLINE_MAX,
            false => DIRECT_PAGES_MAX,
        };
        if pages.len() > pages_max || self.flights.lock().contains_key(&first) {
            return None;
        }
        let stored = head.stored_pages(pages.clone())?;
        let hits = stored.len() as u64;
        let (found, shares_buffers) = match &head {
            Head::Encoded(head) if head.only_encrypts() => {
                (read_encrypted(disk, segment, frame, head, pages)?, true)
            }
            _ => {
                let stored = disk.read_cached(segment, frame, stored)?;
                (decode(&head, pages, stored)?, false)
            }
        };
        self.bucket.metrics().disk_hits.inc_by(hits);
        // Small sequential reads would otherwise load and verify their page many times, and hot data
        // would be decoded on every read.
        let is_repeated = || self.read_lately.0.lock().put(first, ()).is_some();
        let is_costly = found.len() == 1 || matches!(head, Head::Encoded(_));
        if reuse == Reuse::Likely && (head.is_compressed() || is_costly && is_repeated()) {
            for (page, data) in (first.page..).zip(&found) {
                self.remember(segment, frame, page, data.clone(), shares_buffers);
            }
        }
        Some(found)
    }

    /// Like [`Self::read_directly`], for a small read of an unencoded frame,
    /// without loading its whole page. A page that is read again soon is left to the memory tier.
    pub(super) fn read_part_directly(&self, at: &FrameRange) -> Option<Bytes> {
        let (segment, frame, page) = (at.segment, at.frame, at.pages().start);
        let key = PageKey {
            segment,
            frame,
            page,
        };
        let start = at.offset as usize % PAGE_BYTES;
        let bytes = start..start + at.length as usize;
        if bytes.end > PAGE_BYTES
            || bytes.len() > PAGE_BYTES / 2
            || self.read_lately.0.lock().contains(&key)
            || self.memory.as_ref().is_some_and(|it| it.contains(&key))
        {
            return None;
        }
        let data = self.disk_for_direct_reads(segment)?.read_part(key, bytes)?;
        self.bucket.metrics().disk_hits.inc();
        self.read_lately.0.lock().put(key, ());
        Some(data)
    }
}

/// Reads `blocks` into the buffers in which they are decrypted. A block's tag proves its content and
/// its place, so the checksums of the stored pages would add nothing.
fn read_encrypted(
    disk: &Disks,
    segment: SegmentId,
    frame: FrameNumber,
    head: &FrameHead,
    blocks: Range<u32>,
) -> Option<Vec<Bytes>> {
    let mut found = Vec::with_capacity(blocks.len());
    for start in blocks.clone().step_by(DECRYPTED_TOGETHER as usize) {
        let part = start..blocks.end.min(start + DECRYPTED_TOGETHER);
        let bytes = head.stored_range(part.clone());
        let stored = disk.read_unverified(segment, frame, bytes, head.page_bytes())?;
        found.extend(head.decrypt_in_place(part, stored)?);
    }
    Some(found)
}

/// The data of `pages`, from all of their `stored` pages, if those agree with `head`.
fn decode(head: &Head, pages: Range<u32>, stored: Vec<Page>) -> Option<Vec<Bytes>> {
    let agrees = |page: &Page| match head {
        Head::Plain => page.codec.is_plain(),
        Head::Encoded(head) => {
            page.codec == head.codec() && page.frame_bytes == head.stored_bytes()
        }
    };
    let data = stored
        .into_iter()
        .map(|page| agrees(&page).then_some(page.data));
    let data = data.collect::<Option<Vec<Bytes>>>()?;
    match head {
        Head::Plain => Some(data),
        Head::Encoded(head) => head
            .decode_pages(pages, &data)
            .into_iter()
            .map(Result::ok)
            .collect(),
    }
}
