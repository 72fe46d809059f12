//! Reads, compares and writes the blocks of a snapshot's files. All functions block.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use heliofs_proto::v1;

use crate::store::directory::sync_tree;

/// The unit that is compared and sent. It is part of the protocol.
pub(super) const BLOCK_BYTES: usize = 1 << 20;
/// What one request hashes, so that its duration does not depend on the size of a file.
pub(super) const RANGE_BYTES: usize = 64 * BLOCK_BYTES;

/// The block at `offset`, which is short or empty at the end of the file.
pub(super) fn read(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(offset))?;
    let mut data = Vec::with_capacity(BLOCK_BYTES);
    file.take(BLOCK_BYTES as u64).read_to_end(&mut data)?;
    Ok(data)
}

/// A CRC would not do, because different nodes have different files under the same names.
pub(super) fn hash(data: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, data).as_ref())
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// The files of a snapshot that is being received. Nothing records which blocks have arrived, so a
/// crash cannot make such a record wrong: the sender compares the contents instead.
pub(super) struct Partial {
    path: PathBuf,
    sizes: HashMap<String, u64>,
}

impl Partial {
    /// Makes `path` contain exactly these files, and keeps the data that they already have.
    pub(super) fn open(path: PathBuf, sizes: HashMap<String, u64>) -> io::Result<Self> {
        let is_plain = |name: &str| !matches!(name, "" | "." | "..") && !name.contains('/');
        if !sizes.keys().all(|name| is_plain(name)) {
            return Err(invalid("a file is outside the snapshot"));
        }
        fs::create_dir_all(&path)?;
        for entry in fs::read_dir(&path)? {
            let entry = entry?;
            if !sizes.contains_key(&*entry.file_name().to_string_lossy()) {
                fs::remove_file(entry.path())?;
            }
        }
        for (name, size) in &sizes {
            let file = File::options()
                .create(true)
                .append(true)
                .open(path.join(name))?;
            if file.metadata()?.len() > *size {
                file.set_len(*size)?;
            }
        }
        Ok(Self { path, sizes })
    }

    /// The path of an offered file that has at least `end` bytes.
    fn file(&self, name: &str, end: u64) -> io::Result<PathBuf> {
        match self.sizes.get(name) {
            Some(size) if end <= *size => Ok(self.path.join(name)),
            _ => Err(invalid("a block is outside the snapshot")),
        }
    }

    pub(super) fn hashes(&self, range: &v1::SnapshotRange) -> io::Result<Vec<Bytes>> {
        let path = self.file(&range.file, range.offset)?;
        let end = range.offset.saturating_add(RANGE_BYTES as u64);
        (range.offset..end.min(path.metadata()?.len()))
            .step_by(BLOCK_BYTES)
            .map(|offset| Ok(hash(&read(&path, offset)?)))
            .collect()
    }

    pub(super) fn write(&self, block: &v1::SnapshotBlock) -> io::Result<()> {
        if crc32fast::hash(&block.data) != block.crc32 {
            return Err(invalid("a block's checksum is wrong"));
        }
        let end = block.offset.saturating_add(block.data.len() as u64);
        let file = File::options()
            .write(true)
            .open(self.file(&block.file, end)?)?;
        file.write_all_at(&block.data, block.offset)
    }

    /// Checks the sizes and makes the files durable. Returns their directory.
    pub(super) fn finish(&self) -> io::Result<&Path> {
        for (name, size) in &self.sizes {
            if self.path.join(name).metadata()?.len() != *size {
                return Err(invalid("the snapshot is incomplete"));
            }
        }
        if let Err(error) = sync_tree(&self.path) {
            // The kernel reports a failed write once, and may keep its pages as if they were stored.
            // A resumed transfer would find the right hashes in them, and its sync would succeed.
            fs::remove_dir_all(&self.path)?;
            return Err(error);
        }
        Ok(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_reused_after_a_failed_sync() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("incoming");
        let partial = Partial::open(path.clone(), [("a".to_owned(), 0)].into()).unwrap();
        std::os::unix::fs::symlink("missing", path.join("cannot-be-synced")).unwrap();
        assert!(partial.finish().is_err());
        assert!(!path.exists());
    }

    #[test]
    fn only_offered_files_and_sound_blocks_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("incoming");
        let open = |name: &str, size| Partial::open(path.clone(), [(name.to_owned(), size)].into());
        let block = |file: &str, offset| v1::SnapshotBlock {
            file: file.to_owned(),
            offset,
            data: Bytes::from_static(b"data"),
            crc32: crc32fast::hash(b"data"),
        };
        assert!(open("../a", 4).is_err());
        let partial = open("a", 4).unwrap();
        let damaged = v1::SnapshotBlock {
            crc32: 0,
            ..block("a", 0)
        };
        for bad in [block("b", 0), block("a", 1), block("a", u64::MAX), damaged] {
            assert!(partial.write(&bad).is_err(), "{bad:?}");
        }
        assert!(partial.finish().is_err());
        partial.write(&block("a", 0)).unwrap();
        partial.finish().unwrap();

        let range = v1::SnapshotRange {
            file: "a".to_owned(),
            offset: 0,
        };
        assert_eq!(open("a", 2).unwrap().hashes(&range).unwrap(), [hash(b"da")]);
        open("empty", 0).unwrap().finish().unwrap();
        assert!(!path.join("a").exists());
    }
}
