//! A volume whose objects a member serves, and where these come from.

use std::sync::Arc;

use blockstore::segment::part::check_part;
use blockstore::{Bucket, Kind, StoreError};
use bytes::Bytes;
use heliofs_proto::ids::{SegmentId, VolumeId};

use super::cache::bucket_number;
use super::flight::Flight;
use super::gate::Gate;
use crate::ranges::{RANGE_BYTES, start_of};

/// See the module.
#[derive(Debug)]
pub struct Volume {
    /// As people know it.
    pub name: String,
    /// The id that its objects name.
    pub id: VolumeId,
    /// The region's own bucket.
    pub own: Bucket,
    /// Who may read it here.
    pub gate: Arc<Gate>,
    /// At a mirror with a bucket of its own: the source's, and its uuid.
    pub second: Option<(Bucket, String)>,
}

impl Volume {
    /// What mounts may call it: the buckets' uuids, since two clusters may have volumes of one name.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let second = self.second.iter().map(|(_, uuid)| uuid.as_str());
        [self.name.as_str(), self.own.uuid()]
            .into_iter()
            .chain(second)
    }

    /// Under which number its objects lie on disk.
    pub(super) fn bucket_number(&self) -> u128 {
        bucket_number(self.own.uuid())
    }

    /// Brings a range.
    pub(super) async fn fetch(
        &self,
        segment: SegmentId,
        range: u32,
        flight: &Flight,
    ) -> Result<(), StoreError> {
        let name = segment.object_name();
        let bytes = start_of(range)..start_of(range) + RANGE_BYTES;
        let take = |object_bytes: u64, piece: Bytes| flight.take(object_bytes, piece);
        let own = self.own.pass_on(&name, bytes.clone(), &take).await;
        match (own, &self.second) {
            // Not copied yet. What was deleted half-way is not begun again: pieces would come twice.
            (Err(error), Some((second, _)))
                if error.kind() == Kind::NotFound && !flight.has_begun() =>
            {
                second.pass_on(&name, bytes, &take).await
            }
            (own, _) => own,
        }
    }

    /// Whether the bytes of a range are what was written.
    pub(super) fn is_sound(
        &self,
        segment: SegmentId,
        range: u32,
        bytes: &Bytes,
        object_bytes: u64,
    ) -> bool {
        let checked = check_part(bytes, start_of(range), object_bytes, self.id, segment);
        if let Err(fault) = &checked {
            tracing::warn!(volume = self.name, segment = segment.0, range, %fault, "a range failed verification and is not cached");
        }
        checked.is_ok()
    }
}
