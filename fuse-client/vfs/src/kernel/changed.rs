//! Finds what a program has changed in the mapped pages that the kernel writes back for an unlock.
//!
//! The kernel writes whole pages. SQLite changes a few bytes in each of several pages of its index
//! for every transaction. The grant of the lock has brought the known content up to date, so a
//! sector that equals it needs no commit.

use std::ops::Range;

use blockstore::SegmentStore;
use bytes::Bytes;

use crate::file::buffer::extents::{ExtentMap, Source};
use crate::file::inode::FileState;

/// Each changed run of sectors becomes an extent.
const SECTOR: usize = 512;

/// A larger file could be cut into too many extents.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The parts of `pages` that may differ from the file at `offset`. `None`: it was not compared.
pub(super) fn changed_parts(
    state: &FileState,
    store: &SegmentStore,
    offset: u64,
    pages: &[u8],
) -> Option<Vec<Range<usize>>> {
    let range = offset..offset.checked_add(pages.len() as u64)?;
    let content = state
        .content
        .as_ref()
        .filter(|_| state.mapping.unlocks > 0)?;
    let mut is_buffered = false;
    state
        .data
        .pieces()
        .visit(range.clone(), |_, _| is_buffered = true);
    if is_buffered || content.size > FILE_BYTES_MAX || range.end > content.size {
        return None;
    }
    let mut differs = vec![false; pages.len().div_ceil(SECTOR)];
    for (part, known) in in_memory(&content.extents, store, range)? {
        let start = (part.start - offset) as usize;
        let mut at = start;
        while at < (part.end - offset) as usize {
            let end = (at + 1)
                .next_multiple_of(SECTOR)
                .min((part.end - offset) as usize);
            let known = known
                .as_ref()
                .and_then(|it| it.get(at - start..end - start));
            differs[at / SECTOR] |= known != Some(&pages[at..end]);
            at = end;
        }
    }
    let (mut parts, mut at) = (Vec::new(), 0);
    for run in differs.chunk_by(|one, next| one == next) {
        let end = pages.len().min(at + run.len() * SECTOR);
        parts.extend(run[0].then_some(at..end));
        at = end;
    }
    Some(parts)
}

/// The parts of `range`, with their bytes unless those are in the bucket.
fn in_memory(
    extents: &ExtentMap,
    store: &SegmentStore,
    range: Range<u64>,
) -> Option<Vec<(Range<u64>, Option<Bytes>)>> {
    let parts = extents.plan(range).ok()?.into_iter().map(|part| {
        let bytes = match (extents.encrypted(&part), part.source) {
            // A read reports the damage, and this write replaces it.
            (Some(extent), _) => store.decrypt_inline(extent).ok().map(|it| it.inline_bytes),
            (None, Source::Hole) => Some(vec![0; part.length as usize].into()),
            (None, Source::Inline(bytes)) => Some(bytes),
            (None, Source::Frame(_)) => None,
        };
        (part.offset..part.offset + part.length, bytes)
    });
    Some(parts.collect())
}
