//! Copies what lives in sparse segments together, now and as fast as the bucket takes it. Mounts do the same
//! in the background, slowly.

use std::time::Duration;

use blockstore::{KeyOpener, SegmentStore, StoreOptions};
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::CORE_LEVEL_FAST_PATHS;
use heliofs_proto::v1::SegmentState;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use heliofs_vfs::compact::{self, Compacted, Compactor};
use heliofs_vfs::write::segment_ids::SegmentIds;
use serde::Serialize;

use crate::progress::{Progress, Unit};
use crate::volume::shared::access::key_for;
use crate::volume::{Lazy, lookup, segments};

/// Segments whose extents are looked for together.
const BATCH: usize = 512;

/// Which segments [`compact()`] rewrites, and how fast.
#[derive(Clone, Debug)]
pub struct CompactOptions {
    /// Segments in which at most this percentage is live are compacted. From 1 to 99.
    pub live_percent: u32,
    /// The limit on the write rate. 0 means no limit.
    pub bytes_per_second: u64,
    /// The passphrase or private key of an encrypted volume.
    pub key: Option<Lazy<KeyOpener>>,
}

impl Default for CompactOptions {
    fn default() -> Self {
        Self {
            live_percent: 70,
            bytes_per_second: 0,
            key: None,
        }
    }
}

/// What [`compact()`] did.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct CompactReport {
    /// The number of sparse segments.
    pub segments: u64,
    /// The live bytes that were moved out of them.
    pub moved_bytes: u64,
    /// The number of new segments.
    pub written_segments: u64,
    /// The size of the new segments.
    pub written_bytes: u64,
    /// The number of extents that could not be read. They stay where they are.
    pub unreadable_extents: u64,
    /// The file of the first unreadable extent, and the reason.
    #[serde(skip)]
    pub first_unreadable: Option<(Ino, String)>,
}

impl From<Compacted> for CompactReport {
    fn from(done: Compacted) -> Self {
        let unreadable_extents = done.unreadable.len() as u64;
        let first = done.unreadable.into_iter().next();
        Self {
            segments: done.segments,
            moved_bytes: done.moved_bytes,
            written_segments: done.written_segments,
            written_bytes: done.written_bytes,
            unreadable_extents,
            first_unreadable: first.map(|(ino, _, why)| (Ino(ino), why)),
        }
    }
}

/// Moves the live data of sparse segments into new ones. The old objects are deleted after the
/// deletion grace. The volume may be in use.
///
/// # Errors
///
/// Fails for a mirror, without write access or the volume's key, and if the cluster or the bucket
/// cannot be reached. Unreadable extents are not an error: the report counts them.
pub async fn compact(
    target: &Target,
    options: &CompactOptions,
    progress: &dyn Progress,
) -> Result<CompactReport> {
    if !(1..=99).contains(&options.live_percent) {
        return Err(Error::usage("the live percentage must be from 1 to 99"));
    }
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    lookup::not_a_mirror(&volume)?;
    let storage = volume.storage.clone().unwrap_or_default();
    segments::bucket(&storage, lookup::prefix(&volume)).await?;
    let store_options = StoreOptions {
        deadline: Duration::from_secs(30),
        cache_uploads: false,
        opener: key_for(&storage, options.key.as_ref())?,
        ..StoreOptions::default()
    };
    let session = target.session(false).await?;
    let store = SegmentStore::open(
        &storage,
        lookup::prefix(&volume),
        session.volume_id(),
        store_options,
    );
    let outcome = match store {
        Ok(store) => {
            let compactor = Compactor {
                session: &session,
                store: &store,
                ids: &SegmentIds::default(),
                segment_bytes: storage.segment_bytes,
                bytes_per_second: options.bytes_per_second,
                leased: None,
            };
            all(&compactor, options.live_percent, progress).await
        }
        Err(error) => Err(error.into()),
    };
    session.detach().await;
    outcome.map(CompactReport::from)
}

async fn all(
    compactor: &Compactor<'_>,
    live_percent: u32,
    progress: &dyn Progress,
) -> Result<Compacted> {
    // The survey also fixes the end. Otherwise the new segments could be compacted again and again.
    let (mut count, mut last) = (0, 0);
    let mut survey = segments::Live::after(compactor.session, 0);
    while let Some(page) = survey.next_page().await? {
        let sparse = compact::sparse(&page, live_percent);
        count += sparse.len() as u64;
        last = sparse.last().copied().unwrap_or(last);
    }
    let bar = progress.stage("compact", count, Unit::Items);
    let mut total = match compactor.session.settings().core_level >= CORE_LEVEL_FAST_PATHS {
        true => compactor.move_all_inline().await.map_err(Error::new)?,
        false => Compacted::default(),
    };
    let mut live = segments::Live::after(compactor.session, 0);
    let (mut sparse, mut has_more) = (Vec::<u64>::new(), count > 0);
    while has_more || !sparse.is_empty() {
        if has_more && sparse.len() < BATCH {
            let page = live.next_page().await?.unwrap_or_default();
            has_more = page.last().is_some_and(|segment| segment.id < last);
            sparse.extend(compact::sparse(&page, live_percent).range(..=last));
            continue;
        }
        let batch: Vec<u64> = sparse.drain(..sparse.len().min(BATCH)).collect();
        let done = compactor.compact(&batch).await.map_err(Error::new)?;
        total.segments += done.segments;
        total.moved_bytes += done.moved_bytes;
        total.written_segments += done.written_segments;
        total.written_bytes += done.written_bytes;
        total.unreadable.extend(done.unreadable);
        bar.advance(batch.len() as u64);
    }
    drop(bar);
    // Deleted between listing and reading, since nothing refers to them any more: no damage.
    let mut unreadable = Vec::new();
    for found in std::mem::take(&mut total.unreadable) {
        if found.1.is_inline()
            || segments::states(compactor.session, &[found.1.segment]).await?
                == [SegmentState::Live]
        {
            unreadable.push(found);
        }
    }
    total.unreadable = unreadable;
    Ok(total)
}
