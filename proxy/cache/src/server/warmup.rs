//! A member's side of [`crate::warmup`].

use std::io;
use std::sync::Arc;

use blockstore::store::warmup::Action;
use heliofs_proto::ids::SegmentId;

use super::cache::Key;
use super::reading::{Held, ReadError};
use super::{Server, Volume};

/// Returns the length of the object if the range is on disk afterwards.
pub(super) async fn apply(
    server: Arc<Server>,
    volume: &Arc<Volume>,
    segment: SegmentId,
    range: u32,
    action: Action,
) -> Result<Option<u64>, ReadError> {
    let bucket = volume.bucket_number();
    let key = Key {
        bucket,
        segment,
        range,
    };
    if action == Action::Fill {
        if let Held::Arriving(flight) = server.hold(volume, segment, range).await? {
            flight.landed().await?;
        }
        // Data that was used only once may get no more than a quarter of a full cache.
        server.cache.protect(&key);
    }
    let found = tokio::task::spawn_blocking(move || {
        if action == Action::Evict {
            server.cache.forget(bucket, segment);
        }
        server
            .cache
            .find(&key)
            .map(|(_, object_bytes)| object_bytes)
    });
    Ok(found.await.map_err(io::Error::other)?)
}
