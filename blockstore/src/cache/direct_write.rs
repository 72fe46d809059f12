//! Writes a download to a cache file with direct I/O, which saves its copy into the page cache.
//!
//! The disk reads the download's own buffer. That requires each byte to have the same offset within
//! a block in memory as in the file, so [`Download`] leaves room for the file's header.

use std::fs::File;
use std::io::{self, IoSlice, Seek, Write};
use std::mem::MaybeUninit;
use std::ptr::NonNull;

use bytes::Bytes;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::mman::{MmapAdvise, madvise};

use super::disk_file::HEADER_BYTES;

/// A multiple of the sector size of common disks.
const BLOCK_BYTES: usize = 4096;

/// Smaller files stay in the page cache. Writing each one out by itself would cost the disk more
/// than their memory is worth.
pub(crate) const UNCACHED_BYTES_MIN: usize = 512 << 10;

/// A multiple of every common page size. Shorter ranges are not worth a system call.
const MAPPED_BYTES: usize = 64 << 10;

#[repr(C, align(4096))]
struct Block([u8; BLOCK_BYTES]);

/// Joins the pieces of a response.
pub(crate) struct Download {
    buffer: Vec<u8>,
    start: usize,
}

impl Download {
    /// More than `length` bytes may follow, but they may then be unaligned.
    pub(crate) fn new(length: usize) -> Self {
        let mut buffer: Vec<u8> = Vec::with_capacity(length + BLOCK_BYTES);
        let start = HEADER_BYTES.wrapping_sub(buffer.as_ptr().addr()) % BLOCK_BYTES;
        buffer.resize(start, 0);
        Self { buffer, start }
    }

    pub(crate) fn push(&mut self, piece: &[u8]) {
        self.buffer.reserve(piece.len());
        prefault(&mut self.buffer.spare_capacity_mut()[..piece.len()]);
        self.buffer.extend_from_slice(piece);
    }

    pub(crate) fn finish(self) -> Bytes {
        Bytes::from(self.buffer).slice(self.start..)
    }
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

/// Writes `header` and `data` to an empty file, and waits for the disk. Returns false, and leaves
/// the file empty, if the data is not aligned or the file system does not support this.
pub(super) fn write(mut file: &File, header: &[u8; HEADER_BYTES], data: &[u8]) -> io::Result<bool> {
    let is_aligned = data.as_ptr().addr() % BLOCK_BYTES == HEADER_BYTES;
    let split = data.split_at_checked(BLOCK_BYTES - HEADER_BYTES);
    let Some((front, rest)) = split.filter(|_| is_aligned) else {
        return Ok(false);
    };
    let (middle, back) = rest.split_at(rest.len() - rest.len() % BLOCK_BYTES);
    let mut first = Block([0; BLOCK_BYTES]);
    first.0[..HEADER_BYTES].copy_from_slice(header);
    first.0[HEADER_BYTES..].copy_from_slice(front);

    let written = fcntl(file, FcntlArg::F_SETFL(OFlag::O_DIRECT))
        .map_err(io::Error::from)
        .and_then(|_| file.write_vectored(&[&first.0, middle].map(IoSlice::new)));
    fcntl(file, FcntlArg::F_SETFL(OFlag::empty()))?;
    if matches!(written, Ok(length) if length == BLOCK_BYTES + middle.len()) {
        file.write_all(back)?;
        return Ok(true);
    }
    // If the disk is full or broken, the buffered write reports it.
    tracing::trace!(?written, "cannot write a cache file with direct I/O");
    file.set_len(0)?;
    file.rewind()?;
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::path::PathBuf;

    use futures::StreamExt;
    use heliofs_proto::ids::{SegmentId, VolumeId};
    use object_store::memory::InMemory;
    use object_store::{GetResultPayload, ObjectStoreExt};

    use super::*;
    use crate::FrameNumber;
    use crate::cache::disk_file::{self, Io, RunKey};
    use crate::segment::page::PageIdentity;

    const HEADER: [u8; HEADER_BYTES] = [7; HEADER_BYTES];

    /// A response that has arrived in pieces.
    async fn download(length: usize) -> Bytes {
        let data: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
        let (store, path) = (InMemory::new(), "object".into());
        store.put(&path, data.clone().into()).await.unwrap();
        let mut found = store.get(&path).await.unwrap();
        let pieces: Vec<_> = data.chunks(200_000).map(Bytes::copy_from_slice).collect();
        found.payload = GetResultPayload::Stream(futures::stream::iter(pieces).map(Ok).boxed());
        let joined = crate::object::body::collect(found).await.unwrap();
        assert!(joined == data);
        joined
    }

    /// The directory of the test program, because `/tmp` may not be on a disk.
    fn on_disk() -> PathBuf {
        std::env::current_exe().unwrap().parent().unwrap().into()
    }

    fn empty_file() -> File {
        tempfile::tempfile_in(on_disk()).unwrap()
    }

    fn content(mut file: File) -> Vec<u8> {
        let mut content = Vec::new();
        file.rewind().unwrap();
        file.read_to_end(&mut content).unwrap();
        content
    }

    /// Whether the file system takes a direct write of one block at `offset`.
    fn takes_block_at(offset: u64) -> bool {
        use std::os::unix::fs::FileExt;
        let (file, block) = (empty_file(), Block([0; BLOCK_BYTES]));
        fcntl(&file, FcntlArg::F_SETFL(OFlag::O_DIRECT)).is_ok()
            && file.write_all_at(&block.0, offset).is_ok()
    }

    #[tokio::test]
    async fn a_download_is_written_exactly_wherever_it_ends() {
        if !takes_block_at(0) {
            return eprintln!("skipped: the file system has no direct I/O");
        }
        for extra in [0, 1, HEADER_BYTES, BLOCK_BYTES - 1] {
            let data = download(300 * BLOCK_BYTES - HEADER_BYTES + extra).await;
            let file = empty_file();
            assert!(write(&file, &HEADER, &data).unwrap());
            assert!(content(file) == [&HEADER[..], &data].concat());
        }
    }

    #[tokio::test]
    async fn a_cache_file_is_the_same_whichever_way_it_is_written() {
        if !takes_block_at(0) {
            return eprintln!("skipped: the file system has no direct I/O");
        }
        let directory = tempfile::tempdir_in(on_disk()).unwrap();
        let (segment, frame) = (SegmentId(1), FrameNumber(1));
        let (volume, first, count) = (VolumeId(1), 0, 16);
        let key = RunKey {
            segment,
            frame,
            first,
            count,
        };
        let origin = PageIdentity {
            volume,
            segment,
            frame,
        };
        let data = [download(1 << 20).await];
        let [direct, buffered] = [Io::Direct, Io::Buffered].map(|how| {
            let written = disk_file::write(directory.path(), &key, &origin, &data, how);
            let content = std::fs::read(key.path(directory.path())).unwrap();
            assert_eq!(written.unwrap(), (content.len() as u64, how));
            content
        });
        assert!(direct == buffered);
    }

    #[tokio::test]
    async fn what_cannot_be_written_directly_leaves_the_file_to_a_buffered_write() {
        let data = download(1 << 20).await;
        let mut cases = vec![(&data[..100], ""), (&data[1..], "")];
        if !takes_block_at(1) {
            // The kernel rejects this one, because the file's position is not aligned.
            cases.push((&data, "x"));
        }
        for (data, before) in cases {
            let mut file = empty_file();
            file.write_all(before.as_bytes()).unwrap();
            assert!(!write(&file, &HEADER, data).unwrap());
            file.write_all(b"odd").unwrap();
            assert_eq!(content(file), b"odd");
        }
    }
}
