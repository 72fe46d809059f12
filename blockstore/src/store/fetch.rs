//! Pages of data from memory, from a fetch under way, or decoded from what is stored: in this order.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use heliofs_proto::ids::{SegmentId, VolumeId};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::buckets::Replica;
use super::damage_log::DamageLog;
use super::direct::ReadLately;
use super::flights::{Flight, Flights, Landing, Run};
use super::heads::{Head, Heads};
use super::nearby::{Nearby, Origin};
use super::prefetch::Prefetcher;
use super::responses::Responses;
use super::scans::Scans;
use super::second::Second;
use super::stored::{Missed, PageLength, Stored};
use crate::cache::PageKey;
use crate::cache::disks::Disks;
use crate::cache::memory::MemoryTier;
use crate::object::Bucket;
use crate::object::state::{BucketState, Role};
use crate::segment::codec::FrameEncoder;
use crate::segment::layout::PAGE_BYTES;
use crate::segment::object::FrameEntry;
use crate::{FrameNumber, FrameRange, StoreError, StoreOptions};

/// Pages per request and per cache file: 4 MiB, and one for what leads the data of a frame. More is fetched in parallel.
pub(super) const RUN_PAGES_MAX: u32 = 65;

/// Frame tables of compacted segments kept in memory.
const TABLES_MAX: usize = 256;

/// Downloads of this many pages are not copied into the memory tier if there is a disk tier.
const LARGE_RUN_PAGES: usize = 8;

/// Even a busy hard disk responds sooner. If it is merely slow, the bucket gets needless requests.
const DISK_TIMEOUT_MAX: std::time::Duration = std::time::Duration::from_secs(2);

/// Groups rising page numbers into the runs that are fetched with one request each.
pub(super) fn runs_of(pages: impl IntoIterator<Item = u32>) -> Vec<Range<u32>> {
    let mut runs: Vec<Range<u32>> = Vec::new();
    for page in pages {
        match runs.last_mut() {
            Some(run) if run.end == page && run.end - run.start < RUN_PAGES_MAX => run.end += 1,
            _ => runs.push(page..page + 1),
        }
    }
    runs
}

/// Whether pages that are fetched go into the memory tier.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reuse {
    Likely,
    Unlikely,
}

/// What the tasks of one store share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) bucket: Bucket,
    pub(super) bucket_state: Arc<BucketState>,
    /// Asked before the buckets.
    pub(super) nearby: Option<Arc<dyn Nearby>>,
    /// Asked after `nearby`, and before the buckets.
    pub(super) replica: ArcSwapOption<Replica>,
    /// See [`StoreOptions::deadline`].
    pub(super) deadline: std::time::Duration,
    /// A read of the disk tier is overdue after this time.
    pub(super) disk_timeout: std::time::Duration,
    /// Where objects are that the bucket lacks.
    pub(super) second: Option<Second>,
    pub(super) volume: VolumeId,
    pub(super) memory: Option<MemoryTier>,
    pub(super) disk: Option<Arc<Disks>>,
    pub(super) flights: Arc<Flights>,
    pub(super) prefetcher: Arc<Prefetcher>,
    pub(super) responses: Arc<Responses>,
    pub(super) scans: Scans,
    pub(super) tables: Mutex<LruCache<SegmentId, Arc<Vec<FrameEntry>>>>,
    pub(super) heads: Heads,
    /// One for each CPU. A run takes twice its memory while it is decoded, and its budget only once.
    pub(super) decoders: Semaphore,
    pub(super) read_lately: ReadLately,
    /// Frames with a page that failed verification, and where it came from.
    pub(super) bad_copies_logged: DamageLog<(SegmentId, FrameNumber, Origin)>,
    corrupt_logged: DamageLog<(SegmentId, FrameNumber)>,
    pub(super) encoder: FrameEncoder,
    /// Frames may be encoded: the volume has a codec, had one, or has shown one.
    pub(super) mixed: AtomicBool,
    pub(super) runtime: Handle,
}

impl Shared {
    pub(super) fn new(
        bucket: Bucket,
        second: Option<Second>,
        volume: VolumeId,
        encoder: FrameEncoder,
        mixed: bool,
        options: &StoreOptions,
        runtime: Handle,
    ) -> Result<Self, StoreError> {
        let metrics = bucket.metrics();
        let memory = (options.memory_cache_bytes > 0)
            .then(|| MemoryTier::new(options.memory_cache_bytes, metrics.memory_bytes.clone()));
        let disk = options
            .disk_cache
            .as_ref()
            .map(|disk| Disks::open(disk, bucket.volume_name(), volume, metrics))
            .transpose()?;
        Ok(Self {
            memory,
            disk: disk.map(Arc::new),
            flights: Arc::default(),
            prefetcher: Arc::new(Prefetcher::new(options)),
            responses: Responses::new(options.memory_cache_bytes),
            scans: Scans::new(),
            tables: Mutex::new(LruCache::new(
                NonZeroUsize::new(TABLES_MAX).expect("a constant above 0"),
            )),
            heads: Heads::new(),
            decoders: Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)),
            read_lately: ReadLately::new(),
            bad_copies_logged: DamageLog::new(),
            corrupt_logged: DamageLog::new(),
            mixed: AtomicBool::new(mixed || !encoder.is_plain()),
            encoder,
            bucket_state: BucketState::new(Role::Own, &bucket),
            bucket,
            nearby: options.nearby.clone(),
            replica: ArcSwapOption::empty(),
            deadline: options.deadline,
            disk_timeout: options.attempt_timeout.min(DISK_TIMEOUT_MAX),
            second,
            volume,
            runtime,
        })
    }

    #[cfg(test)]
    pub(super) fn expect_plain(&self) {
        self.mixed.store(false, Ordering::Relaxed);
    }

    #[cfg(test)]
    pub(super) fn expect_codecs(&self) {
        self.mixed.store(true, Ordering::Relaxed);
    }

    /// The pages `wanted` of a frame, in order.
    pub(super) async fn pages(
        this: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: Range<u32>,
        reuse: Reuse,
    ) -> Result<Vec<Bytes>, StoreError> {
        let mut found: Vec<Option<Bytes>> = match &this.memory {
            Some(memory) => wanted
                .clone()
                .map(|page| {
                    memory.get(&PageKey {
                        segment,
                        frame,
                        page,
                    })
                })
                .collect(),
            None => vec![None; wanted.len()],
        };
        let missing: Vec<u32> = wanted
            .clone()
            .zip(&found)
            .filter(|(_, page)| page.is_none())
            .map(|(n, _)| n)
            .collect();
        this.bucket
            .metrics()
            .memory_hits
            .inc_by((wanted.len() - missing.len()) as u64);
        if missing.len() == wanted.len()
            && let Some(pages) = this.read_directly(segment, frame, wanted.clone(), reuse)
        {
            return Ok(pages);
        }
        for (page, flight) in Self::enlist(this, segment, frame, missing, reuse) {
            let run = flight.await.map_err(|_| this.broken_off(segment))?;
            let result = run
                .page(page)
                .unwrap_or_else(|| Err(this.broken_off(segment)));
            found[(page - wanted.start) as usize] = Some(result?);
        }
        Ok(found.into_iter().flatten().collect())
    }

    /// Whether no frame is encoded, as far as is known.
    pub(super) fn is_plain(&self) -> bool {
        !self.mixed.load(Ordering::Relaxed)
    }

    /// Finds or begins a fetch for each of the pages, which rise.
    fn enlist(
        this: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        missing: Vec<u32>,
        reuse: Reuse,
    ) -> Vec<(u32, Flight)> {
        if missing.is_empty() {
            return Vec::new();
        }
        let mut waits: Vec<(u32, Flight)> = Vec::with_capacity(missing.len());
        let mut table = this.flights.lock();
        let mut absent = Vec::new();
        for page in missing {
            let key = PageKey {
                segment,
                frame,
                page,
            };
            if let Some(flight) = table.get(&key) {
                this.bucket.metrics().shared_fetches.inc();
                waits.push((page, flight.clone()));
                continue;
            }
            absent.push(page);
        }
        for run in runs_of(absent) {
            let (mut landing, flight) =
                Landing::register(&this.flights, &mut table, segment, frame, run.clone());
            waits.extend(run.clone().map(|page| (page, flight.clone())));
            let task = Arc::clone(this);
            // A task of its own: a reader that goes away leaves the others their pages.
            this.runtime.spawn(async move {
                let fetched = task.fetch_within_budget(segment, frame, run, reuse).await;
                landing.land(fetched);
            });
        }
        waits
    }

    pub(super) fn broken_off(&self, segment: SegmentId) -> StoreError {
        StoreError::Unavailable {
            operation: "get",
            key: self.bucket.key(&segment.object_name()),
            waited: std::time::Duration::ZERO,
            attempts: 0,
            detail: "the fetch was cancelled because the mount is shutting down".to_owned(),
        }
    }

    /// Fetches pages for a reader, once there is memory for the response.
    async fn fetch_within_budget(
        self: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: Range<u32>,
        reuse: Reuse,
    ) -> Run {
        // Cached data does not wait for downloads.
        let may_have = |disk: &Arc<Disks>| disk.may_have(segment, frame, wanted.clone());
        let is_cached = self.disk_has(segment, frame, wanted.clone());
        if is_cached.unwrap_or_else(|| self.disk.as_ref().is_some_and(may_have)) {
            return self.fetch(segment, frame, wanted, reuse).await;
        }
        let bytes = (wanted.len() * PAGE_BYTES) as u64;
        let share = self.responses.take(bytes).await;
        self.share_memory();
        // As with read-ahead, a second read finds a large run on disk, and then keeps it in memory.
        let is_left_to_disk = wanted.len() >= LARGE_RUN_PAGES && self.caches_on_disk(segment);
        let run = match is_left_to_disk {
            true => self.fetch(segment, frame, wanted.clone(), Reuse::Unlikely),
            false => self.fetch(segment, frame, wanted.clone(), reuse),
        };
        let mut run = run.await;
        // The next read in order may begin in the last page.
        if let (true, Reuse::Likely, Some(Ok(last))) = (is_left_to_disk, reuse, run.pages.last()) {
            self.remember(segment, frame, wanted.end - 1, last.clone(), true);
        }
        run.share = share;
        run
    }

    /// Fetches pages of data that are neither in memory nor under way.
    pub(super) async fn fetch(
        self: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: Range<u32>,
        reuse: Reuse,
    ) -> Run {
        // Pages that were decoded have buffers of their own; others may share one.
        let (pages, shared) = match self.head_and_pages(segment, frame, &wanted).await {
            Ok((Head::Plain, stored)) => {
                let pages = self.plain(segment, frame, &wanted, stored).await;
                (pages, wanted.len() > 1)
            }
            Ok((Head::Encoded(head), stored)) => {
                let pages = self.encoded(segment, frame, &wanted, head, stored).await;
                (pages, false)
            }
            Err(error) => (vec![Err(error); wanted.len()], false),
        };
        for (page, data) in wanted.clone().zip(&pages) {
            if let (Ok(data), Reuse::Likely) = (data, reuse) {
                self.remember(segment, frame, page, data.clone(), shared);
            }
        }
        Run {
            first: wanted.start,
            pages,
            share: None,
        }
    }

    /// Stored pages of a frame: those that are here, and the others.
    pub(super) async fn complete(
        self: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: Range<u32>,
        stored: Vec<(u32, Stored)>,
        page_bytes: usize,
    ) -> Vec<Stored> {
        let mut pages: Vec<Option<Stored>> = vec![None; wanted.len()];
        for (page, found) in stored {
            if wanted.contains(&page) {
                pages[(page - wanted.start) as usize] = Some(found);
            }
        }
        let absent = |slot: &Option<Stored>| slot.is_none();
        if let Some(first) = pages.iter().position(absent) {
            // In one piece: what is here lies at the front.
            let rest = wanted.start + first as u32..wanted.end;
            let length = PageLength::Known(page_bytes);
            let fetched = self.stored_pages(segment, frame, rest, length).await;
            for (slot, page) in pages[first..].iter_mut().zip(fetched) {
                *slot = Some(page);
            }
        }
        pages.into_iter().flatten().collect()
    }

    async fn plain(
        self: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: &Range<u32>,
        stored: Vec<(u32, Stored)>,
    ) -> Vec<Result<Bytes, StoreError>> {
        let pages = self.complete(segment, frame, wanted.clone(), stored, PAGE_BYTES);
        pages
            .await
            .into_iter()
            .zip(wanted.clone())
            .map(|(page, number)| match page {
                Ok(page) if page.codec.is_plain() => Ok(page.data),
                Ok(_) => Err(self.missing(segment, frame, number)),
                Err(Missed::Beyond) => Err(self.missing(segment, frame, number)),
                Err(Missed::Failed(error)) => Err(error),
            })
            .collect()
    }

    pub(super) fn missing(&self, segment: SegmentId, frame: FrameNumber, page: u32) -> StoreError {
        let at = FrameRange {
            segment,
            frame,
            offset: 0,
            length: 0,
        };
        self.corrupt(&at, page, "missing".to_owned())
    }

    /// The error for a page that is wrong for good; logged, since a person must look.
    pub(super) fn corrupt(&self, at: &FrameRange, page: u32, detail: String) -> StoreError {
        if self.corrupt_logged.is_due((at.segment, at.frame)) {
            tracing::error!(
                segment = at.segment.0,
                frame = at.frame.0,
                page,
                detail,
                "corrupt data"
            );
        }
        StoreError::Corrupt {
            volume: self.volume,
            segment: at.segment,
            frame: at.frame.0,
            page,
            detail,
        }
    }
}
