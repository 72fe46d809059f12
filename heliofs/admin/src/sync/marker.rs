//! Keeps a copy from replacing the marker that identifies a volume's bucket.

use blockstore::object::PlainObject;
use bytes::Bytes;

use super::place::{PIECE, Place, Trouble};

pub(super) async fn read(place: &Place, marker: &PlainObject) -> Result<Bytes, Trouble> {
    let reader = place.open(&marker.key, marker.bytes, None).await?;
    reader.read(0, reader.bytes().min(PIECE), None).await
}

/// Returns `None` for a damaged marker.
pub(super) fn uuid(content: &[u8]) -> Option<String> {
    let marker: serde_json::Value = serde_json::from_slice(content).ok()?;
    marker["uuid"].as_str().map(str::to_owned)
}

/// Whether the `existing` marker must stay, in which case this logs a warning. A replica bucket has
/// a uuid of its own, and its mounts would reject it with the marker of the `source`.
pub(super) fn stays(key: &str, existing: &[u8], source: &[u8]) -> bool {
    let stays = uuid(existing).is_some_and(|it| Some(it) != uuid(source));
    if stays {
        tracing::warn!(key, "DST keeps its volume marker, which has another uuid");
    }
    stays
}
