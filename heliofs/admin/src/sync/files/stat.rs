//! [`Stat`]: the attributes of a local file or of a file in a volume.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

use heliofs_proto::v1::{Attr, FileKind};
use heliofs_sdk::internal::blocking::Inode;
use rustix::fs::FileType;

const SECOND: i64 = 1_000_000_000;

const KINDS: [(FileKind, FileType); 7] = [
    (FileKind::File, FileType::RegularFile),
    (FileKind::Directory, FileType::Directory),
    (FileKind::Symlink, FileType::Symlink),
    (FileKind::Fifo, FileType::Fifo),
    (FileKind::Socket, FileType::Socket),
    (FileKind::CharDevice, FileType::CharacterDevice),
    (FileKind::BlockDevice, FileType::BlockDevice),
];

pub(super) fn file_type(kind: FileKind) -> FileType {
    let found = KINDS.iter().find(|it| it.0 == kind);
    found.map_or(FileType::Unknown, |it| it.1)
}

pub(crate) fn file_kind(kind: FileType) -> FileKind {
    let found = KINDS.iter().find(|it| it.1 == kind);
    found.map_or(FileKind::Unspecified, |it| it.0)
}

/// The device and the inode number.
pub(crate) type Identity = (u64, u64);

/// Seconds since 1970, and nanoseconds.
type Time = (i64, i64);

pub(crate) fn nanos((seconds, nanos): Time) -> i64 {
    seconds.saturating_mul(SECOND).saturating_add(nanos)
}

#[derive(Clone, Debug)]
pub(crate) struct Stat {
    pub(crate) kind: FileType,
    pub(crate) dev: u64,
    pub(crate) ino: u64,
    /// Without the file type.
    pub(crate) mode: u32,
    pub(crate) nlink: u64,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) rdev: u64,
    pub(crate) len: u64,
    /// In bytes.
    pub(crate) allocated: u64,
    pub(crate) accessed: Time,
    pub(crate) modified: Time,
    pub(crate) changed: Time,
}

impl Stat {
    /// Whether this is the file that had `before` and then `after`. Each client of a volume has a
    /// device of its own, but no other file can be given its inode number and its ctime.
    pub(crate) fn is_file_of(&self, before: &Self, after: &Self) -> bool {
        self.ino == before.ino
            && (self.dev == before.dev || (before.changed..=after.changed).contains(&self.changed))
    }

    pub(crate) fn local(stat: &Metadata) -> Self {
        Self {
            kind: FileType::from_raw_mode(stat.mode()),
            dev: stat.dev(),
            ino: stat.ino(),
            mode: stat.mode() & 0o7777,
            nlink: stat.nlink(),
            uid: stat.uid(),
            gid: stat.gid(),
            rdev: stat.rdev(),
            len: stat.len(),
            allocated: stat.blocks().saturating_mul(512),
            accessed: (stat.atime(), stat.atime_nsec()),
            modified: (stat.mtime(), stat.mtime_nsec()),
            changed: (stat.ctime(), stat.ctime_nsec()),
        }
    }

    pub(crate) fn in_volume(volume: &Inode, attr: &Attr) -> Self {
        let time = |nanos: i64| (nanos.div_euclid(SECOND), nanos.rem_euclid(SECOND));
        Self {
            kind: file_type(attr.kind()),
            dev: volume.device(),
            ino: attr.ino,
            mode: attr.mode,
            nlink: attr.nlink.into(),
            uid: attr.uid,
            gid: attr.gid,
            rdev: attr.rdev.into(),
            len: attr.size,
            allocated: attr.allocated,
            accessed: time(attr.atime),
            modified: time(attr.mtime),
            changed: time(attr.ctime),
        }
    }

    pub(crate) fn identity(&self) -> Identity {
        (self.dev, self.ino)
    }

    pub(crate) fn is_file(&self) -> bool {
        self.kind == FileType::RegularFile
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.kind == FileType::Directory
    }

    pub(crate) fn is_symlink(&self) -> bool {
        self.kind == FileType::Symlink
    }
}
