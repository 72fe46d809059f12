//! Into the caches: what was fetched, what came along, what was just stored.

use std::ops::Range;

use bytes::Bytes;
use heliofs_proto::ids::SegmentId;

use super::fetch::{RUN_PAGES_MAX, Shared};
use crate::cache::PageKey;
use crate::cache::disk_file::RunKey;
use crate::cache::disks::Disks;
use crate::cache::memory::MemoryTier;
use crate::segment::build::Pieces;
use crate::segment::layout::{FRAME_ALIGN, PAGE_BYTES, PAGE_HEADER_BYTES, frame_extent_bytes};
use crate::segment::object::FrameEntry;
use crate::segment::page::{Codec, Page, PageIdentity, peek, take_page, take_pages};
use crate::{EncodedSegment, FrameNumber};

/// The disk tier's queue may take a quarter of the memory budget, but at least a few segments.
/// Read-ahead may exceed that while the writer is fast.
const DISK_QUEUE_BYTES_MIN: u64 = 16 << 20;

/// Larger frames that were written go to the disk tier only, if there is one. Reading them from
/// there costs less than copying all of them in case they are read.
const WRITTEN_IN_MEMORY_BYTES_MAX: u32 = 1 << 20;

/// A frame that came along with another is decoded at once if it has at most so many blocks. Larger
/// ones wait in the disk tier until they are read.
const DECODED_ALONG_MAX: u32 = 8;

/// Each frame that begins in `bytes`, with what its first page claims, and the bytes from there on.
/// `bytes` begin between two frames, at offset `base` of the object. Nothing is verified: a wrong
/// length leads to a place where no frame begins.
fn frames_in(
    base: u64,
    bytes: &Bytes,
) -> impl Iterator<Item = (FrameNumber, (PageIdentity, Codec, u32), Bytes)> {
    let mut next = base;
    std::iter::from_fn(move || {
        next = next.next_multiple_of(FRAME_ALIGN);
        let frame = FrameNumber::at(next)?;
        let rest = bytes.slice(((next - base) as usize).min(bytes.len())..);
        let claim @ (_, codec, frame_bytes) = peek(&rest).filter(|(.., bytes)| *bytes > 0)?;
        next += frame_extent_bytes(u64::from(frame_bytes), codec.page_bytes());
        Some((frame, claim, rest))
    })
}

impl Shared {
    /// Fetches the segment's table if compaction has moved a frame of `bytes` here. Without the table,
    /// such frames cannot be verified, and would have come along for nothing.
    pub(super) async fn learn_origins(&self, segment: SegmentId, base: u64, bytes: &Bytes) {
        let moved = frames_in(base, bytes).find(|(_, (name, ..), _)| name.segment != segment);
        if let Some((frame, ..)) = moved
            && let Err(error) = self.origin_of(segment, frame).await
        {
            tracing::debug!(segment = segment.0, %error, "cannot keep the moved frames that came along");
        }
    }

    /// The frames behind the one that was asked for came along; small files that were written together are read together.
    pub(super) fn harvest(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        end: u32,
        bytes: &Bytes,
        first: u32,
        frame_is: Option<(Codec, u32)>,
    ) {
        let (Some(memory), Some((codec, frame_bytes))) = (&self.memory, frame_is) else {
            return;
        };
        let page_bytes = codec.page_bytes();
        let base = frame.byte_range(first..first, page_bytes).start;
        let from = |at: u64| bytes.slice(((at - base) as usize).min(bytes.len())..);
        let is_cut = u64::from(end) * (page_bytes as u64) < u64::from(frame_bytes);
        if is_cut && codec.is_plain() {
            let rest = from(frame.byte_range(end..end, page_bytes).start);
            let origin = self.known_origin(segment, frame);
            self.harvest_plain(memory, (segment, frame), origin, end, &rest);
        }
        let next = frame.start() + frame_extent_bytes(u64::from(frame_bytes), page_bytes);
        let came_whole = first == 0 && next - base <= bytes.len() as u64;
        if is_cut && !codec.is_plain() && came_whole {
            self.harvest_frames(segment, base, bytes);
        } else {
            self.harvest_frames(segment, next, &from(next));
        }
    }

    /// The name in a frame's pages. One that compaction has moved carries the name that it had before.
    fn known_origin(&self, segment: SegmentId, frame: FrameNumber) -> PageIdentity {
        let table = self.tables.lock().get(&segment).cloned();
        let entries = table.as_deref().map_or(&[][..], Vec::as_slice);
        let entry = entries.binary_search_by_key(&frame, |entry| entry.frame);
        let own = PageIdentity {
            volume: self.volume,
            segment,
            frame,
        };
        entry.map_or(own, |at| entries[at].identity(self.volume))
    }

    /// Caches the frames in `bytes`, which begin between two frames, at offset `base` of the object.
    pub(super) fn harvest_frames(&self, segment: SegmentId, base: u64, bytes: &Bytes) {
        let Some(memory) = &self.memory else { return };
        for (frame, (_, codec, frame_bytes), rest) in frames_in(base, bytes) {
            let origin = self.known_origin(segment, frame);
            if codec.is_plain() {
                self.harvest_plain(memory, (segment, frame), origin, 0, &rest);
            } else {
                let count = frame_bytes.div_ceil(codec.page_bytes() as u32);
                let mut behind = rest.clone();
                let Ok(pages) = take_pages(&mut behind, &origin, 0, count) else {
                    return;
                };
                self.harvest_encoded(memory, segment, frame, &pages);
                let came = &rest[..rest.len() - behind.len()];
                let frame_is = (codec, frame_bytes);
                self.keep_along(segment, frame, 0..count, origin, came, frame_is);
            }
        }
    }

    /// Pages of a frame that is stored as it is, from `first` on, as far as they came.
    fn harvest_plain(
        &self,
        memory: &MemoryTier,
        (segment, frame): (SegmentId, FrameNumber),
        origin: PageIdentity,
        first: u32,
        bytes: &Bytes,
    ) {
        let mut rest = bytes.clone();
        let mut number = first;
        let mut frame_is = None;
        while let Ok(page) = take_page(&mut rest, &origin, number) {
            let key = PageKey {
                segment,
                frame,
                page: number,
            };
            if !memory.contains(&key) {
                memory.insert(key, Bytes::copy_from_slice(&page.data));
            }
            frame_is = Some((page.codec, page.frame_bytes));
            number += 1;
            if u64::from(number) * PAGE_BYTES as u64 >= u64::from(page.frame_bytes) {
                break;
            }
        }
        if let Some(frame_is) = frame_is {
            let came = &bytes[..bytes.len() - rest.len()];
            self.keep_along(segment, frame, first..number, origin, came, frame_is);
        }
    }

    /// Onto the disk tier, a copy: the buffer with everything that came must not live until the last of it is written.
    fn keep_along(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
        origin: PageIdentity,
        came: &[u8],
        frame_is: (Codec, u32),
    ) {
        if self.disk.is_some() {
            let came = Bytes::copy_from_slice(came);
            self.keep_on_disk(segment, frame, pages, origin, &came, Some(frame_is));
        }
    }

    /// The data of an encoded frame, all of whose pages are here.
    fn harvest_encoded(
        &self,
        memory: &MemoryTier,
        segment: SegmentId,
        frame: FrameNumber,
        pages: &[Page],
    ) {
        // Whoever asks for a frame that can't be decoded is told why.
        let Ok(head) = self.parse_head(segment, frame, &pages[0]) else {
            return;
        };
        let blocks = 0..head.blocks();
        // Two pages may contradict each other, though each is sound.
        let agrees =
            |page: &Page| page.codec == head.codec() && page.frame_bytes == head.stored_bytes();
        if blocks.end > DECODED_ALONG_MAX || !pages.iter().all(agrees) {
            return;
        }
        let stored: Vec<Bytes> = pages.iter().map(|page| page.data.clone()).collect();
        for (page, data) in blocks.clone().zip(head.decode_pages(blocks, &stored)) {
            if let Ok(data) = data {
                let key = PageKey {
                    segment,
                    frame,
                    page,
                };
                memory.insert(key, data);
            }
        }
    }

    /// Into the memory tier; `shared`: the bytes lie in a buffer with others, which must not live as long as they do.
    pub(super) fn remember(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        page: u32,
        data: Bytes,
        shared: bool,
    ) {
        let Some(memory) = &self.memory else { return };
        let small = data.len() < PAGE_BYTES;
        let data = match shared || small {
            true => Bytes::copy_from_slice(&data),
            false => data,
        };
        let key = PageKey {
            segment,
            frame,
            page,
        };
        memory.insert(key, data);
    }

    pub(super) fn keep_on_disk(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
        origin: PageIdentity,
        bytes: &Bytes,
        frame_is: Option<(Codec, u32)>,
    ) {
        let (Some(disk), Some((codec, frame_bytes))) = (&self.disk, frame_is) else {
            return;
        };
        let page_bytes = codec.page_bytes() as u64;
        let from = u64::from(pages.start) * page_bytes;
        let to = (u64::from(pages.end) * page_bytes).min(u64::from(frame_bytes));
        let raw = to - from + u64::from(pages.end - pages.start) * PAGE_HEADER_BYTES as u64;
        if (bytes.len() as u64) < raw {
            // Pages that contradict each other, though each is sound.
            return;
        }
        // Not a slice: what else came along would be kept in memory while the writer is behind.
        let raw = match bytes.len() as u64 > raw * 2 {
            true => Bytes::copy_from_slice(&bytes[..raw as usize]),
            false => bytes.slice(..raw as usize),
        };
        let key = RunKey {
            segment,
            frame,
            first: pages.start,
            count: pages.end - pages.start,
        };
        let is_read_ahead = self.prefetcher.feeds_kernel(segment, frame);
        self.queue_for_disk(disk, key, origin, vec![raw], is_read_ahead);
    }

    /// Hands a run to the disk tier's writer, unless its queue has used up its share of the memory.
    fn queue_for_disk(
        &self,
        disk: &Disks,
        key: RunKey,
        origin: PageIdentity,
        raw: Vec<Bytes>,
        is_read_ahead: bool,
    ) {
        if super::warmup::is_filling() {
            disk.of(key.segment).insert_always(key, origin, raw);
            self.share_memory();
            return;
        }
        let share = |memory: &MemoryTier| (memory.bytes_max() / 4).max(DISK_QUEUE_BYTES_MIN);
        let bytes: u64 = raw.iter().map(|chunk| chunk.len() as u64).sum();
        let share = self.memory.as_ref().map_or(u64::MAX, share);
        // A disk that hangs keeps its queue, so that must leave memory for read-ahead.
        let earned = disk.earned_queue_bytes(is_read_ahead);
        if disk.pending_bytes() + bytes > share.max(earned.min(self.prefetcher.bytes_max / 2)) {
            self.bucket.metrics().disk_writes_skipped.inc();
            return;
        }
        disk.insert_chunks(key, origin, raw, is_read_ahead);
        self.share_memory();
    }

    pub(super) fn queued_for_disk(&self) -> u64 {
        self.disk.as_ref().map_or(0, |disk| disk.pending_bytes())
    }

    /// Shrinks the memory tier by what downloads, read-ahead and the disk tier's queue take now.
    pub(super) fn share_memory(&self) {
        let Some(memory) = &self.memory else { return };
        memory.lend(|| {
            // Whatever the options allow them, the memory tier keeps a twelfth.
            let all = memory.bytes_max();
            let fetched = self.prefetcher.bytes() + self.responses.bytes();
            (fetched + self.queued_for_disk()).min(all - all / 12)
        });
    }

    /// Whether there is a working disk tier with free space for `segment`.
    pub(super) fn caches_on_disk(&self, segment: SegmentId) -> bool {
        self.disk
            .as_ref()
            .is_some_and(|disk| disk.takes_writes(segment))
    }

    /// Whether there is any cache to fill.
    pub(super) fn caches(&self) -> bool {
        self.memory.is_some() || self.disk.is_some()
    }

    /// Puts the pages of a segment that has just been stored into the caches.
    pub(super) fn cache_segment(&self, segment: &EncodedSegment) {
        let mut object = Pieces::new(segment.chunks.clone());
        let mut at = 0;
        for entry in &segment.frames {
            object.split_to((entry.frame.start() - at) as usize);
            at = entry.frame.start() + entry.extent_bytes();
            let raw = object.split_to(entry.extent_bytes() as usize);
            if entry.codec.is_plain() {
                self.remember_written(segment.id, entry, &raw, PAGE_HEADER_BYTES);
            }
            let Some(disk) = &self.disk else { continue };
            let stride = PAGE_HEADER_BYTES + entry.codec.page_bytes();
            let mut raw = Pieces::new(raw);
            for first in (0..entry.pages()).step_by(RUN_PAGES_MAX as usize) {
                let key = RunKey {
                    segment: segment.id,
                    frame: entry.frame,
                    first,
                    count: RUN_PAGES_MAX.min(entry.pages() - first),
                };
                let run = raw.split_to(key.count as usize * stride);
                self.queue_for_disk(disk, key, entry.identity(self.volume), run, false);
            }
        }
        for (frame, data) in &segment.plain {
            if let Ok(at) = segment
                .frames
                .binary_search_by_key(frame, |entry| entry.frame)
            {
                self.remember_written(segment.id, &segment.frames[at], data, 0);
            }
        }
    }

    /// Copies a frame into the memory tier. In `data`, `header_bytes` precede each page.
    fn remember_written(
        &self,
        segment: SegmentId,
        entry: &FrameEntry,
        data: &[Bytes],
        header_bytes: usize,
    ) {
        let Some(memory) = &self.memory else { return };
        if self.caches_on_disk(segment) && entry.decoded_bytes > WRITTEN_IN_MEMORY_BYTES_MAX {
            return;
        }
        let mut data = Pieces::new(data.to_vec());
        for page in 0..entry.decoded_bytes.div_ceil(PAGE_BYTES as u32) {
            data.split_to(header_bytes);
            let key = PageKey {
                segment,
                frame: entry.frame,
                page,
            };
            memory.insert(key, data.split_to(PAGE_BYTES).concat().into());
        }
    }

    /// Drops what the disk tier holds of a deleted segment; the memory tier's pages age out.
    pub(super) fn forget(&self, segment: SegmentId) {
        self.tables.lock().pop(&segment);
        if let Some(disk) = &self.disk {
            disk.forget(segment);
        }
    }

    pub(super) async fn flush_disk(&self) {
        if let Some(disk) = &self.disk {
            disk.flush().await;
        }
    }
}
