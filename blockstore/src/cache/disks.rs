//! Several disk tiers as one: each segment has its disk, so that nothing lies on two and disks work side by side.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::ids::{SegmentId, VolumeId};

use super::PageKey;
use super::disk::DiskTier;
use super::disk_file::RunKey;
use crate::metrics::Metrics;
use crate::segment::page::{Page, PageIdentity};
use crate::store::options::DiskCacheOptions;
use crate::{FrameNumber, StoreError};

/// The disk tiers of one store, at least one.
#[derive(Debug)]
pub struct Disks(Vec<DiskTier>);

impl Disks {
    /// Opens a tier in each directory; they share the budget evenly.
    ///
    /// Errors: `Invalid` when a directory cannot be used.
    pub fn open(
        options: &DiskCacheOptions,
        volume_name: &str,
        volume: VolumeId,
        metrics: &Arc<Metrics>,
    ) -> Result<Self, StoreError> {
        let directories = std::iter::once(&options.directory).chain(&options.more_directories);
        let share = options.bytes_max / (1 + options.more_directories.len() as u64);
        let tiers = directories.map(|directory| {
            let own = DiskCacheOptions {
                directory: directory.clone(),
                more_directories: Vec::new(),
                bytes_max: share,
                ..options.clone()
            };
            DiskTier::open(own, volume_name, volume, Arc::clone(metrics))
        });
        Ok(Self(tiers.collect::<Result<_, _>>()?))
    }

    /// The disk of a segment. A disk more or less moves one in so many segments: rendezvous hashing.
    pub(crate) fn of(&self, segment: SegmentId) -> &DiskTier {
        let weight = |at: &usize| mix(segment.0 ^ mix(*at as u64 + 1));
        let best = (0..self.0.len()).max_by_key(weight).unwrap_or(0);
        &self.0[best]
    }

    /// As [`DiskTier::read`].
    pub fn read(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> Vec<Option<Page>> {
        self.of(segment).read(segment, frame, pages)
    }

    /// As [`DiskTier::read_cached`].
    pub(crate) fn read_cached(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> Option<Vec<Page>> {
        self.of(segment).read_cached(segment, frame, pages)
    }

    /// As [`DiskTier::read_part`].
    pub(crate) fn read_part(&self, at: PageKey, bytes: Range<usize>) -> Option<Bytes> {
        self.of(at.segment).read_part(at, bytes)
    }

    /// As [`DiskTier::is_cached`].
    pub(crate) fn is_cached(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> bool {
        self.of(segment).is_cached(segment, frame, pages)
    }

    /// As [`DiskTier::can_read_cached`].
    pub(crate) fn can_read_cached(&self, segment: SegmentId) -> bool {
        self.of(segment).can_read_cached()
    }

    /// As [`DiskTier::load_pages`].
    pub(crate) fn load_pages(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
        page_bytes: usize,
    ) {
        self.of(segment)
            .load_pages(segment, frame, pages, page_bytes);
    }

    /// As [`DiskTier::read_unverified`].
    pub(crate) fn read_unverified(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        bytes: Range<u32>,
        page_bytes: usize,
    ) -> Option<Vec<u8>> {
        self.of(segment)
            .read_unverified(segment, frame, bytes, page_bytes)
    }

    /// Whether the index has all of these pages.
    pub(crate) fn has_all(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        pages: Range<u32>,
    ) -> bool {
        self.of(segment).parts(segment, frame, pages).is_some()
    }

    /// As [`DiskTier::takes_writes`].
    pub(crate) fn takes_writes(&self, segment: SegmentId) -> bool {
        self.of(segment).takes_writes()
    }

    /// The budget of all disks together.
    pub(crate) fn bytes_max(&self) -> u64 {
        self.0.iter().map(DiskTier::bytes_max).sum()
    }

    /// Bytes that wait in memory to be written.
    pub(crate) fn pending_bytes(&self) -> u64 {
        self.0.iter().map(DiskTier::pending_bytes).sum()
    }

    /// As [`DiskTier::earned_queue_bytes`], for all disks together.
    pub(crate) fn earned_queue_bytes(&self, is_read_ahead: bool) -> u64 {
        let earned = |disk: &DiskTier| disk.earned_queue_bytes(is_read_ahead);
        self.0.iter().map(earned).sum()
    }

    /// As [`DiskTier::insert_chunks`].
    pub(crate) fn insert_chunks(
        &self,
        key: RunKey,
        origin: PageIdentity,
        raw: Vec<Bytes>,
        is_read_ahead: bool,
    ) {
        self.of(key.segment)
            .insert_chunks(key, origin, raw, is_read_ahead);
    }

    /// As [`DiskTier::may_have`].
    pub fn may_have(&self, segment: SegmentId, frame: FrameNumber, pages: Range<u32>) -> bool {
        self.of(segment).may_have(segment, frame, pages)
    }

    /// As [`DiskTier::insert`].
    pub fn insert(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        first: u32,
        count: u32,
        origin: PageIdentity,
        raw: Bytes,
    ) {
        let tier = self.of(segment);
        tier.insert(segment, frame, first, count, origin, raw);
    }

    /// As [`DiskTier::forget`].
    pub fn forget(&self, segment: SegmentId) {
        self.of(segment).forget(segment);
    }

    /// As [`DiskTier::flush`], of all disks.
    pub async fn flush(&self) {
        for tier in &self.0 {
            tier.flush().await;
        }
    }
}

/// splitmix64's finisher: spreads ids that differ little.
fn mix(mut z: u64) -> u64 {
    z = z.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
