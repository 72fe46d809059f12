//! One file's data as it is staged: a header that says where it belongs, then a segment. Numbers are little endian.
//!
//! `<cache directory>/<volume uuid>/staging/<16 hex>.staged`: data of one file, for `--writeback`; the name is the record's number.
//! Written as `.part`, synced, renamed, folder synced.
//!
//! | at | bytes | |
//! |---|---|---|
//! | 0 | 8 | `HELIOWBK` |
//! | 8 | 4 | length L of the header from byte 16 on |
//! | 12 | 4 | CRC32 of these L bytes |
//! | 16 | 2 | version, 1 |
//! | 18 | 2 | 0 |
//! | 20 | 4 | volume id |
//! | 24 | 8 | epoch of the volume |
//! | 32 | 8 | inode |
//! | 40 | 8 | the record's number |
//! | 48 | 8 | `data_seq` of the file when it was staged |
//! | 56 | 8 | mtime of the newest write, nanoseconds since 1970; 0: unknown |
//! | 64 | 8 | number of ranges n |
//! | 72 | 8 | seq up to which others' changes of the file were known; 0: that `data_seq` |
//! | 80 | 16 n | file offset and length of each range |
//! | 16 + L | | a segment whose id is the record's number; its frames, end to end, hold the ranges, end to end |
//!
//! The extended attribute `user.heliofs.inode` repeats the inode in 8 bytes, so that the loss of a
//! record can be reported for its file even if the header is damaged. It is optional.

use std::fs::File;
use std::io::Read;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use blockstore::segment::object::FrameEntry;
use bytes::{Buf, BufMut};

use crate::file::base::Base;

const MAGIC: &[u8; 8] = b"HELIOWBK";
const VERSION: u16 = 1;
/// Magic, length and checksum of what follows.
const PREFIX_BYTES: usize = 16;
const FIXED_BYTES: usize = 64;
/// More would be no header of ours.
const HEADER_BYTES_MAX: usize = 64 << 20;

const INODE_ATTRIBUTE: &str = "user.heliofs.inode";

/// Notes whose data a record holds, if the file system has extended attributes.
pub(super) fn label(record: &File, ino: u64) {
    let flags = rustix::fs::XattrFlags::empty();
    if let Err(error) = rustix::fs::fsetxattr(record, INODE_ATTRIBUTE, &ino.to_le_bytes(), flags) {
        tracing::debug!(%error, "cannot label a staged record with its inode");
    }
}

/// What is still known of a record that cannot be used.
#[derive(Debug)]
pub(crate) enum Remains {
    Header(Header),
    /// Only the inode whose data it held.
    Inode(u64),
    Nothing,
}

impl Remains {
    /// Looks at the record at `path`, which should belong to `volume`. Blocks.
    pub(crate) fn of(path: &Path, volume: u32) -> Self {
        let mut ino = [0; 8];
        match File::open(path).map(|mut file| Header::read(&mut file)) {
            Ok(Ok(header)) if header.volume == volume => Self::Header(header),
            Ok(Ok(_)) => Self::Nothing,
            _ if rustix::fs::getxattr(path, INODE_ATTRIBUTE, &mut ino) == Ok(8) => {
                Self::Inode(u64::from_le_bytes(ino))
            }
            _ => Self::Nothing,
        }
    }
}

/// A record that is needed, as long as one of these refers to it. Whoever only reads goes by its [`RecordFile`], which may be gone.
#[derive(Debug)]
pub struct StagedRecord(Arc<RecordFile>);

impl Deref for StagedRecord {
    type Target = Arc<RecordFile>;

    fn deref(&self) -> &Arc<RecordFile> {
        &self.0
    }
}

/// A record that is being written, or lies in the folder.
#[derive(Debug)]
pub struct RecordFile {
    number: u64,
    ino: u64,
    path: PathBuf,
    frames: OnceLock<Frames>,
    damaged: AtomicBool,
    removed: AtomicBool,
}

/// Where a record's data lies in its file.
#[derive(Debug)]
pub struct Frames {
    /// Where the segment begins.
    pub base: u64,
    /// Its frames, in the order of the data.
    pub entries: Vec<FrameEntry>,
}

impl StagedRecord {
    /// A record that is not written yet.
    pub fn new(number: u64, ino: u64, path: PathBuf) -> Self {
        Self(Arc::new(RecordFile {
            number,
            ino,
            path,
            frames: OnceLock::new(),
            damaged: AtomicBool::new(false),
            removed: AtomicBool::new(false),
        }))
    }
}

impl RecordFile {
    /// Its number; later records have greater ones.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whose data it holds.
    pub fn ino(&self) -> u64 {
        self.ino
    }

    /// Its file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// It survives a crash from now on.
    pub(super) fn written(&self, frames: Frames) {
        // A second time would be the same.
        let _again = self.frames.set(frames);
    }

    /// Whether it survives a crash.
    pub fn is_written(&self) -> bool {
        self.frames.get().is_some()
    }

    /// Where its data lies, once it is written.
    pub fn frames(&self) -> Option<&Frames> {
        self.frames.get()
    }

    /// It is about to be removed, since its bytes are safe elsewhere.
    pub(super) fn remove(&self) {
        self.removed.store(true, Ordering::Release);
    }

    /// Whether it is not needed any more.
    pub fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    /// It could not be read back. True for the first who says so.
    pub fn damage(&self) -> bool {
        !self.damaged.swap(true, Ordering::Relaxed)
    }

    /// Whether it could not be read back.
    pub fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Relaxed)
    }
}

/// Where a record belongs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    /// The volume's id.
    pub volume: u32,
    /// The volume's epoch: after a forced promotion the same seq can mean other content.
    pub epoch: u64,
    /// The file.
    pub ino: u64,
    /// The record's number, also the id of its segment.
    pub number: u64,
    /// What identified the file's content when the data was staged.
    pub base_seq: u64,
    /// Up to here all was known that other mounts had done to the file. 0 in records of an earlier release.
    pub known_seq: u64,
    /// When the newest of it was written, nanoseconds since 1970; 0: unknown.
    pub mtime: i64,
    /// File offset and length of its parts, in the order of the data.
    pub ranges: Vec<(u64, u64)>,
}

impl Header {
    /// What the data belongs over.
    pub fn base(&self) -> Base {
        Base {
            data_seq: self.base_seq,
            known_seq: self.known_seq.max(self.base_seq),
        }
    }

    /// Its bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(FIXED_BYTES + 16 * self.ranges.len());
        body.put_u16_le(VERSION);
        body.put_u16_le(0);
        body.put_u32_le(self.volume);
        for number in [self.epoch, self.ino, self.number, self.base_seq] {
            body.put_u64_le(number);
        }
        body.put_i64_le(self.mtime);
        body.put_u64_le(self.ranges.len() as u64);
        body.put_u64_le(self.known_seq);
        for (offset, length) in &self.ranges {
            body.put_u64_le(*offset);
            body.put_u64_le(*length);
        }
        let [length, sum] = [body.len() as u32, crc32fast::hash(&body)].map(u32::to_le_bytes);
        [&MAGIC[..], &length, &sum, &body].concat()
    }

    /// Reads it from the beginning of a record. Any bytes are allowed. Errors: what is wrong.
    pub fn read(from: &mut impl Read) -> Result<Self, String> {
        let cut = |error: std::io::Error| format!("the header is truncated: {error}");
        let mut prefix = [0; PREFIX_BYTES];
        from.read_exact(&mut prefix).map_err(cut)?;
        let (magic, mut prefix) = prefix.split_at(MAGIC.len());
        if magic != MAGIC {
            return Err("not a staged record".to_owned());
        }
        let (length, sum) = (prefix.get_u32_le() as usize, prefix.get_u32_le());
        if !(FIXED_BYTES..=HEADER_BYTES_MAX).contains(&length) {
            return Err(format!("invalid header length of {length} bytes"));
        }
        let mut body = vec![0; length];
        from.read_exact(&mut body).map_err(cut)?;
        if crc32fast::hash(&body) != sum {
            return Err("the header's checksum is wrong".to_owned());
        }
        let mut body = &body[..];
        let (version, _zero, volume) = (body.get_u16_le(), body.get_u16_le(), body.get_u32_le());
        if version != VERSION {
            return Err(format!(
                "this release does not support record version {version}"
            ));
        }
        let [epoch, ino, number, base_seq] = std::array::from_fn(|_| body.get_u64_le());
        let (mtime, count, known_seq) = (body.get_i64_le(), body.get_u64_le(), body.get_u64_le());
        let (table, rest) = body.as_chunks::<16>();
        if table.len() as u64 != count || !rest.is_empty() {
            return Err(format!("{count} ranges in a header of {length} bytes"));
        }
        let range = |mut bytes: &[u8]| (bytes.get_u64_le(), bytes.get_u64_le());
        let ranges: Vec<_> = table.iter().map(|bytes| range(bytes)).collect();
        let sane = |&(offset, length): &(u64, u64)| {
            length > 0 && offset.saturating_add(length) <= i64::MAX as u64
        };
        if !ranges.iter().all(sane) {
            return Err("the header has an invalid range".to_owned());
        }
        Ok(Self {
            volume,
            epoch,
            ino,
            number,
            base_seq,
            known_seq,
            mtime,
            ranges,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_read_as_it_was_written_and_no_flipped_bit_goes_unseen() {
        let header = Header {
            volume: 7,
            epoch: 3,
            ino: 1 << 50,
            number: 12,
            base_seq: 99,
            known_seq: 120,
            mtime: -5,
            ranges: vec![(0, 10), (1 << 40, 4096)],
        };
        let bytes = header.encode();
        assert_eq!(Header::read(&mut &bytes[..]).as_ref(), Ok(&header));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::read(&mut &bad[..]).is_err(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(
                Header::read(&mut &bytes[..length]).is_err(),
                "{length} bytes"
            );
        }
    }
}
