//! What gc, fsck and compact share: all segments of a volume, what the metadata says of ids, which files name them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blockstore::object::backend::layout::Layout;
use blockstore::{Bucket, StoreError, StoreOptions};
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::{self, SegmentState, maintain::Ask, maintained::Answer};
use heliofs_sdk::{Error, Result};
use meta_client::Session;

/// Segments per question.
pub(crate) const PAGE: u32 = 4096;

pub(crate) fn other_answer() -> Error {
    Error::new("the cluster sent an unexpected response")
        .hint("check that the metadata nodes run a compatible release")
}

/// The volume's bucket, known to be the right one: every command that believes a listing begins here.
pub async fn bucket(storage: &v1::StorageConfig, volume: &str) -> Result<Bucket> {
    let options = StoreOptions {
        deadline: Duration::from_secs(30),
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    let bucket = Bucket::open(storage, volume, &options)?;
    check_marker(&bucket, storage).await?;
    Ok(bucket)
}

/// Each shard by itself, or why it cannot be opened or does not have the volume's marker.
pub(crate) async fn marked_shards(
    storage: &v1::StorageConfig,
    volume: &str,
    options: &StoreOptions,
) -> Vec<Result<Bucket, StoreError>> {
    let count = Layout::of(&storage.storage).shards as usize;
    let each = (0..count).map(|index| async move {
        let shard = Bucket::open_shard(storage, index, volume, options)?;
        shard.check_owner().await?;
        Ok(shard)
    });
    futures::future::join_all(each).await
}

/// Whether the bucket is still this volume's.
async fn check_marker(bucket: &Bucket, storage: &v1::StorageConfig) -> Result<()> {
    bucket
        .check_marker(&storage.uuid)
        .await
        .map_err(|error| match error {
            StoreError::NotFound { .. } => Error::new(format!(
                "the bucket {} does not hold the volume: its marker object is missing; nothing was changed",
                storage.bucket
            ))
            .hint("`heliofs config` shows the bucket that the volume expects"),
            another @ StoreError::AlreadyExists { .. } => Error::new(another)
                .hint("the bucket may have been restored or copied from elsewhere; `heliofs config` shows the bucket that the volume expects"),
            other => Error::from(other),
        })
}

/// Reads the segments that extents refer to, in ascending order and a page at a time.
pub(crate) struct Live<'a> {
    session: &'a Session,
    /// `None` after the last page.
    after: Option<u64>,
}

impl<'a> Live<'a> {
    pub(crate) fn after(session: &'a Session, id: u64) -> Self {
        Self {
            session,
            after: Some(id),
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.after.is_none()
    }

    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<v1::Segment>>> {
        let Some(after) = self.after else {
            return Ok(None);
        };
        let page = list(self.session, after, PAGE).await?;
        self.after = (!page.end).then(|| page.segments.last().map_or(after, |it| it.id));
        Ok(Some(page.segments))
    }
}

async fn list(session: &Session, after: u64, segments_max: u32) -> Result<v1::SegmentPage> {
    let ask = Ask::ListSegments(v1::ListSegments {
        after,
        segments_max,
        ..v1::ListSegments::default()
    });
    match session.maintain(ask).await? {
        Answer::Segments(page) => Ok(page),
        _ => Err(other_answer()),
    }
}

/// The record of a segment, if extents refer to it.
pub(crate) async fn record(session: &Session, id: u64) -> Result<Option<v1::Segment>> {
    let page = list(session, id.saturating_sub(1), 1).await?;
    Ok(page.segments.into_iter().find(|segment| segment.id == id))
}

/// What the metadata knows of ids, in their order; at most [`PAGE`] of them.
pub(crate) async fn states(session: &Session, ids: &[u64]) -> Result<Vec<SegmentState>> {
    let ask = Ask::CheckSegments(v1::CheckSegments { ids: ids.to_vec() });
    let Answer::States(states) = session.maintain(ask).await? else {
        return Err(other_answer());
    };
    if states.states.len() != ids.len() {
        return Err(other_answer());
    }
    Ok(states.states().collect())
}

/// Who names segments: per segment the files and their extents.
pub(crate) async fn users(
    session: &Session,
    segments: &BTreeSet<u64>,
) -> Result<BTreeMap<u64, Vec<(u64, v1::Extent)>>> {
    let mut users: BTreeMap<u64, Vec<(u64, v1::Extent)>> = BTreeMap::new();
    each_extent(session, segments, |ino, extent| {
        users.entry(extent.segment).or_default().push((ino, extent));
    })
    .await?;
    Ok(users)
}

/// Shows all extents that name one of `segments`, or any if that is empty, to `see`, each with its file.
pub(crate) async fn each_extent(
    session: &Session,
    segments: &BTreeSet<u64>,
    see: impl FnMut(u64, v1::Extent),
) -> Result<()> {
    let ask = v1::FindExtents {
        segments: segments.iter().copied().collect(),
        ..v1::FindExtents::default()
    };
    find_extents(session, ask, see).await
}

/// Shows the extents of all pages of a search to `see`, each with its file.
pub(crate) async fn find_extents(
    session: &Session,
    mut ask: v1::FindExtents,
    mut see: impl FnMut(u64, v1::Extent),
) -> Result<()> {
    loop {
        let Answer::Extents(page) = session.maintain(Ask::FindExtents(ask.clone())).await? else {
            return Err(other_answer());
        };
        for placed in page.extents {
            if let Some(extent) = placed.extent {
                see(placed.ino, extent);
            }
        }
        if page.end {
            return Ok(());
        }
        (ask.from_ino, ask.from_offset) = (page.next_ino, page.next_offset);
    }
}

/// The segment that an object's name below the volume's prefix says; `None`: no segment's name.
pub(crate) fn parse_name(name: &str) -> Option<SegmentId> {
    let (_, digits) = name.split_once('/')?;
    let id = SegmentId(u64::from_str_radix(digits, 16).ok()?);
    (id.object_name() == name).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_segment_s_own_name_names_it() {
        assert_eq!(parse_name("ab/00000000000001ab"), Some(SegmentId(0x1ab)));
        for other in [
            "ab/00000000000001ac",
            "ab/1ab",
            ".heliofs-volume",
            "ab/x",
            "AB/00000000000001AB",
        ] {
            assert_eq!(parse_name(other), None, "{other}");
        }
    }
}
