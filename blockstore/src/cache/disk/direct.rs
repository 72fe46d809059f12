//! Reads of the disk tier that never wait for the disk. They return nothing if the kernel lacks the
//! data, and leave damage for [`DiskTier::read`] to find and repair.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use lru::LruCache;
use nix::sys::resource::{Resource, getrlimit};

use super::{DiskTier, Inner};
use crate::FrameNumber;
use crate::cache::PageKey;
use crate::cache::disk_file::RunKey;
use crate::cache::open_run::OpenRun;
use crate::segment::page::Page;

/// The open files of all tiers in a process. Each takes up to 5 KiB of memory for 4 MiB of data.
const OPEN_MAX: usize = 1024;

/// They take at most this fraction of the process's file descriptors.
const DESCRIPTOR_SHARE: usize = 16;

/// Smaller files are usually read as a whole, so keeping them open saves little.
const OPEN_PAGES_MIN: u32 = 8;

/// After a read has missed the kernel's cache, [`DiskTier::is_cached`] does not guess for so long.
const DOUBT_FOR: Duration = Duration::from_secs(5);

/// The files that stay open between reads.
#[derive(Debug)]
pub(super) struct OpenRuns {
    runs: LruCache<RunKey, Arc<OpenRun>>,
    process_max: usize,
    missed: Option<Instant>,
}

impl OpenRuns {
    pub(super) fn new() -> Self {
        let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
        let share = usize::try_from(descriptors).unwrap_or(usize::MAX) / DESCRIPTOR_SHARE;
        Self {
            runs: LruCache::unbounded(),
            process_max: share.min(OPEN_MAX),
            missed: None,
        }
    }

    /// Returns the file that has to make room, if any.
    fn insert(&mut self, key: RunKey, run: Arc<OpenRun>) -> Option<Arc<OpenRun>> {
        let replaced = self.runs.put(key, run);
        let is_full = OpenRun::count_in_process() > self.process_max;
        replaced.or_else(|| Some(is_full.then(|| self.runs.pop_lru())??.1))
    }

    pub(super) fn remove(&mut self, key: &RunKey) -> Option<Arc<OpenRun>> {
        self.runs.pop(key)
    }
}

impl DiskTier {
    /// All of `pages`, verified.
    pub(in crate::cache) fn read_cached(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> Option<Vec<Page>> {
        let mut found = Vec::with_capacity(pages.len());
        self.read_runs(segment, frame, pages, |run, part| {
            found.extend(run.pages(part)?.ok_or(io::ErrorKind::InvalidData)?);
            Ok(())
        })?;
        Some(found)
    }

    /// Stored `bytes` of a frame with pages of `page_bytes`. The caller must authenticate them.
    pub(in crate::cache) fn read_unverified(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        bytes: Range<u32>,
        page_bytes: usize,
    ) -> Option<Vec<u8>> {
        let each = page_bytes as u32;
        let pages = bytes.start / each..bytes.end.div_ceil(each);
        let mut found = Vec::with_capacity(bytes.len());
        self.read_runs(segment, frame, pages, |run, part| {
            let start = bytes.start.max(part.start * each) as usize;
            let end = bytes.end.min(part.end * each) as usize;
            run.append_unverified(start..end, page_bytes, &mut found)
        })?;
        Some(found)
    }

    /// Calls `read` for each file that has a part of `pages`, in order.
    fn read_runs(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
        mut read: impl FnMut(&OpenRun, Range<u32>) -> io::Result<()>,
    ) -> Option<()> {
        let inner = &self.inner;
        for (key, part) in self.parts(segment, frame, pages)? {
            if let Err(error) = inner.open_run(&key).and_then(|run| read(&run, part)) {
                inner.failed(&error);
                inner.index.lock().open.missed = Some(Instant::now());
                return None;
            }
            inner.index.lock().files.get(&key);
        }
        Some(())
    }

    /// Some `bytes` of a page that [`Self::read_cached`] has returned lately, verified.
    pub(in crate::cache) fn read_part(&self, at: PageKey, bytes: Range<usize>) -> Option<Bytes> {
        if self.is_stalled() {
            return None;
        }
        let (key, run) = {
            let mut index = self.inner.index.lock();
            let key = index.peek(at.segment, at.frame, at.page)?;
            (key, Arc::clone(index.open.runs.get(&key)?))
        };
        let data = run.part(at.page, bytes)?;
        self.inner.index.lock().files.get(&key);
        Some(data)
    }

    /// Whether [`Self::read_cached`] will probably find all of `pages`.
    pub(in crate::cache) fn is_cached(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> bool {
        let missed = self.inner.index.lock().open.missed;
        let is_doubtful = missed.is_some_and(|at| at.elapsed() < DOUBT_FOR);
        if is_doubtful || pages.len() < OPEN_PAGES_MIN as usize {
            return false;
        }
        let is_cached = |(key, part): (RunKey, Range<u32>)| {
            let run = self.inner.open_run(&key);
            run.is_ok_and(|run| run.is_cached(part))
        };
        let parts = self.parts(segment, frame, pages);
        parts.is_some_and(|parts| parts.into_iter().all(is_cached))
    }

    /// Whether [`Self::read_cached`] is worth trying.
    pub(in crate::cache) fn can_read_cached(&self) -> bool {
        self.inner.can_read_cached.load(Ordering::Relaxed)
    }
}

impl Inner {
    fn open_run(&self, key: &RunKey) -> io::Result<Arc<OpenRun>> {
        if let Some(run) = self.index.lock().open.runs.get(key) {
            return Ok(Arc::clone(run));
        }
        let run = Arc::new(OpenRun::open(&self.directory, key, self.volume)?);
        if key.count >= OPEN_PAGES_MIN {
            let mut index = self.index.lock();
            // It may have been evicted meanwhile.
            let is_kept = index.files.contains(key);
            let closed = is_kept.then(|| index.open.insert(*key, Arc::clone(&run)));
            drop(index);
            drop(closed);
        }
        Ok(run)
    }

    fn failed(&self, error: &io::Error) {
        use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
        if matches!(error.kind(), Unsupported | InvalidInput | PermissionDenied) {
            tracing::debug!(%error, "the cache disk does not support non-blocking reads");
            self.can_read_cached.store(false, Ordering::Relaxed);
        }
    }

    pub(super) fn close_removed(&self) {
        let open: Vec<(RunKey, Arc<OpenRun>)> = {
            let index = self.index.lock();
            let open = index.open.runs.iter();
            open.map(|(key, run)| (*key, Arc::clone(run))).collect()
        };
        for (key, _) in open.iter().filter(|(_, run)| run.is_removed()) {
            self.index.lock().open.remove(key);
        }
    }
}
