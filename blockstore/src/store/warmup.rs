//! Fills, checks and empties the caches for `heliofs warmup`. It is not a stable API.
//!
//! A read caches its data only if that delays nobody. A warm-up waits for the disk instead, and
//! counts only what is there, because the memory tier gives way to any download.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::SegmentId;
use serde::{Deserialize, Serialize};

use super::SegmentStore;
use super::fetch::{Reuse, Shared, runs_of};
use super::heads::Head;
use super::stored::Missed;
use crate::cache::PageKey;
use crate::cache::disk::DiskTier;
use crate::segment::layout::PAGE_BYTES;
use crate::{FrameRange, StoreError};

/// The ranges of one call that are filled concurrently.
const FILLS_MAX: usize = 4;

/// An earlier, shorter run in the disk tier hides the rest of a run that encloses it, and the first
/// download may reveal that the frame is encoded. Each needs another round.
const ROUNDS_MAX: usize = 3;

tokio::task_local! {
    static FILLING: ();
}

/// Whether this task waits for the disk tier's writer, so that none of its writes may be skipped.
pub(super) fn is_filling() -> bool {
    FILLING.try_with(|_| ()).is_ok()
}

/// What to do with a cache. Commands send it to mounts of other releases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Downloads what is missing, and waits until it is cached.
    Fill,
    /// Downloads nothing.
    Check,
    /// Removes the data from the cache.
    Evict,
}

/// Which cache is meant. Commands send it to mounts of other releases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tier {
    /// The store's own.
    Local,
    /// That of the proxy group.
    Proxies,
}

impl SegmentStore {
    /// Applies `action` to `ranges`, and returns how many of their bytes are not cached afterwards.
    ///
    /// Errors: as for [`Self::read`], and `Invalid` if the proxies cannot do it.
    #[doc(hidden)]
    pub async fn warm(
        &self,
        ranges: Vec<FrameRange>,
        action: Action,
        tier: Tier,
    ) -> Result<u64, StoreError> {
        let shared = Arc::clone(&self.shared);
        let task = self.runtime.spawn(FILLING.scope((), async move {
            match tier {
                Tier::Local => warm_locally(shared, ranges, action).await,
                Tier::Proxies => warm_proxies(&shared, ranges, action).await,
            }
        }));
        task.await.map_err(aborted)?
    }
}

fn aborted(error: tokio::task::JoinError) -> StoreError {
    StoreError::Invalid(format!("the warm-up was aborted: {error}"))
}

async fn warm_proxies(
    shared: &Shared,
    ranges: Vec<FrameRange>,
    action: Action,
) -> Result<u64, StoreError> {
    let Some(nearby) = shared.nearby.as_ref().filter(|nearby| nearby.is_there()) else {
        return Err(StoreError::Invalid(
            "the mount uses no proxy group".to_owned(),
        ));
    };
    let mut segments = BTreeMap::<SegmentId, u64>::new();
    for at in ranges {
        *segments.entry(at.segment).or_default() += u64::from(at.length);
    }
    let mut missing = 0;
    for (segment, bytes) in segments {
        let is_cached = nearby.warm(segment, action).await;
        if !is_cached.map_err(StoreError::Invalid)? {
            missing += bytes;
        }
    }
    Ok(missing)
}

async fn warm_locally(
    shared: Arc<Shared>,
    ranges: Vec<FrameRange>,
    action: Action,
) -> Result<u64, StoreError> {
    if action == Action::Evict {
        ranges.iter().for_each(|at| evict(&shared, at));
    }
    // This also waits for the index of a cache that has just been opened.
    shared.flush_disk().await;
    if action == Action::Fill {
        let fills = Vec::from_iter(ranges.iter().map(|at| fill(Arc::clone(&shared), *at)));
        let fills = futures::stream::iter(fills).buffer_unordered(FILLS_MAX);
        fills.try_collect::<()>().await?;
    }
    count_missing(shared, ranges).await
}

fn evict(shared: &Shared, at: &FrameRange) {
    let FrameRange { segment, frame, .. } = *at;
    if let Some(memory) = &shared.memory {
        for page in at.pages() {
            memory.remove(&PageKey {
                segment,
                frame,
                page,
            });
        }
    }
    if let Some(disks) = &shared.disk {
        disks.of(segment).forget_frame(segment, frame);
    }
}

/// Verifies what the disk tier has of a range, and downloads the rest into it.
async fn fill(shared: Arc<Shared>, at: FrameRange) -> Result<(), StoreError> {
    let FrameRange { segment, frame, .. } = at;
    let Some(disks) = &shared.disk else {
        return Ok(());
    };
    let disk = disks.of(segment);
    for _ in 0..ROUNDS_MAX {
        // Without the first page, a read would ask the bucket how the frame is encoded.
        if !shared.is_plain() && at.pages().start > 0 {
            let front = shared.front_pages(segment, frame, 1).await;
            if let Some((_, Err(Missed::Failed(error)))) = front.first() {
                return Err(error.clone());
            }
            disk.flush().await;
        }
        for run in runs_of(at.pages()) {
            let _share = shared.responses.take((run.len() * PAGE_BYTES) as u64).await;
            let fetched = shared.fetch(segment, frame, run, Reuse::Unlikely).await;
            disk.flush().await;
            for page in &fetched.pages {
                page.as_ref().map_err(StoreError::clone)?;
            }
            // Data that was used only once may get no more than a quarter of a full cache.
            disk.protect(segment, frame);
        }
        let missing = count_missing(Arc::clone(&shared), vec![at]).await?;
        if missing == 0 || !disks.takes_writes(segment) {
            break;
        }
    }
    shared.share_memory();
    Ok(())
}

async fn count_missing(shared: Arc<Shared>, ranges: Vec<FrameRange>) -> Result<u64, StoreError> {
    let count = move || {
        ranges
            .iter()
            .map(|at| missing_bytes(&shared, at))
            .sum::<u64>()
    };
    tokio::task::spawn_blocking(count).await.map_err(aborted)
}

/// The bytes of a range that the disk tier cannot serve by itself. Blocks on the disk.
fn missing_bytes(shared: &Shared, at: &FrameRange) -> u64 {
    let disk = shared.disk.as_ref().map(|disks| disks.of(at.segment));
    let head = disk.and_then(|disk| cached_head(shared, disk, at));
    let Some((disk, head)) = disk.zip(head) else {
        return at.length.into();
    };
    let has = |pages: Range<u32>| {
        let stored = head.stored_pages(pages);
        stored.is_some_and(|stored| disk.has_files(at.segment, at.frame, stored))
    };
    if has(at.pages()) {
        return 0;
    }
    let (each, end) = (PAGE_BYTES as u32, at.offset + at.length);
    at.pages()
        .filter(|&page| !has(page..page + 1))
        .map(|page| u64::from(end.min((page + 1) * each) - at.offset.max(page * each)))
        .sum()
}

/// How a frame is encoded, if a store that has just started could tell without the bucket.
fn cached_head(shared: &Shared, disk: &DiskTier, at: &FrameRange) -> Option<Head> {
    if shared.is_plain() {
        return Some(Head::Plain);
    }
    let page = disk.read(at.segment, at.frame, 0..1).pop().flatten()?;
    if page.codec.is_plain() {
        return Some(Head::Plain);
    }
    // A frame that cannot be decoded counts as missing, and filling it reports why.
    let head = shared.parse_head(at.segment, at.frame, &page).ok()?;
    Some(Head::Encoded(Arc::new(head)))
}
