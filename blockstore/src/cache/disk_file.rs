//! One file of the disk tier: a header, and a run of pages exactly as they lie in the object, their headers included.
//! Written beside its name and renamed, never synced: a torn file fails verification.
//!
//! `<cache directory>/<volume uuid>/<volume name>.<slot>/<2 hex>/<segment>-<frame>-<first page>-<pages>`, in 16, 8, 4 and 4 hex digits. A
//! process locks its slot's file `lock`. A file holds a run of pages of one frame, with their headers, as in the object. It may be
//! deleted at any time.
//!
//! | at | bytes | |
//! |---|---|---|
//! | 0 | 8 | `HELIOPG1` |
//! | 8 | 8 | segment of the first place |
//! | 16 | 4 | frame of the first place |
//! | 20 | 4 | volume id |
//! | 24 | 4 | 0 |
//! | 28 | 4 | CRC32 of bytes 0..28, then segment (8), frame (4) and first page (4) of the file's name |
//! | 32 | … | pages with headers |

use std::fs::File;
use std::io::{self, IoSlice, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use heliofs_proto::ids::{SegmentId, VolumeId};
use nix::fcntl::{FallocateFlags, fallocate};
use nix::libc::{EMFILE, ENFILE};

use super::preload;
use crate::FrameNumber;
use crate::segment::layout::{PAGE_HEADER_BYTES, PAGE_STRIDE};
use crate::segment::page::{Page, PageIdentity, page_bytes_at, take_page};

/// The file's first bytes.
const MAGIC: [u8; 8] = *b"HELIOPG1";
const HEADER_BYTES: usize = 32;

/// Allocating a smaller file ahead is not worth a system call.
const ALLOCATED_BYTES_MIN: u64 = 512 << 10;

/// Names a file of the tier: pages `[first, first + count)` of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(crate) struct RunKey {
    pub(crate) segment: SegmentId,
    pub(crate) frame: FrameNumber,
    pub(crate) first: u32,
    pub(crate) count: u32,
}

impl RunKey {
    /// `<2 hex>/<segment>-<frame>-<first>-<count>`, all hex.
    pub(super) fn path(&self, directory: &Path) -> PathBuf {
        directory
            .join(format!("{:02x}", self.segment.0 & 0xff))
            .join(format!(
                "{:016x}-{:08x}-{:04x}-{:04x}",
                self.segment.0, self.frame.0, self.first, self.count
            ))
    }

    /// The key whose file has this name.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name
            .split('-')
            .map(|part| (part.len(), u64::from_str_radix(part, 16)));
        let mut next = |length: usize| match parts.next() {
            Some((found, Ok(value))) if found == length => Some(value),
            _ => None,
        };
        let key = Self {
            segment: SegmentId(next(16)?),
            frame: FrameNumber(next(8)? as u32),
            first: next(4)? as u32,
            count: next(4)? as u32,
        };
        parts.next().is_none().then_some(key)
    }

    pub(super) fn pages(&self) -> Range<u32> {
        self.first..self.first + self.count
    }
}

/// Writes `raw`, the pages of `key`, whose headers carry `origin`. Returns the file's length.
pub(super) fn write(
    directory: &Path,
    key: &RunKey,
    origin: &PageIdentity,
    raw: &[Bytes],
) -> io::Result<u64> {
    let path = key.path(directory);
    let beside = path.with_extension("tmp");
    let mut header = [0; HEADER_BYTES];
    header[0..8].copy_from_slice(&MAGIC);
    header[8..16].copy_from_slice(&origin.segment.0.to_le_bytes());
    header[16..20].copy_from_slice(&origin.frame.0.to_le_bytes());
    header[20..24].copy_from_slice(&origin.volume.0.to_le_bytes());
    let mut sum = crc32fast::Hasher::new();
    sum.update(&header[..28]);
    // The name is part of what is summed: a file under another's name is refused.
    sum.update(&key.segment.0.to_le_bytes());
    sum.update(&key.frame.0.to_le_bytes());
    sum.update(&key.first.to_le_bytes());
    header[28..32].copy_from_slice(&sum.finalize().to_le_bytes());
    let length = HEADER_BYTES as u64 + length_of(raw);
    let create = || File::create(&beside);
    let written = create()
        .or_else(|error| match (error.kind(), beside.parent()) {
            (io::ErrorKind::NotFound, Some(parent)) => {
                std::fs::create_dir_all(parent)?;
                create()
            }
            _ => Err(error),
        })
        .and_then(|mut file| {
            allocate(&file, length);
            let chunks = std::iter::once(&header[..]).chain(raw.iter().map(|chunk| &chunk[..]));
            write_all(&mut file, &mut chunks.map(IoSlice::new).collect::<Vec<_>>())?;
            std::fs::rename(&beside, &path)
        });
    if let Err(error) = written {
        // Most likely the disk is full; what is left of the file would only make that worse.
        if let Err(left) = std::fs::remove_file(&beside)
            && left.kind() != io::ErrorKind::NotFound
        {
            tracing::debug!(path = %beside.display(), error = %left, "cannot remove a partly written cache file; it stays until the next start");
        }
        return Err(error);
    }
    Ok(length)
}

pub(super) fn length_of(chunks: &[Bytes]) -> u64 {
    chunks.iter().map(|chunk| chunk.len() as u64).sum()
}

/// Allocates a large file at once, which costs ext4 less CPU time than a delayed allocation.
fn allocate(file: &File, length: u64) {
    if length >= ALLOCATED_BYTES_MIN
        && let Err(error) = fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, length as _)
    {
        // If the disk is full or broken, the write reports it.
        tracing::trace!(%error, "cannot allocate a cache file");
    }
}

/// Writes with as few calls as possible, which lets the file system use large folios.
fn write_all(file: &mut File, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !slices.is_empty() {
        match file.write_vectored(slices) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut slices, written),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// What reading a file came to.
#[derive(Debug)]
pub(super) enum Found {
    /// Every page that was asked for, verified.
    Pages(Vec<Page>),
    /// The file is gone: evicted meanwhile, or removed by a person.
    Gone,
    /// The process or the system has too many open files.
    NoDescriptor,
    /// The file is not what it should be.
    Corrupt(String),
}

/// Reads `pages`, which lie within the run, of volume `volume`.
pub(super) fn read(directory: &Path, key: &RunKey, volume: VolumeId, pages: Range<u32>) -> Found {
    let found = File::open(key.path(directory)).and_then(|file| {
        verify(key, volume, pages, |at, length| {
            // Not zeroed: the allocator does that by giving the memory back, which costs a fault for each page.
            let mut raw = Vec::with_capacity(length);
            (&file).seek(SeekFrom::Start(at))?;
            (&file).take(length as u64).read_to_end(&mut raw)?;
            Ok(raw)
        })
    });
    match found {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Found::Gone,
        Err(error) if matches!(error.raw_os_error(), Some(EMFILE | ENFILE)) => Found::NoDescriptor,
        Err(error) => Found::Corrupt(error.to_string()),
    }
}

/// Brings the header and `pages` of `page_bytes` each into the page cache, or at least starts to.
pub(super) fn load(
    directory: &Path,
    key: &RunKey,
    pages: Range<u32>,
    page_bytes: usize,
) -> io::Result<()> {
    let file = File::open(key.path(directory))?;
    let offset_of =
        |page: u32| HEADER_BYTES + (page - key.first) as usize * (PAGE_HEADER_BYTES + page_bytes);
    preload::range(&file, offset_of(pages.start)..offset_of(pages.end))?;
    preload::range(&file, 0..Layout::FRONT_BYTES)
}

/// What the front of a file says about its pages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    /// The name in their headers.
    pub(super) origin: PageIdentity,
    first: u32,
    stride: usize,
}

impl Layout {
    /// The first page's header comes along, because it says how long the pages are.
    pub(super) const FRONT_BYTES: usize = HEADER_BYTES + PAGE_HEADER_BYTES;

    /// Checks the `front` of the file of `key`. The error says what is wrong with it.
    pub(super) fn parse(key: &RunKey, volume: VolumeId, front: &[u8]) -> Result<Self, String> {
        let Some((header, page_header)) = front.split_at_checked(HEADER_BYTES) else {
            return Err("its header is truncated".to_owned());
        };
        let word = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("4 bytes"));
        let mut sum = crc32fast::Hasher::new();
        sum.update(&header[..28]);
        sum.update(&key.segment.0.to_le_bytes());
        sum.update(&key.frame.0.to_le_bytes());
        sum.update(&key.first.to_le_bytes());
        if header[0..8] != MAGIC || sum.finalize() != word(28) || word(20) != volume.0 {
            return Err("its header is invalid".to_owned());
        }
        let origin = PageIdentity {
            volume,
            segment: SegmentId(u64::from(word(12)) << 32 | u64::from(word(8))),
            frame: FrameNumber(word(16)),
        };
        let page_bytes = page_bytes_at(page_header).ok_or("no page follows its header")?;
        Ok(Self {
            origin,
            first: key.first,
            stride: PAGE_HEADER_BYTES + page_bytes,
        })
    }

    /// Whether its pages may be those of an unencoded frame.
    pub(super) fn has_plain_stride(&self) -> bool {
        self.stride == PAGE_STRIDE
    }

    /// Where the header of a page is in the file.
    pub(super) fn offset_of(&self, page: u32) -> u64 {
        HEADER_BYTES as u64 + u64::from(page - self.first) * self.stride as u64
    }

    /// Reads `pages` with `read_at`, which returns up to so many bytes at an offset.
    pub(super) fn read(
        &self,
        pages: &Range<u32>,
        read_at: impl FnOnce(u64, usize) -> io::Result<Vec<u8>>,
    ) -> io::Result<Bytes> {
        let mut raw = read_at(self.offset_of(pages.start), pages.len() * self.stride)?;
        // A small file's bytes must not keep a whole page of memory.
        raw.shrink_to_fit();
        Ok(raw.into())
    }
}

/// Checks a file's header and `pages`. `read_at` returns up to so many bytes at an offset.
fn verify(
    key: &RunKey,
    volume: VolumeId,
    pages: Range<u32>,
    read_at: impl Fn(u64, usize) -> io::Result<Vec<u8>>,
) -> io::Result<Found> {
    let layout = match Layout::parse(key, volume, &read_at(0, Layout::FRONT_BYTES)?) {
        Ok(layout) => layout,
        Err(detail) => return Ok(Found::Corrupt(detail)),
    };
    let mut raw = layout.read(&pages, read_at)?;
    let mut found = Vec::with_capacity(pages.len());
    for page in pages {
        match take_page(&mut raw, &layout.origin, page) {
            Ok(page) => found.push(page),
            Err(fault) => return Ok(Found::Corrupt(format!("page {page}: {fault}"))),
        }
    }
    Ok(Found::Pages(found))
}
