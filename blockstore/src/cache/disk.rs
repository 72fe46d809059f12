//! The disk tier: an index in memory of run files, one thread that writes and evicts.
//!
//! The index is rebuilt from the file names at start, in the background. Readers verify; a file that fails is removed and its
//! pages come from the bucket. Only the writer thread adds and evicts, so budgets have one owner.

mod direct;
mod stall;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use heliofs_proto::ids::{SegmentId, VolumeId};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use self::direct::OpenRuns;
use super::disk_file::{self, Found, RunKey, length_of};
use super::slots;
use super::two_lists::TwoLists;
use super::write_rate::WriteRate;
use crate::metrics::Metrics;
use crate::segment::page::{Page, PageIdentity};
use crate::store::options::DiskCacheOptions;
use crate::{FrameNumber, StoreError};

/// Bytes that may wait for the writer, unless [`DiskTier::earned_queue_bytes`] allows more. The rest
/// is not cached, because a slow disk must not cost memory or delay readers.
const PENDING_BYTES_MAX: u64 = 64 << 20;

/// Files evicted at most per file written when the disk is short of space: the cache gives way, but not at a reader's cost.
const EVICTIONS_PER_WRITE_MAX: usize = 8;

/// How often the writer looks whether the previous process has let go of an inherited slot.
const SLOT_POLL: Duration = Duration::from_millis(10);

/// How often the writer closes the files that somebody has removed to free space.
const CLOSE_REMOVED_EVERY: Duration = Duration::from_secs(5);

/// The disk tier of one store.
#[derive(Debug)]
pub struct DiskTier {
    inner: Arc<Inner>,
    /// Taken when the tier is dropped, which ends the writer.
    jobs: Option<Sender<Job>>,
    writer: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Inner {
    directory: PathBuf,
    volume: VolumeId,
    options: DiskCacheOptions,
    index: Mutex<Index>,
    pending_bytes: AtomicU64,
    stopping: AtomicBool,
    /// Nothing could be written for lack of free space, the last time that it was tried.
    full: AtomicBool,
    /// Whether the last write failed.
    failing: AtomicBool,
    /// The kernel and the file system support [`DiskTier::read_cached`], as far as is known.
    can_read_cached: AtomicBool,
    /// Reads that are overdue and have not returned yet. See [`DiskTier::stall`].
    overdue_reads: AtomicUsize,
    write_rate: Mutex<WriteRate>,
    metrics: Arc<Metrics>,
    /// Held as long as the slot is in use.
    slot: slots::Slot,
}

#[derive(Debug)]
struct Index {
    /// Runs by place; runs of one frame may overlap.
    runs: HashMap<SegmentId, BTreeMap<(FrameNumber, u32), u32>>,
    /// File lengths.
    files: TwoLists<RunKey, u64>,
    open: OpenRuns,
    /// What the gauge, which tiers on several disks share, counts of them.
    shown_bytes: u64,
}

enum Job {
    Write {
        key: RunKey,
        origin: PageIdentity,
        raw: Vec<Bytes>,
    },
    /// One frame of the segment, or all of them.
    Forget(SegmentId, Option<FrameNumber>),
    Flush(tokio::sync::oneshot::Sender<()>),
}

impl DiskTier {
    /// Opens or creates the cache of `volume` below the directory, in a slot of its own that a later start finds again.
    ///
    /// Errors: `Invalid` when the directory cannot be used.
    pub fn open(
        options: DiskCacheOptions,
        volume_name: &str,
        volume: VolumeId,
        metrics: Arc<Metrics>,
    ) -> Result<Self, StoreError> {
        let invalid = |error: io::Error| {
            StoreError::Invalid(format!(
                "the cache directory `{}` cannot be used: {error}",
                options.directory.display()
            ))
        };
        let slot = slots::take(&options.directory, volume_name).map_err(invalid)?;
        let inner = Arc::new(Inner {
            directory: slot.path.clone(),
            volume,
            options: options.clone(),
            index: Mutex::new(Index {
                runs: HashMap::new(),
                files: TwoLists::new(options.bytes_max, |length| *length),
                open: OpenRuns::new(),
                shown_bytes: 0,
            }),
            pending_bytes: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
            full: AtomicBool::new(false),
            failing: AtomicBool::new(false),
            can_read_cached: AtomicBool::new(true),
            overdue_reads: AtomicUsize::new(0),
            write_rate: Mutex::default(),
            metrics,
            slot,
        });
        let (jobs, queue) = channel();
        let writer = std::thread::Builder::new()
            .name("heliofs-cache".to_owned())
            .spawn({
                let (inner, volume_name) = (Arc::clone(&inner), volume_name.to_owned());
                move || inner.run(&queue, &volume_name)
            })
            .map_err(invalid)?;
        Ok(Self {
            inner,
            jobs: Some(jobs),
            writer: Some(writer),
        })
    }

    /// Those of `pages` that are here, verified; `None` for the others. Shape: one item per page, in order. Blocks on the disk.
    pub fn read(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> Vec<Option<Page>> {
        let mut found = vec![None; pages.len()];
        let mut page = pages.start;
        while page < pages.end {
            let Some(key) = self.inner.index.lock().find(segment, frame, page) else {
                page += 1;
                continue;
            };
            let part = page..pages.end.min(key.pages().end);
            match disk_file::read(&self.inner.directory, &key, self.inner.volume, part.clone()) {
                Found::Pages(read) => {
                    for (page, data) in part.clone().zip(read) {
                        found[(page - pages.start) as usize] = Some(data);
                    }
                }
                Found::Gone => self.inner.drop_run(&key),
                Found::NoDescriptor => tracing::debug!(?key, "cannot open a cache file for now"),
                Found::Corrupt(detail) => {
                    tracing::warn!(?key, detail, "removed a corrupt cache file");
                    self.inner.metrics.corrupt_cache_files.inc();
                    self.inner.metrics.corrupt_pages.inc();
                    self.inner.drop_run(&key);
                    self.inner.remove_file(&key);
                }
            }
            page = part.end;
        }
        found
    }

    /// The files that have all of `pages`, each with its part of them.
    pub(super) fn parts(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        mut pages: Range<u32>,
    ) -> Option<Vec<(RunKey, Range<u32>)>> {
        if self.is_stalled() {
            return None;
        }
        let index = self.inner.index.lock();
        let mut parts = Vec::new();
        while !pages.is_empty() {
            let key = index.peek(segment, frame, pages.start)?;
            let end = pages.end.min(key.pages().end);
            parts.push((key, pages.start..end));
            pages.start = end;
        }
        Some(parts)
    }

    /// Has the kernel read `pages` of `page_bytes` each into its page cache. Blocks on the disk.
    pub(super) fn load_pages(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
        page_bytes: usize,
    ) {
        for (key, part) in self.parts(segment, frame, pages).unwrap_or_default() {
            if let Err(error) = disk_file::load(&self.inner.directory, &key, part, page_bytes) {
                tracing::debug!(?key, %error, "cannot read ahead in a cache file");
            }
        }
    }

    /// Whether the disk responds, and the last write was neither skipped for lack of free space nor
    /// failed.
    pub(super) fn takes_writes(&self) -> bool {
        !self.inner.full.load(Ordering::Relaxed)
            && !self.inner.failing.load(Ordering::Relaxed)
            && !self.is_stalled()
    }

    pub(super) fn bytes_max(&self) -> u64 {
        self.inner.options.bytes_max
    }

    /// Bytes that wait in memory to be written.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.inner.pending_bytes.load(Ordering::Relaxed)
    }

    /// How long the queue may grow for a run, even beyond its usual limits. Only read-ahead gets
    /// more, because its budget includes the queue.
    pub(super) fn earned_queue_bytes(&self, is_read_ahead: bool) -> u64 {
        match is_read_ahead {
            true => self.inner.write_rate.lock().queue_bytes(Instant::now()),
            false => 0,
        }
    }

    /// Whether any page of these may be here; cheap, so that a miss costs no thread.
    pub fn may_have(&self, segment: SegmentId, frame: FrameNumber, pages: Range<u32>) -> bool {
        let index = self.inner.index.lock();
        !self.is_stalled()
            && index.runs.contains_key(&segment)
            && pages
                .into_iter()
                .any(|page| index.peek(segment, frame, page).is_some())
    }

    /// Hands over pages `[first, first + count)` of a frame as they lie in the object; `origin` is the name in their headers.
    pub fn insert(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        first: u32,
        count: u32,
        origin: PageIdentity,
        raw: Bytes,
    ) {
        let key = RunKey {
            segment,
            frame,
            first,
            count,
        };
        self.insert_chunks(key, origin, vec![raw], false);
    }

    /// As [`Self::insert`], for pages that are given in pieces.
    pub(super) fn insert_chunks(
        &self,
        key: RunKey,
        origin: PageIdentity,
        raw: Vec<Bytes>,
        is_read_ahead: bool,
    ) {
        let bytes = length_of(&raw);
        let bytes_max = PENDING_BYTES_MAX.max(self.earned_queue_bytes(is_read_ahead));
        if self.inner.pending_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > bytes_max {
            self.inner.pending_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.inner.metrics.disk_writes_skipped.inc();
            return;
        }
        self.send(Job::Write { key, origin, raw });
    }

    /// Removes what is cached of a deleted segment.
    pub fn forget(&self, segment: SegmentId) {
        self.send(Job::Forget(segment, None));
    }

    /// Removes what is cached of a frame.
    pub(crate) fn forget_frame(&self, segment: SegmentId, frame: FrameNumber) {
        self.send(Job::Forget(segment, Some(frame)));
    }

    /// Queues a run however long the queue is. The caller bounds it by waiting for [`Self::flush`].
    pub(crate) fn insert_always(&self, key: RunKey, origin: PageIdentity, raw: Vec<Bytes>) {
        self.inner
            .pending_bytes
            .fetch_add(length_of(&raw), Ordering::Relaxed);
        self.send(Job::Write { key, origin, raw });
    }

    /// Whether all of `pages` are in files that nobody has removed. Blocks on the disk.
    pub(crate) fn has_files(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> bool {
        let exists = |(key, _): &(RunKey, Range<u32>)| key.path(&self.inner.directory).exists();
        self.parts(segment, frame, pages)
            .is_some_and(|parts| parts.iter().all(exists))
    }

    /// Counts as a use of everything that is cached of a frame.
    pub(crate) fn protect(&self, segment: SegmentId, frame: FrameNumber) {
        let mut index = self.inner.index.lock();
        for key in index.runs_of(segment, Some(frame)) {
            index.files.get(&key);
        }
    }

    /// Waits until everything handed over before is written.
    pub async fn flush(&self) {
        let (done, waiting) = tokio::sync::oneshot::channel();
        self.send(Job::Flush(done));
        // An error means that the writer is gone, and with it everything that could be waited for.
        let _ended = waiting.await;
    }

    fn send(&self, job: Job) {
        if let Some(jobs) = &self.jobs
            && jobs.send(job).is_err()
        {
            tracing::error!(
                "the cache writer has stopped; nothing more is added to the disk cache"
            );
        }
    }
}

impl Drop for DiskTier {
    fn drop(&mut self) {
        self.inner.stopping.store(true, Ordering::Relaxed);
        self.jobs = None;
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            tracing::error!("the cache writer panicked");
        }
    }
}

impl Index {
    fn show(&mut self, metrics: &Metrics) {
        let by = self.files.bytes() as i64 - self.shown_bytes as i64;
        self.shown_bytes = self.files.bytes();
        metrics.disk_bytes.add(by);
    }

    fn peek(&self, segment: SegmentId, frame: FrameNumber, page: u32) -> Option<RunKey> {
        let (&(found, first), &count) = self
            .runs
            .get(&segment)?
            .range(..=(frame, page))
            .next_back()?;
        (found == frame && page < first + count).then_some(RunKey {
            segment,
            frame,
            first,
            count,
        })
    }

    /// The runs of one frame of a segment, or of all its frames.
    fn runs_of(&self, segment: SegmentId, frame: Option<FrameNumber>) -> Vec<RunKey> {
        let from = (frame.unwrap_or(FrameNumber(0)), 0);
        let to = (frame.unwrap_or(FrameNumber(u32::MAX)), u32::MAX);
        let runs = self.runs.get(&segment).into_iter();
        runs.flat_map(|runs| runs.range(from..=to))
            .map(|(&(frame, first), &count)| RunKey {
                segment,
                frame,
                first,
                count,
            })
            .collect()
    }

    fn find(&mut self, segment: SegmentId, frame: FrameNumber, page: u32) -> Option<RunKey> {
        let key = self.peek(segment, frame, page)?;
        self.files.get(&key);
        Some(key)
    }

    fn add(&mut self, key: RunKey, length: u64) -> Option<RunKey> {
        let runs = self.runs.entry(key.segment).or_default();
        let replaced = runs
            .insert((key.frame, key.first), key.count)
            .filter(|old| *old != key.count);
        self.files.insert(key, length);
        // A run of another length from the same page: its file has another name and would be forgotten.
        replaced.map(|count| RunKey { count, ..key })
    }

    fn remove(&mut self, key: &RunKey) {
        self.files.remove(key);
        if let Some(runs) = self.runs.get_mut(&key.segment) {
            if runs.get(&(key.frame, key.first)) == Some(&key.count) {
                runs.remove(&(key.frame, key.first));
            }
            if runs.is_empty() {
                self.runs.remove(&key.segment);
            }
        }
    }
}

fn is_out_of_space<T>(written: &io::Result<T>) -> bool {
    let kind = written.as_ref().err().map(io::Error::kind);
    matches!(
        kind,
        Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    )
}

impl Inner {
    fn run(&self, queue: &Receiver<Job>, volume_name: &str) {
        loop {
            match self.slot.try_lock() {
                Ok(true) => break,
                Ok(false) if self.stopping.load(Ordering::Relaxed) => return,
                Ok(false) => std::thread::sleep(SLOT_POLL),
                Err(error) => {
                    tracing::error!(directory = %self.directory.display(), %error, "cannot use the disk cache; continuing without it");
                    return self.skip_all(queue);
                }
            }
        }
        slots::empty_old(&self.options.directory, volume_name);
        if let Err(error) = self.scan() {
            tracing::warn!(directory = %self.directory.display(), %error, "the disk cache starts empty");
        }
        self.evict_down_to(self.options.bytes_max);
        let mut checked = Instant::now();
        loop {
            if checked.elapsed() >= CLOSE_REMOVED_EVERY {
                self.close_removed();
                checked = Instant::now();
            }
            let job = match queue.recv_timeout(CLOSE_REMOVED_EVERY) {
                Ok(job) => job,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            if self.stopping.load(Ordering::Relaxed) {
                return;
            }
            match job {
                Job::Write { key, origin, raw } => {
                    self.write(&key, &origin, &raw);
                    self.pending_bytes
                        .fetch_sub(length_of(&raw), Ordering::Relaxed);
                }
                Job::Forget(segment, frame) => {
                    let runs = self.index.lock().runs_of(segment, frame);
                    for key in runs {
                        self.drop_run(&key);
                        self.remove_file(&key);
                    }
                }
                Job::Flush(done) => {
                    // Whoever waited may have given up.
                    let _gone = done.send(());
                }
            }
        }
    }

    /// Takes the jobs of a tier that stays empty. Dropping a flush ends its wait.
    fn skip_all(&self, queue: &Receiver<Job>) {
        self.failing.store(true, Ordering::Relaxed);
        for job in queue {
            if let Job::Write { raw, .. } = job {
                self.metrics.disk_writes_skipped.inc();
                self.pending_bytes
                    .fetch_sub(length_of(&raw), Ordering::Relaxed);
            }
        }
    }

    fn write(&self, key: &RunKey, origin: &PageIdentity, raw: &[Bytes]) {
        let covered = |run: RunKey| run.pages().end >= key.pages().end;
        if self
            .index
            .lock()
            .peek(key.segment, key.frame, key.first)
            .is_some_and(covered)
        {
            return;
        }
        for _ in 0..EVICTIONS_PER_WRITE_MAX {
            if self.space_left() {
                break;
            }
            if !self.evict_one() {
                self.metrics.disk_writes_skipped.inc();
                self.show_full(true);
                return;
            }
        }
        let write = || disk_file::write(&self.directory, key, origin, raw);
        let mut written = write();
        // The free-space ratio may be 0, and it knows nothing of quotas and inodes. Twice the length
        // leaves room for the file system's own blocks.
        if is_out_of_space(&written) && self.evict_bytes(2 * length_of(raw)) {
            written = write();
        }
        let is_full = is_out_of_space(&written);
        let is_news = !(is_full && self.full.load(Ordering::Relaxed));
        self.show_full(is_full);
        self.failing.store(written.is_err(), Ordering::Relaxed);
        match written {
            Ok(length) => {
                self.write_rate.lock().record(Instant::now(), length);
                let replaced = self.index.lock().add(*key, length);
                if let Some(replaced) = replaced {
                    self.drop_run(&replaced);
                    self.remove_file(&replaced);
                }
            }
            Err(error) => {
                if is_news {
                    tracing::warn!(?key, %error, "cannot write to the disk cache");
                }
                self.metrics.disk_writes_skipped.inc();
            }
        }
        self.evict_down_to(self.options.bytes_max);
    }

    /// Evicts at least so many bytes, or all. Returns whether there were any.
    fn evict_bytes(&self, bytes: u64) -> bool {
        let before = self.index.lock().files.bytes();
        self.evict_down_to(before.saturating_sub(bytes));
        before > 0
    }

    fn evict_down_to(&self, bytes_max: u64) {
        while self.index.lock().files.bytes() > bytes_max && self.evict_one() {}
        self.index.lock().show(&self.metrics);
    }

    fn evict_one(&self) -> bool {
        let oldest = self.index.lock().files.first_out();
        let Some(key) = oldest else {
            return false;
        };
        self.drop_run(&key);
        self.remove_file(&key);
        true
    }

    fn drop_run(&self, key: &RunKey) {
        let mut index = self.index.lock();
        index.remove(key);
        index.show(&self.metrics);
        let open = index.open.remove(key);
        // The last close of a removed file may wait for the disk.
        drop(index);
        drop(open);
    }

    fn remove_file(&self, key: &RunKey) {
        let path = key.path(&self.directory);
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove a cache file");
        }
    }

    /// Whether the file system has as much free space as the settings ask for. An unknown answer is no reason to stop.
    fn space_left(&self) -> bool {
        match statvfs(&self.directory) {
            Ok(stat) if stat.blocks() > 0 => {
                stat.blocks_available() as f64 / stat.blocks() as f64
                    >= self.options.free_space_ratio
            }
            _ => true,
        }
    }

    /// Says so when the disk has become too full for the cache, and when it is no more.
    fn show_full(&self, full: bool) {
        if self.full.swap(full, Ordering::Relaxed) == full {
            return;
        }
        let directory = self.directory.display();
        if full {
            self.metrics.disk_caches_full.inc();
            let ratio = self.options.free_space_ratio;
            tracing::warn!(%directory, free_space_ratio = ratio, "the cache disk is low on free space; caching on it is paused");
        } else {
            self.metrics.disk_caches_full.dec();
            tracing::info!(%directory, "the cache disk has free space again");
        }
    }

    /// Finds the files of an earlier run, oldest first, and removes what it left half written.
    fn scan(&self) -> io::Result<()> {
        let mut found: Vec<(SystemTime, RunKey, u64)> = Vec::new();
        for group in std::fs::read_dir(&self.directory)? {
            let group = group?;
            if !group.file_type()?.is_dir() {
                continue;
            }
            for file in std::fs::read_dir(group.path())? {
                if self.stopping.load(Ordering::Relaxed) {
                    return Ok(());
                }
                let file = file?;
                let name = file.file_name();
                let Some(name) = name.to_str() else { continue };
                if name.ends_with(".tmp") {
                    std::fs::remove_file(file.path())?;
                } else if let Some(key) = RunKey::parse(name) {
                    let stat = file.metadata()?;
                    found.push((
                        stat.modified().unwrap_or(SystemTime::UNIX_EPOCH),
                        key,
                        stat.len(),
                    ));
                }
            }
        }
        found.sort_unstable_by_key(|(modified, key, _)| (*modified, *key));
        for (_, key, length) in found {
            let replaced = self.index.lock().add(key, length);
            if let Some(replaced) = replaced {
                self.drop_run(&replaced);
                self.remove_file(&replaced);
            }
        }
        Ok(())
    }
}
