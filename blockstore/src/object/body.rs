//! Collects the body of a response.

use std::mem::MaybeUninit;
use std::ptr::NonNull;

use bytes::Bytes;
use futures::TryStreamExt;
use nix::sys::mman::{MmapAdvise, madvise};
use object_store::{GetResult, GetResultPayload};

/// Smaller bodies cause too few page faults to matter.
const PREFAULTED_BYTES_MIN: usize = 512 << 10;

/// A multiple of every common page size. Shorter ranges are not worth a system call.
const MAPPED_BYTES: usize = 64 << 10;

/// Like [`GetResult::bytes`], with fewer page faults for a large body.
pub(crate) async fn collect(found: GetResult) -> object_store::Result<Bytes> {
    let length = (found.range.end - found.range.start) as usize;
    match found.payload {
        GetResultPayload::Stream(mut pieces) if length >= PREFAULTED_BYTES_MIN => {
            let first = pieces.try_next().await?.unwrap_or_default();
            if first.len() >= length {
                return Ok(first);
            }
            let mut body = Vec::with_capacity(length);
            append(&mut body, &first);
            drop(first);
            while let Some(piece) = pieces.try_next().await? {
                append(&mut body, &piece);
            }
            Ok(body.into())
        }
        _ => found.bytes().await,
    }
}

fn append(body: &mut Vec<u8>, piece: &[u8]) {
    body.reserve(piece.len());
    prefault(&mut body.spare_capacity_mut()[..piece.len()]);
    body.extend_from_slice(piece);
}

/// Maps most of `target` with one call, which costs half as much as a fault for each page.
#[allow(unsafe_code, reason = "mincore and madvise take an address")]
fn prefault(target: &mut [MaybeUninit<u8>]) {
    let skipped = target.as_ptr().addr().wrapping_neg() % MAPPED_BYTES;
    let aligned = target.get_mut(skipped..);
    let Some(aligned) = aligned.filter(|it| it.len() >= MAPPED_BYTES) else {
        return;
    };
    let (length, start) = (aligned.len(), NonNull::from(aligned).cast());
    let mut is_mapped = 0;
    // SAFETY: the page is part of `target`, and the call writes one byte for it.
    let asked = unsafe { nix::libc::mincore(start.as_ptr(), 1, &raw mut is_mapped) };
    // The allocator often returns memory that is still mapped, which the advice would walk in vain.
    if asked == 0 && is_mapped & 1 == 1 {
        return;
    }
    // SAFETY: the range is part of `target`, and this advice does not change any content.
    if let Err(error) = unsafe { madvise(start, length, MmapAdvise::MADV_POPULATE_WRITE) } {
        // It needs Linux 5.14.
        tracing::trace!(%error, "cannot map a buffer ahead");
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use object_store::ObjectStoreExt;
    use object_store::memory::InMemory;

    use super::*;

    #[tokio::test]
    async fn a_large_body_is_joined_from_its_pieces() {
        let length = 2 * PREFAULTED_BYTES_MIN + 1;
        let data: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
        let (store, path) = (InMemory::new(), "object".into());
        store.put(&path, data.clone().into()).await.unwrap();
        let mut found = store.get(&path).await.unwrap();
        let pieces: Vec<_> = data.chunks(200_000).map(Bytes::copy_from_slice).collect();
        found.payload = GetResultPayload::Stream(futures::stream::iter(pieces).map(Ok).boxed());
        assert!(collect(found).await.unwrap() == data);
    }
}
