//! The rows of the table, and the volume that they share.
//!
//! Where an operation needs a metadata cluster, its row makes the same calls to the bucket.

mod backup;
mod bucket_move;
mod fence;
mod proxy;
mod replica;
mod sync;
mod volume;

use blockstore::object::create_bucket;
use blockstore::{Bucket, EncodedSegment, FrameRange, SegmentBuilder, StoreOptions};
use bytes::Bytes;
use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::v1::StorageConfig;

use crate::server::Server;
use crate::table::Outcome;

pub(crate) const PREFIX: &str = "vol";
const VOLUME: VolumeId = VolumeId(7);
const UUID: &str = "000102030405060708090a0b0c0d0e0f";

/// It has no access key, because the server supplies one that can expire.
pub(crate) fn storage(server: &Server, bucket: &str) -> StorageConfig {
    StorageConfig {
        storage: "s3".to_owned(),
        bucket: server.url(bucket),
        uuid: UUID.to_owned(),
        sse: "AES256".to_owned(),
        ..StorageConfig::default()
    }
}

pub(crate) fn open(server: &Server, bucket: &str) -> Outcome<Bucket> {
    Ok(Bucket::open(
        &storage(server, bucket),
        PREFIX,
        &StoreOptions::default(),
    )?)
}

/// Creates a bucket with the volume's marker and these segments.
async fn populate(server: &Server, bucket: &str, segments: &[u64]) -> Outcome {
    create_bucket(&storage(server, bucket), &StoreOptions::default()).await?;
    open(server, bucket)?.claim_marker(UUID).await?;
    for &id in segments {
        server.insert(&path(bucket, id), object(id));
    }
    Ok(())
}

fn path(bucket: &str, id: u64) -> String {
    format!("{bucket}/{PREFIX}/{}", SegmentId(id).object_name())
}

fn data(id: u64) -> Bytes {
    format!("the data of segment {id}").into()
}

/// A segment, and where its [`data`] is.
fn segment(id: u64) -> (EncodedSegment, FrameRange) {
    let mut builder = SegmentBuilder::new(VOLUME, SegmentId(id));
    let range = FrameRange {
        segment: SegmentId(id),
        frame: builder.add_frame(vec![data(id)]).unwrap(),
        offset: 0,
        length: data(id).len() as u32,
    };
    (builder.finish(), range)
}

fn object(id: u64) -> Bytes {
    segment(id).0.to_bytes()
}
