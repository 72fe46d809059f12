//! The attributes of a file, a directory or a symbolic link.

use std::time::{Duration, SystemTime};

use heliofs_proto::v1::{Attr, FileKind};

/// What a directory entry is.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum FileType {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A device, a FIFO or a socket. Only a mount can open these.
    Special,
}

impl FileType {
    pub(crate) fn of(kind: FileKind) -> Self {
        match kind {
            FileKind::File => Self::File,
            FileKind::Directory => Self::Directory,
            FileKind::Symlink => Self::Symlink,
            _ => Self::Special,
        }
    }
}

/// Attributes, as `stat` reports them on a mount.
#[derive(Clone, Copy, Debug)]
pub struct Metadata(pub(crate) Attr);

impl Metadata {
    /// What it is.
    pub fn file_type(&self) -> FileType {
        FileType::of(self.0.kind())
    }

    /// Whether it is a regular file.
    pub fn is_file(&self) -> bool {
        self.file_type() == FileType::File
    }

    /// Whether it is a directory.
    pub fn is_dir(&self) -> bool {
        self.file_type() == FileType::Directory
    }

    /// Whether it is a symbolic link.
    pub fn is_symlink(&self) -> bool {
        self.file_type() == FileType::Symlink
    }

    /// The size in bytes, including this client's unflushed writes.
    #[expect(clippy::len_without_is_empty, reason = "as in std::fs::Metadata")]
    pub fn len(&self) -> u64 {
        self.0.size
    }

    /// The inode number.
    pub fn ino(&self) -> u64 {
        self.0.ino
    }

    /// The permission bits with setuid, setgid and sticky, but without the file type.
    pub fn mode(&self) -> u32 {
        self.0.mode
    }

    /// The number of hard links.
    pub fn nlink(&self) -> u32 {
        self.0.nlink
    }

    /// The owner's user ID.
    pub fn uid(&self) -> u32 {
        self.0.uid
    }

    /// The group ID.
    pub fn gid(&self) -> u32 {
        self.0.gid
    }

    /// When the content last changed.
    pub fn modified(&self) -> SystemTime {
        time(self.0.mtime)
    }

    /// When it was last read, if clients record that.
    pub fn accessed(&self) -> SystemTime {
        time(self.0.atime)
    }

    /// When it was created.
    pub fn created(&self) -> SystemTime {
        time(self.0.btime)
    }
}

fn time(nanos: i64) -> SystemTime {
    let distance = Duration::from_nanos(nanos.unsigned_abs());
    match nanos {
        0.. => SystemTime::UNIX_EPOCH + distance,
        _ => SystemTime::UNIX_EPOCH - distance,
    }
}
