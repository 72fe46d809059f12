//! Collects the body of a response.

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::{GetResult, GetResultPayload};

use crate::cache::direct_write::{Download, UNCACHED_BYTES_MIN};

/// Like [`GetResult::bytes`]. The disk tier can write a large body without copying it again.
pub(crate) async fn collect(found: GetResult) -> object_store::Result<Bytes> {
    let length = (found.range.end - found.range.start) as usize;
    match found.payload {
        GetResultPayload::Stream(mut pieces) if length >= UNCACHED_BYTES_MIN => {
            let first = pieces.try_next().await?.unwrap_or_default();
            if first.len() >= length {
                return Ok(first);
            }
            let mut download = Download::new(length);
            download.push(&first);
            drop(first);
            while let Some(piece) = pieces.try_next().await? {
                download.push(&piece);
            }
            Ok(download.finish())
        }
        _ => found.bytes().await,
    }
}
