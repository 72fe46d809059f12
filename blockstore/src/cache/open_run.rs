//! An open file of the disk tier, from which threads that must not wait for a disk read what the
//! kernel has cached.
//!
//! A page has one checksum for 64 KiB. Verifying it also yields the checksum up to each 4 KiB, so
//! later reads load and verify only the pieces that they need.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use crc32fast::Hasher;
use heliofs_proto::ids::VolumeId;

use super::disk_file::{Layout, RunKey};
use super::nowait;
use crate::segment::layout::{PAGE_BYTES, PAGE_HEADER_BYTES};
use crate::segment::page::{Page, take_page, take_page_with};

/// The smallest read that the kernel sends.
const PIECE_BYTES: usize = 4096;

/// The checksum of a page's data up to the end of each piece.
type Checksums = [u32; PAGE_BYTES / PIECE_BYTES];

/// How many are open in this process.
static OPEN: AtomicUsize = AtomicUsize::new(0);

/// See the module. Its methods treat damage like data that is not cached.
#[derive(Debug)]
pub(super) struct OpenRun {
    file: File,
    layout: Layout,
    first: u32,
    /// For each full, unencoded page that has been verified.
    checksums: Box<[OnceLock<Checksums>]>,
}

impl OpenRun {
    /// Errors: `WouldBlock` if the path or the header is not cached, and `InvalidData` for a header
    /// that is damaged or partly cached.
    pub(super) fn open(directory: &Path, key: &RunKey, volume: VolumeId) -> io::Result<Self> {
        let file = nowait::open(&key.path(directory))?;
        let front = nowait::read(&file, 0, Layout::FRONT_BYTES)?;
        let invalid = |detail| io::Error::new(io::ErrorKind::InvalidData, detail);
        let layout = Layout::parse(key, volume, &front).map_err(invalid)?;
        let plain_pages = if layout.has_plain_stride() {
            key.count
        } else {
            0
        };
        OPEN.fetch_add(1, Ordering::Relaxed);
        Ok(Self {
            file,
            layout,
            first: key.first,
            checksums: (0..plain_pages).map(|_| OnceLock::new()).collect(),
        })
    }

    pub(super) fn count_in_process() -> usize {
        OPEN.load(Ordering::Relaxed)
    }

    /// All of `pages`, which lie within the run, verified.
    pub(super) fn pages(&self, pages: Range<u32>) -> io::Result<Option<Vec<Page>>> {
        let read_at = |at, length| nowait::read(&self.file, at, length);
        let mut raw = self.layout.read(&pages, read_at)?;
        Ok(pages.map(|page| self.take(&mut raw, page)).collect())
    }

    /// Appends stored `bytes` of the frame, which lie within the run, without their page headers.
    /// They are not verified.
    pub(super) fn append_unverified(
        &self,
        bytes: Range<usize>,
        page_bytes: usize,
        target: &mut Vec<u8>,
    ) -> io::Result<()> {
        let pages = bytes.start / page_bytes..bytes.end.div_ceil(page_bytes);
        let skipped = PAGE_HEADER_BYTES + bytes.start % page_bytes;
        let at = self.layout.offset_of(pages.start as u32) + skipped as u64;
        let lengths: Vec<usize> = pages
            .map(|page| bytes.end.min((page + 1) * page_bytes) - bytes.start.max(page * page_bytes))
            .collect();
        nowait::append::<PAGE_HEADER_BYTES>(&self.file, at, &lengths, target)
    }

    fn take(&self, raw: &mut Bytes, number: u32) -> Option<Page> {
        let Some(kept) = self.checksums_of(number).filter(|it| it.get().is_none()) else {
            // One pass over the whole page is quicker.
            return take_page(raw, &self.layout.origin, number).ok();
        };
        let mut checksums = Checksums::default();
        let digest = |sum: &mut Hasher, data: &[u8]| {
            for (piece, checksum) in data.chunks(PIECE_BYTES).zip(&mut checksums) {
                sum.update(piece);
                *checksum = sum.clone().finalize();
            }
        };
        let page = take_page_with(raw, &self.layout.origin, number, digest).ok()?;
        if page.codec.is_plain() && page.data.len() == PAGE_BYTES {
            kept.get_or_init(|| checksums);
        }
        Some(page)
    }

    fn checksums_of(&self, page: u32) -> Option<&OnceLock<Checksums>> {
        self.checksums.get((page - self.first) as usize)
    }

    /// Some `bytes` of a page, at least one, verified. `None` unless [`Self::pages`] has read it.
    pub(super) fn part(&self, page: u32, bytes: Range<usize>) -> Option<Bytes> {
        let checksums = self.checksums_of(page)?.get()?;
        let (first, end) = (bytes.start / PIECE_BYTES, bytes.end.div_ceil(PIECE_BYTES));
        let (start, length) = (first * PIECE_BYTES, (end - first) * PIECE_BYTES);
        let at = self.layout.offset_of(page) + (PAGE_HEADER_BYTES + start) as u64;
        let data = nowait::read(&self.file, at, length).ok()?;
        let before = first.checked_sub(1).map_or(0, |piece| checksums[piece]);
        let mut sum = Hasher::new_with_initial(before);
        sum.update(&data);
        let is_intact = data.len() == length && sum.finalize() == checksums[end - 1];
        is_intact.then(|| Bytes::from(data).slice(bytes.start - start..bytes.end - start))
    }

    /// Whether the kernel has the first and the last of `pages`, and so probably all of them.
    pub(super) fn is_cached(&self, pages: Range<u32>) -> bool {
        [pages.start, pages.end - 1].into_iter().all(|page| {
            let read = nowait::read(&self.file, self.layout.offset_of(page), 1);
            read.is_ok_and(|it| !it.is_empty())
        })
    }

    /// Whether somebody has removed the file, whose space is then free only once it is closed.
    pub(super) fn is_removed(&self) -> bool {
        !self.file.metadata().is_ok_and(|it| it.nlink() > 0)
    }
}

impl Drop for OpenRun {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}
