//! Dirty segments: two members have them on disk, and the bucket may lack them. The volume's cluster lists them from their commit
//! until somebody has seen them in the bucket.

use blockstore::{Bucket, Kind, StoreError};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::{DirtySegments, SettleDirtyRequest};
use meta_client::{ClusterError, Region};

/// Header of a PUT that hands over a whole object: [`FIRST`] or [`SECOND`].
pub(crate) const ROLE: &str = "x-heliofs-writeback";
/// This holder uploads it.
pub(crate) const FIRST: &str = "first";
/// This holder uploads it if the first does not.
pub(crate) const SECOND: &str = "second";
/// Header of that PUT: the other holder's address.
pub(crate) const PARTNER: &str = "x-heliofs-partner";
/// Header of its answer: tells processes apart, since two addresses may lead to one disk.
pub(crate) const HOLDER: &str = "x-heliofs-holder";
/// In the place of a segment in a path: the list of those that a member holds.
pub(crate) const LIST: &str = "dirty";

/// The end of an object, with its footer's checksum.
const TAIL_BYTES: u64 = 64;

/// Segments that are looked for in the bucket at once.
const LOOKS_MAX: usize = 16;

/// The last bytes of a segment in the bucket; `None`: it is not there.
pub(crate) async fn tail(bucket: &Bucket, segment: SegmentId) -> Result<Option<Bytes>, StoreError> {
    match bucket.get_tail(&segment.object_name(), TAIL_BYTES).await {
        Ok(tail) => Ok(Some(tail).filter(|tail| !tail.is_empty())),
        // Keys that may not list are refused what is missing.
        Err(error) if matches!(error.kind(), Kind::NotFound | Kind::Denied) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Tells the cluster that nobody is to wait for these segments any more. Returns the oldest of those that are left.
pub async fn settle(region: &Region, settled: Vec<u64>) -> Result<DirtySegments, ClusterError> {
    let ask = SettleDirtyRequest {
        volume: region.volume.clone(),
        settled,
        segment: 0,
    };
    region.cluster.settle_dirty(ask).await
}

/// The answer lists this segment if it is dirty.
pub async fn ask_for(region: &Region, segment: SegmentId) -> Result<DirtySegments, ClusterError> {
    let ask = SettleDirtyRequest {
        volume: region.volume.clone(),
        settled: Vec::new(),
        segment: segment.0,
    };
    region.cluster.settle_dirty(ask).await
}

/// Settles the oldest dirty segments, as far as the bucket has them: their holders may have ended before they were committed.
pub fn settle_uploaded<'a>(
    region: &'a Region,
    bucket: &'a Bucket,
) -> BoxFuture<'a, Result<(), ClusterError>> {
    Box::pin(async move {
        let listed = settle(region, Vec::new()).await?.segments;
        for segments in listed.chunks(LOOKS_MAX) {
            let looks = segments.iter().copied().map(|segment| async move {
                matches!(tail(bucket, SegmentId(segment)).await, Ok(Some(_))).then_some(segment)
            });
            let found: Vec<u64> = join_all(looks).await.into_iter().flatten().collect();
            if found.is_empty() {
                break;
            }
            settle(region, found).await?;
        }
        Ok(())
    })
}
