//! Compaction: copies live data into new segments, and lets the extents follow. The old segments are
//! then deleted like any others.
//!
//! [`survey`] finds candidates, `plan` decides what to rewrite, and `rewrite` does it. Nothing is
//! locked, because the cluster moves only what is still where it was copied from.

pub(crate) mod inline;
mod plan;
mod rewrite;
mod sightings;
#[doc(hidden)]
pub mod survey;

use std::collections::BTreeSet;
use std::time::Duration;

use blockstore::{SegmentStore, StoreError};
use heliofs_proto::clock::BootInstant;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::{self, maintain::Ask, maintained::Answer};
use meta_client::{ClientError, Session};

pub(crate) use self::plan::is_sparse;
use self::plan::{Batch, Policy, Reason};
pub use self::sightings::Sightings;
use crate::write::segment_ids::SegmentIds;

/// Moves in one command: what the cluster takes.
const MOVES: usize = 128;

/// The extents that one plan has in memory, unless a single segment has more.
const PLANNED_EXTENTS_MAX: usize = 500_000;

/// Extents are asked for with a pause between the questions: the nodes have others to serve.
const FIND_PAUSE: Duration = Duration::from_millis(2);

/// Why a compaction ended early.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CompactError {
    /// The metadata can't be asked, or refused.
    #[error(transparent)]
    Meta(#[from] ClientError),
    /// The bucket can't take what was gathered.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The answer makes no sense.
    #[error("the cluster sent an unexpected response")]
    Answer,
    /// Another session has the lease now.
    #[error("another mount is compacting this volume")]
    LeaseLost,
}

/// What was done.
#[derive(Clone, Debug, Default)]
pub struct Compacted {
    /// Segments from which data was to be moved.
    pub segments: u64,
    /// Bytes that extents now find in new segments.
    pub moved_bytes: u64,
    /// New segments.
    pub written_segments: u64,
    /// Their length.
    pub written_bytes: u64,
    /// What could not be read, and stays where it is: (inode, extent, why).
    pub unreadable: Vec<(u64, v1::Extent, String)>,
}

impl Compacted {
    /// Adds the work of `other`.
    #[doc(hidden)]
    pub fn absorb(&mut self, other: Self) {
        self.segments += other.segments;
        self.moved_bytes += other.moved_bytes;
        self.written_segments += other.written_segments;
        self.written_bytes += other.written_bytes;
        self.unreadable.extend(other.unreadable);
    }
}

/// Compacts segments of one volume.
pub struct Compactor<'a> {
    /// New segments are this session's.
    pub session: &'a Session,
    /// Where they are read and put.
    pub store: &'a SegmentStore,
    /// Ids for them.
    pub ids: &'a SegmentIds,
    /// Length at which a new segment is full.
    pub segment_bytes: u64,
    /// Bytes to write per second at most, on average over one [`Self::compact`]; 0: no limit.
    pub bytes_per_second: u64,
    /// Renew the compaction lease, and end when it is lost, or when this says that the volume's data is not in `store` any more: it
    /// was promoted in another region.
    pub leased: Option<&'a (dyn Fn() -> bool + Sync)>,
}

/// A stored extent that names a segment.
type Placed = (u64, v1::Extent);

/// A pass over the extents of a large volume takes longer than the lease lasts.
const RENEW_EVERY: Duration = Duration::from_secs(20);

impl Compactor<'_> {
    /// All stored extents that name one of the segments.
    pub async fn find(&self, segments: &[u64]) -> Result<Vec<Placed>, CompactError> {
        self.find_at_most(segments, usize::MAX).await
    }

    /// Like [`Self::find`], but stops once it has more than `extents_max`.
    async fn find_at_most(
        &self,
        segments: &[u64],
        extents_max: usize,
    ) -> Result<Vec<Placed>, CompactError> {
        let (mut found, mut from) = (Vec::new(), (0, 0));
        let mut renewed = BootInstant::now();
        loop {
            if renewed.elapsed() >= RENEW_EVERY {
                self.renew_lease().await?;
                renewed = BootInstant::now();
            }
            let (page, next) = find_page(self.session, segments, from).await?;
            found.extend(page);
            match next {
                Some(next) if found.len() <= extents_max => from = next,
                _ => return Ok(found),
            }
            tokio::time::sleep(FIND_PAUSE).await;
        }
    }

    /// The ID of a segment that will be stored in `store`.
    async fn new_segment_id(&self) -> Result<SegmentId, CompactError> {
        let id = self.ids.next(self.session).await?;
        // An ID of a later epoch must not name an object in the former region's bucket.
        if self.leased.is_some_and(|is_home| !is_home()) {
            return Err(CompactError::LeaseLost);
        }
        Ok(id)
    }

    /// Nobody else compacts for another minute, if this one's turn was leased.
    async fn renew_lease(&self) -> Result<(), CompactError> {
        if self.leased.is_none() {
            return Ok(());
        }
        let ask = Ask::TakeSparse(v1::TakeSparse::default());
        match self.session.maintain(ask).await? {
            Answer::Sparse(sparse) if sparse.leased => Ok(()),
            Answer::Sparse(_) => Err(CompactError::LeaseLost),
            _ => Err(CompactError::Answer),
        }
    }

    /// Moves what lives in `segments` into new ones. What can't be read is passed over.
    ///
    /// Cancelling it at any moment loses nothing: at worst a new segment that nothing refers to is left for gc.
    /// Errors: see [`CompactError`]; what was moved before stays moved.
    pub async fn compact(&self, segments: &[u64]) -> Result<Compacted, CompactError> {
        let batch = segments.iter().map(|id| (*id, Reason::Evacuate)).collect();
        self.run(batch, DEFAULT_LIVE_PERCENT).await
    }

    /// Plans a batch and carries the plan out.
    async fn run(&self, batch: Batch, live_percent_max: u32) -> Result<Compacted, CompactError> {
        let policy = Policy::new(self.segment_bytes, live_percent_max);
        let (mut done, mut batches) = (Compacted::default(), vec![batch]);
        while let Some(mut batch) = batches.pop() {
            let ids: Vec<u64> = batch.keys().copied().collect();
            let extents_max = match ids.len() {
                // That would ask for the extents of the whole volume.
                0 => continue,
                1 => usize::MAX,
                _ => PLANNED_EXTENTS_MAX,
            };
            let extents = self.find_at_most(&ids, extents_max).await?;
            if extents.len() > extents_max {
                batches.push(batch.split_off(&ids[ids.len() / 2]));
                batches.push(batch);
                continue;
            }
            let plan = plan::plan(policy, &batch, extents);
            let is_evacuation = batch.values().all(|it| *it == Reason::Evacuate);
            done.absorb(Box::pin(rewrite::run(self, policy, plan, is_evacuation)).await?);
        }
        Ok(done)
    }
}

/// Segments are sparse up to this share of live data, unless somebody chooses another.
const DEFAULT_LIVE_PERCENT: u32 = 70;

/// One page of the extents in `segments`, or in all segments if that is empty, and where the next
/// one begins.
async fn find_page(
    session: &Session,
    segments: &[u64],
    (from_ino, from_offset): (u64, u64),
) -> Result<(Vec<Placed>, Option<(u64, u64)>), CompactError> {
    let ask = Ask::FindExtents(v1::FindExtents {
        segments: segments.to_vec(),
        from_ino,
        from_offset,
        omits_kept: false,
    });
    let Answer::Extents(page) = session.maintain(ask).await? else {
        return Err(CompactError::Answer);
    };
    let placed = page.extents.into_iter();
    let placed = placed.filter_map(|placed| Some((placed.ino, placed.extent?)));
    let next = (!page.end).then_some((page.next_ino, page.next_offset));
    Ok((placed.collect(), next))
}

/// Segments of which at most `live_percent_max` lives, of those listed.
pub fn sparse(segments: &[v1::Segment], live_percent_max: u32) -> BTreeSet<u64> {
    let is_sparse = |it: &&v1::Segment| is_sparse(it.live_bytes, it.data_bytes, live_percent_max);
    segments.iter().filter(is_sparse).map(|it| it.id).collect()
}
