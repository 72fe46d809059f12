//! Does all pending compaction, now and as fast as the bucket takes it. Mounts do the same in the
//! background, slowly.

use std::collections::BTreeSet;
use std::time::Duration;

use blockstore::{KeyOpener, SegmentStore, StoreOptions};
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::SegmentState;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use heliofs_vfs::compact::survey::Survey;
use heliofs_vfs::compact::{Compacted, Compactor};
use heliofs_vfs::write::segment_ids::SegmentIds;
use serde::Serialize;

use crate::progress::{Progress, Unit};
use crate::volume::config::until_moved;
use crate::volume::shared::access::key_for;
use crate::volume::{Lazy, lookup, segments};

/// One pass can leave work for the next, because moving a file's data makes segments sparse or
/// small. Programs that keep writing would never let the passes end.
const PASSES_MAX: usize = 5;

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
    /// The number of segments that data was moved out of.
    pub segments: u64,
    /// The bytes of files that were moved out of them. Shared ones count for each file.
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

/// Rewrites the live data of sparse segments, small segments and fragmented files. The old objects
/// are deleted after the deletion grace. The volume may be in use.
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
    let (prefix, id) = (lookup::prefix(&volume), session.volume_id());
    // A promoted volume reads what it has not copied yet from its former source, unless that is lost.
    let with_source = volume.second.as_ref().and_then(|source| {
        SegmentStore::open_with_second(&storage, source, prefix, id, store_options.clone()).ok()
    });
    let store = match with_source {
        Some((store, _)) => Ok(store),
        None => SegmentStore::open(&storage, prefix, id, store_options),
    };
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
            let compacted = all(&compactor, options.live_percent, progress);
            until_moved(&session, &storage, compacted).await.flatten()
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
    let mut total = match compactor.session.settings().has(Feature::InlineWrites) {
        true => compactor.move_all_inline().await.map_err(Error::new)?,
        false => Compacted::default(),
    };
    for _ in 0..PASSES_MAX {
        let unreadable = total.unreadable.iter().map(|(_, extent, _)| extent.segment);
        let unreadable: BTreeSet<u64> = unreadable.collect();
        let mut survey = Survey::new(compactor.segment_bytes, live_percent, unreadable);
        let bar = progress.stage("compact", 0, Unit::Items);
        let before = (total.moved_bytes, total.unreadable.len());
        while !survey.has_ended() {
            let examined = survey.examined();
            if survey.has_batch() {
                total.absorb(survey.compact(compactor).await.map_err(Error::new)?);
            } else {
                survey.search(compactor).await.map_err(Error::new)?;
            }
            bar.extend(survey.examined() - examined);
            bar.advance(survey.examined() - examined);
        }
        if (total.moved_bytes, total.unreadable.len()) == before {
            break;
        }
    }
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
