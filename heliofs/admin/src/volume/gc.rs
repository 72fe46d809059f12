//! Finds objects that nothing refers to and nothing ever will, and deletes them when asked to.
//! It then also works off the deletion queue, as mounts do in the background.
//!
//! A listing proposes, the metadata decides, read so that no acknowledged change is missing: an object is a leak only if its id
//! was given out, its session is over (or it was freed), nothing refers to it and it does not wait in the deletion queue. On any
//! doubt or error nothing more is deleted.

use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::SegmentId;
use heliofs_proto::text::plural;
use heliofs_proto::v1::{SegmentState, Volume};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use parking_lot::Mutex;
use serde::Serialize;

use crate::progress::{Progress, Unit};
use crate::volume::guard::{self, Authority, Owned, takeover};
use crate::volume::{lineage, lookup, segments};

/// Objects that are judged together.
const PAGE: usize = segments::PAGE as usize;

/// Objects of the deletion queue that are leased at once.
const EXPIRED: u32 = 512;

/// Prefixes that are examined at once.
const LISTINGS: usize = 8;

/// Deletions in flight for each of them.
const DELETES: usize = 16;

/// What [`gc`] does with the leaks that it finds. By default it only reports them.
#[derive(Clone, Copy, Debug, Default)]
pub struct GcOptions {
    /// Deletes the leaked objects, and those in the deletion queue that are due.
    pub delete: bool,
    /// With `delete`, for a volume that was loaded from a dump: confirms that the dumped cluster
    /// will never serve it again. This needs an admin token.
    pub source_is_dead: bool,
}

/// What [`gc`] found in the bucket.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct GcReport {
    /// The number of objects that were listed.
    pub objects: u64,
    /// How many of them files refer to.
    pub live: u64,
    /// How many of them a mount may still commit.
    pub open: u64,
    /// How many of them are in the deletion queue.
    pub deleting: u64,
    /// The size of all segments, except those in the deletion queue.
    pub kept_bytes: u64,
    /// The size of the segments in the deletion queue.
    pub deleting_bytes: u64,
    /// Objects whose names are not segment names. They are never deleted.
    pub foreign: Vec<String>,
    /// Segments whose ids the metadata never allocated. They are never deleted.
    pub unknown: Vec<String>,
    /// Objects that nothing refers to and nothing ever will.
    pub leaks: Vec<Leak>,
    /// The size of all leaks.
    pub leaked_bytes: u64,
    /// How many leaks were deleted.
    pub deleted: u64,
    /// How many objects of the deletion queue were deleted. The other numbers leave them out.
    pub expired: u64,
    /// The number of foreign objects, including those that [`gc_summary`] does not name.
    pub foreign_total: u64,
    /// The number of unknown segments, including those that [`gc_summary`] does not name.
    pub unknown_total: u64,
    /// The number of leaks, including those that [`gc_summary`] does not name.
    pub leaks_total: u64,
}

impl GcReport {
    fn add_foreign(&mut self, name: String, names_max: usize) {
        self.foreign_total += 1;
        if self.foreign.len() < names_max {
            self.foreign.push(name);
        }
    }

    fn add_segment(&mut self, id: SegmentId, bytes: u64, state: SegmentState, names_max: usize) {
        match state {
            SegmentState::Deleting => self.deleting_bytes += bytes,
            _ => self.kept_bytes += bytes,
        }
        match state {
            SegmentState::Live => self.live += 1,
            SegmentState::Open => self.open += 1,
            SegmentState::Deleting => self.deleting += 1,
            SegmentState::Leaked => {
                self.leaks_total += 1;
                self.leaked_bytes += bytes;
                if self.leaks.len() < names_max {
                    let object = id.object_name();
                    self.leaks.push(Leak { object, bytes });
                }
            }
            SegmentState::Unknown => {
                self.unknown_total += 1;
                if self.unknown.len() < names_max {
                    self.unknown.push(id.object_name());
                }
            }
        }
    }
}

/// An object that nothing refers to.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Leak {
    /// Its name below the volume's prefix.
    pub object: String,
    /// Its size.
    pub bytes: u64,
}

/// Compares the bucket with the metadata, and deletes leaked objects if `options` says so. The
/// volume may be in use.
///
/// # Errors
///
/// Fails if the cluster or the bucket cannot be reached, or the volume is a mirror without a replica
/// bucket. Deleting also needs write access, and markers that name this volume and no later epoch.
pub async fn gc(target: &Target, options: &GcOptions, progress: &dyn Progress) -> Result<GcReport> {
    gc_summary(target, options, usize::MAX, progress).await
}

/// Does the same as [`gc`], but names at most `names_max` objects in each list of the report. Its
/// memory is therefore bounded, even if a recovery has left millions of leaks.
///
/// # Errors
///
/// Fails in the same cases as [`gc`].
pub async fn gc_summary(
    target: &Target,
    options: &GcOptions,
    names_max: usize,
    progress: &dyn Progress,
) -> Result<GcReport> {
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    if volume.second.is_none() {
        // A mirror's own bucket is its own to clean up.
        lookup::not_a_mirror(&volume)?;
    }
    let authority = match options.delete {
        true => Some(guard::writer(&target.cluster, &volume).await?),
        false => None,
    };
    let storage = volume.storage.clone().unwrap_or_default();
    let bucket = segments::bucket(&storage, lookup::prefix(&volume)).await?;
    if let Some(authority) = authority {
        let owned = guard::ownership(authority, &volume, &bucket)
            .await?
            .required()?;
        lineage::expect_current(&target.cluster, &volume).await?;
        if options.source_is_dead {
            guard::admin(&target.cluster).await?;
            takeover::confirm(&owned).await?;
        } else if let Some(takeover) = takeover::unconfirmed(&bucket).await?
            && !takeover.is_still_stopped(&target.cluster).await?
        {
            return Err(takeover.rejection());
        }
    }
    let session = target
        .session(!options.delete || volume.mirror.is_some())
        .await?;
    let outcome = async {
        let expired = match authority {
            Some(authority) => {
                delete_expired(&bucket, &volume, &session, authority, progress).await?
            }
            None => 0,
        };
        let found = collect(&bucket, &volume, &session, authority, names_max, progress).await?;
        Ok(GcReport { expired, ..found })
    };
    let outcome = outcome.await;
    session.detach().await;
    outcome
}

/// Deletes what is due in the deletion queue, and returns the number of objects.
async fn delete_expired(
    bucket: &blockstore::Bucket,
    volume: &Volume,
    session: &meta_client::Session,
    authority: Authority,
    progress: &dyn Progress,
) -> Result<u64> {
    let (bar, mut deleted, mut done) = (progress.stage("delete", 0, Unit::Items), 0, Vec::new());
    loop {
        let (due, epoch) = session
            .take_deletions(EXPIRED, &done, bucket.uuid())
            .await?;
        if due.is_empty() {
            return Ok(deleted);
        }
        bar.extend(due.len() as u64);
        let owned = guard::ownership(authority, volume, bucket)
            .await?
            .required()?;
        bucket.check_epoch(epoch).await?;
        deleted += delete_all(&owned, due.clone()).await?;
        bar.advance(due.len() as u64);
        done = due;
    }
}

async fn collect(
    bucket: &blockstore::Bucket,
    volume: &Volume,
    session: &meta_client::Session,
    delete: Option<Authority>,
    names_max: usize,
    progress: &dyn Progress,
) -> Result<GcReport> {
    let collector = Collector {
        bucket,
        volume,
        session,
        delete,
        names_max,
        found: Mutex::default(),
    };
    let bar = progress.stage("gc", 256, Unit::Items);
    let mut prefixes = futures::stream::iter(0..=u8::MAX)
        .map(|group| collector.prefix(group))
        .buffer_unordered(LISTINGS)
        // Without the box, the compiler cannot prove that the operation is `Send`.
        .boxed();
    while prefixes.try_next().await?.is_some() {
        bar.advance(1);
    }
    drop(prefixes);
    let mut found = collector.found.into_inner();
    found.leaks.sort_by(|a, b| a.object.cmp(&b.object));
    found.unknown.sort();
    found.foreign.sort();
    Ok(found)
}

/// Examines the prefixes of a bucket.
struct Collector<'a> {
    bucket: &'a blockstore::Bucket,
    volume: &'a Volume,
    session: &'a meta_client::Session,
    delete: Option<Authority>,
    names_max: usize,
    found: Mutex<GcReport>,
}

impl Collector<'_> {
    async fn prefix(&self, group: u8) -> Result<()> {
        let mut listing = self.bucket.list_pages(&format!("{group:02x}/")).fuse();
        let mut named = Vec::new();
        loop {
            // First the bucket, then the metadata: what was uploaded in between is not in the listing.
            while named.len() < PAGE
                && let Some(listed) = listing.next().await
            {
                let mut found = self.found.lock();
                for (name, length) in listed? {
                    found.objects += 1;
                    match segments::parse_name(&name) {
                        Some(id) => named.push((id, length)),
                        None => found.add_foreign(name, self.names_max),
                    }
                }
            }
            if named.is_empty() {
                return Ok(());
            }
            let page = named.split_off(named.len().saturating_sub(PAGE));
            let leaks = self.leaks_among(&page).await?;
            if let Some(authority) = self.delete
                && !leaks.is_empty()
            {
                let owned = guard::ownership(authority, self.volume, self.bucket)
                    .await?
                    .required()?;
                // Clusters in an earlier epoch must stop deleting before this one starts.
                let epoch = self.volume.position.unwrap_or_default().epoch;
                self.bucket.check_epoch(epoch).await?;
                let deleted = delete_all(&owned, leaks).await?;
                self.found.lock().deleted += deleted;
            }
        }
    }

    async fn leaks_among(&self, page: &[(SegmentId, u64)]) -> Result<Vec<SegmentId>> {
        let ids: Vec<u64> = page.iter().map(|(id, _)| id.0).collect();
        let states = segments::states(self.session, &ids).await?;
        let (mut found, mut leaks) = (self.found.lock(), Vec::new());
        for ((id, length), state) in page.iter().zip(states) {
            found.add_segment(*id, *length, state, self.names_max);
            leaks.extend((state == SegmentState::Leaked).then_some(*id));
        }
        Ok(leaks)
    }
}

async fn delete_all(bucket: &Owned<'_>, ids: Vec<SegmentId>) -> Result<u64> {
    let mut deletions = futures::stream::iter(ids)
        .map(|id| async move { (id, bucket.delete(&id.object_name()).await) })
        .buffer_unordered(DELETES)
        // Without the box, the compiler cannot prove that the operation is `Send`.
        .boxed();
    let mut deleted = 0;
    while let Some((id, outcome)) = deletions.next().await {
        outcome.map_err(|error| {
            Error::new(format!(
                "{} could not be deleted: {error}",
                id.object_name()
            ))
            .hint(format!(
                "{} deleted before this error; run the command again",
                plural(deleted, "object was", "objects were")
            ))
        })?;
        deleted += 1;
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_counts_the_objects_that_it_does_not_name() {
        let mut found = GcReport::default();
        for id in 0..5 {
            found.add_foreign(format!("ab/{id}.txt"), 2);
            found.add_segment(SegmentId(id), 10, SegmentState::Leaked, 2);
            found.add_segment(SegmentId(id + 100), 1, SegmentState::Unknown, 2);
        }
        let named = [found.foreign.len(), found.unknown.len(), found.leaks.len()];
        let totals = [found.foreign_total, found.unknown_total, found.leaks_total];
        assert_eq!((named, totals), ([2; 3], [5; 3]));
        assert_eq!((found.leaked_bytes, found.kept_bytes), (50, 55));
    }
}
