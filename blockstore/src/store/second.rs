//! A second bucket, of the region that the volume is mirrored from: what this region's own bucket lacks is read from there.
//!
//! Whoever opens the store is told what reads find out: objects that they brought and that may become the copy, and objects
//! that the own bucket was believed to hold.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc};

use super::demand::Demand;
use super::nearby::Part;
use crate::StoreError;
use crate::object::Bucket;
use crate::object::state::{BucketState, Role};

/// Segments that are known to be in the second bucket only.
const ELSEWHERE_MAX: usize = 1 << 16;

/// After this time a segment may have been copied by others.
const ELSEWHERE_FOR: Duration = Duration::from_secs(30);

/// Whole objects that reads brought, kept for the next reads of the same: bytes, about.
const PULLED_BYTES: u64 = 64 << 20;

/// The most such objects, however small they are.
const PULLED_MAX: usize = 1024;

/// News that wait; more are dropped: the copy is made without them.
const NEWS_MAX: usize = 1024;

/// … and so are objects beyond so many bytes, from when they were brought until they are stored.
const BROUGHT_BYTES: usize = 64 << 20;

/// What reads through two buckets find out.
#[derive(Debug)]
pub enum CopyNews {
    /// A read brought the whole object from the second bucket; unverified.
    Pulled {
        /// Which.
        segment: SegmentId,
        /// All its bytes.
        object: Bytes,
        /// To be kept as long as they are.
        room: OwnedSemaphorePermit,
    },
    /// The own bucket was believed to hold it.
    Lost {
        /// Which.
        segment: SegmentId,
        /// A bad object lies there.
        replace: bool,
        /// When the own bucket was asked.
        asked: Instant,
    },
}

/// The second bucket.
#[derive(Debug)]
pub(super) struct Second {
    bucket: Bucket,
    pub(super) state: Arc<BucketState>,
    elsewhere: Mutex<LruCache<SegmentId, Instant>>,
    pulled: Mutex<LruCache<SegmentId, Arc<OnceCell<Bytes>>>>,
    news: mpsc::Sender<CopyNews>,
    /// For [`BROUGHT_BYTES`].
    room: Arc<Semaphore>,
    segment_bytes: u64,
    /// Bytes that came from the bucket.
    read_bytes: AtomicU64,
    pub(super) demand: OnceLock<Arc<Demand>>,
}

impl Second {
    /// `segment_bytes`: about the length of an object.
    pub(super) fn new(bucket: Bucket, segment_bytes: u64) -> (Self, mpsc::Receiver<CopyNews>) {
        let (news, heard) = mpsc::channel(NEWS_MAX);
        let size = |entries: usize| NonZeroUsize::new(entries).expect("at least 1");
        let second = Self {
            state: BucketState::new(Role::Source, &bucket),
            bucket,
            elsewhere: Mutex::new(LruCache::new(size(ELSEWHERE_MAX))),
            pulled: Mutex::new(LruCache::new(size(PULLED_MAX))),
            news,
            room: Arc::new(Semaphore::new(BROUGHT_BYTES)),
            segment_bytes,
            read_bytes: AtomicU64::new(0),
            demand: OnceLock::new(),
        };
        (second, heard)
    }

    pub(super) fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    pub(super) fn note_elsewhere(&self, segments: &[u64]) {
        if segments.is_empty() {
            return;
        }
        let until = Instant::now() + ELSEWHERE_FOR;
        let mut elsewhere = self.elsewhere.lock();
        for segment in segments {
            elsewhere.put(SegmentId(*segment), until);
        }
    }

    pub(super) fn note_here(&self, segment: SegmentId) {
        self.elsewhere.lock().pop(&segment);
        self.pulled.lock().pop(&segment);
    }

    pub(super) fn is_elsewhere(&self, segment: SegmentId) -> bool {
        let mut elsewhere = self.elsewhere.lock();
        match elsewhere.get(&segment) {
            Some(until) if *until > Instant::now() => true,
            Some(_) => {
                elsewhere.pop(&segment);
                false
            }
            None => false,
        }
    }

    pub(super) fn tell(&self, news: CopyNews) {
        // Full: what is lost is met again, and what was pulled is pulled again.
        self.news.try_send(news).ok();
    }

    /// A read has got the segment from elsewhere than the own bucket.
    pub(super) fn note_read(&self, segment: SegmentId) {
        if let Some(demand) = self.demand.get() {
            demand.add(segment);
        }
    }

    /// The object may become the copy.
    fn offer(&self, segment: SegmentId, object: &Bytes) {
        let bytes = u32::try_from(object.len()).unwrap_or(u32::MAX);
        match Arc::clone(&self.room).try_acquire_many_owned(bytes) {
            Ok(room) => self.tell(CopyNews::Pulled {
                segment,
                object: object.clone(),
                room,
            }),
            Err(_) => {
                tracing::debug!(%segment, "an object that was already read is downloaded again for replication")
            }
        }
    }

    /// Somebody makes copies: a read brings the whole object, once for all who want parts of it, and it becomes the copy.
    fn copies(&self) -> bool {
        !self.news.is_closed()
    }

    /// `may_copy`: the own bucket is up.
    pub(super) async fn get(
        &self,
        segment: SegmentId,
        part: &Part,
        may_copy: bool,
    ) -> Result<Bytes, StoreError> {
        let name = segment.object_name();
        if !may_copy || !self.copies() {
            return self.counted(part.get(&self.bucket, &name).await);
        }
        let cell = {
            let mut pulled = self.pulled.lock();
            Arc::clone(pulled.get_or_insert(segment, Arc::default))
        };
        let whole = cell
            .get_or_try_init(|| async {
                let object = self.bucket.get_about(&name, self.segment_bytes).await;
                let object = self.counted(object)?;
                self.offer(segment, &object);
                Ok(object)
            })
            .await?;
        self.trim_pulled();
        let part = part.of(whole);
        // A cached page must not keep the object that it came with.
        Ok(match part.len() < whole.len() / 2 {
            true => Bytes::copy_from_slice(&part),
            false => part,
        })
    }

    fn counted(&self, answer: Result<Bytes, StoreError>) -> Result<Bytes, StoreError> {
        if let Ok(bytes) = &answer {
            self.read_bytes
                .fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        answer
    }

    /// Bytes that came from the bucket.
    pub(super) fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    /// Objects count by their size, or many readers of small ones would displace each other's. A
    /// mount may also have written some that are much larger than the volume's block size.
    fn trim_pulled(&self) {
        let length = |cell: &OnceCell<Bytes>| cell.get().map_or(0, |object| object.len() as u64);
        let mut pulled = self.pulled.lock();
        let mut bytes: u64 = pulled.iter().map(|(_, cell)| length(cell)).sum();
        let usual = (PULLED_BYTES / self.segment_bytes.max(1)).max(1) as usize;
        // Objects are a little longer than their data, so the usual ones stay below twice the limit.
        while (bytes > 2 * PULLED_BYTES || bytes > PULLED_BYTES && pulled.len() > usual)
            && let Some((_, oldest)) = pulled.pop_lru()
        {
            bytes = bytes.saturating_sub(length(&oldest));
        }
    }

    /// What was pulled turned out to be bad: the next read asks again.
    pub(super) fn forget(&self, segment: SegmentId) {
        self.pulled.lock().pop(&segment);
    }
}
