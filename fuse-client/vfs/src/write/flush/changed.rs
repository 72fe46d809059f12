//! Leaves the sectors of mapped pages out of a commit that the file has already.
//!
//! The kernel writes whole pages, while SQLite changes a few bytes in each of several pages of its
//! index for every transaction. Such a commit holds only if the file still has the content that it
//! was compared with. Otherwise it is rejected, and the whole pages follow.

use std::ops::Range;

use blockstore::SegmentStore;
use bytes::Bytes;
use heliofs_proto::v1;

use crate::file::buffer::extents::{ExtentMap, Source};
use crate::file::inode::Content;

/// Each changed run of sectors becomes an extent.
const SECTOR: usize = 512;

/// A larger file could be cut into too many extents.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The same commit with only the sectors that differ from `content`. `None`: it must stay whole.
pub(super) fn only_changed(
    commit: &v1::FileCommit,
    content: &Content,
    store: &SegmentStore,
) -> Option<v1::FileCommit> {
    let is_mapped = commit.uid.is_none() && commit.base_seq.is_none();
    if !is_mapped || content.size > FILE_BYTES_MAX || commit.size_min > content.size {
        return None;
    }
    let (mut extents, mut bytes) = (Vec::new(), 0);
    for (index, whole) in commit.extents.iter().enumerate() {
        // A read reports what cannot be decrypted, and whole pages need no comparison.
        let plain = store.decrypt_inline(whole.clone()).ok()?;
        let written = (plain.segment == 0).then_some(plain.inline_bytes)?;
        let mut differs = differing(&content.extents, store, whole.offset, &written)?;
        if index + 1 == commit.extents.len() && extents.is_empty() && !differs.contains(&true) {
            // A commit without data would leave the file's time alone.
            *differs.first_mut()? = true;
        }
        for run in runs(&differs, written.len()) {
            let mut part = v1::Extent {
                offset: whole.offset + run.start as u64,
                length: run.len() as u64,
                inline_bytes: written.slice(run),
                ..v1::Extent::default()
            };
            if whole.is_encrypted_inline() {
                part = store.encrypt_inline(part).ok()?;
            }
            bytes += part.length;
            extents.push(part);
        }
    }
    let is_smaller = bytes < commit.extents.iter().map(|it| it.length).sum();
    is_smaller.then(|| v1::FileCommit {
        extents,
        base_seq: Some(content.data_seq),
        ..commit.clone()
    })
}

/// For each sector of `written`, whether the file may have other bytes there.
fn differing(
    known: &ExtentMap,
    store: &SegmentStore,
    offset: u64,
    written: &[u8],
) -> Option<Vec<bool>> {
    let mut differs = vec![false; written.len().div_ceil(SECTOR)];
    for part in known.plan(offset..offset + written.len() as u64).ok()? {
        let bytes = match (known.encrypted(&part), part.source) {
            (Some(extent), _) => store.decrypt_inline(extent).ok()?.inline_bytes,
            (None, Source::Inline(bytes)) => bytes,
            // A hole has no space yet, and the bytes of a frame are in the bucket.
            (None, Source::Hole | Source::Frame(_)) => Bytes::new(),
        };
        let start = (part.offset - offset) as usize;
        let (mut at, part_end) = (start, start + part.length as usize);
        while at < part_end {
            let end = (at + 1).next_multiple_of(SECTOR).min(part_end);
            differs[at / SECTOR] |= bytes.get(at - start..end - start) != Some(&written[at..end]);
            at = end;
        }
    }
    Some(differs)
}

/// The bytes of each run of sectors that differ, out of `length` in all.
fn runs(differs: &[bool], length: usize) -> Vec<Range<usize>> {
    let (mut runs, mut at) = (Vec::new(), 0);
    for run in differs.chunk_by(|one, next| one == next) {
        let end = length.min(at + run.len() * SECTOR);
        runs.extend(run[0].then_some(at..end));
        at = end;
    }
    runs
}
