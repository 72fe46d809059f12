//! A handle to a file of any type, through which no symbolic link is ever followed.
//!
//! Every operation starts from a descriptor and never from a path in the tree. A user who swaps a
//! directory for a link while root copies it therefore cannot redirect a write.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::Errno;

/// An entry of this directory leads to the open file itself, even if that is a symbolic link. Most
/// system calls accept an `O_PATH` descriptor in no other way.
pub(super) const DESCRIPTORS: &str = "/proc/self/fd";

/// The device and the inode number.
pub(super) type Identity = (u64, u64);

/// A file, and its attributes when it was opened.
#[derive(Clone, Debug)]
pub(super) struct Node {
    file: Arc<File>,
    pub(super) stat: Metadata,
}

impl AsFd for Node {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Node {
    fn new(file: File) -> io::Result<Self> {
        Ok(Self {
            stat: file.metadata()?,
            file: Arc::new(file),
        })
    }

    /// Opens a directory that the user named. Only here are symbolic links followed.
    pub(super) fn root(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Self::new(rustix::fs::open(path, flags, Mode::empty())?.into())
    }

    /// The entry `name` of this directory, or `None` if there is none.
    pub(super) fn child(&self, name: &OsStr) -> io::Result<Option<Self>> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match rustix::fs::openat(self, name, flags, Mode::empty()) {
            Err(Errno::NOENT) => Ok(None),
            opened => Self::new(opened?.into()).map(Some),
        }
    }

    /// Creates a private regular file in this directory, and opens it for reading and writing.
    pub(super) fn create(&self, name: &OsStr) -> io::Result<Self> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Self::new(rustix::fs::openat(self, name, flags, Mode::RUSR | Mode::WUSR)?.into())
    }

    /// The descriptor. It allows reads and writes only if it came from [`Node::create`].
    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// A path that leads to this file and no further.
    pub(super) fn path(&self) -> PathBuf {
        Path::new(DESCRIPTORS).join(self.file.as_raw_fd().to_string())
    }

    /// Opens a regular file or a directory for reading.
    pub(super) fn open(&self) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC;
        let open = |flags| rustix::fs::open(self.path(), flags, Mode::empty());
        // Only root and the owner may keep the access time unchanged.
        let opened = match open(flags | OFlags::NOATIME) {
            Err(Errno::PERM) => open(flags),
            opened => opened,
        };
        Ok(opened?.into())
    }

    /// The names in this directory, each with whether it is a directory.
    pub(super) fn list(&self) -> io::Result<BTreeMap<OsString, bool>> {
        let mut names = BTreeMap::new();
        for entry in fs::read_dir(self.path())? {
            let entry = entry?;
            match entry.file_type() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                kind => drop(names.insert(entry.file_name(), kind?.is_dir())),
            }
        }
        Ok(names)
    }

    /// The current attributes.
    pub(super) fn now(&self) -> io::Result<Metadata> {
        self.file.metadata()
    }

    pub(super) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.stat.mode())
    }

    pub(super) fn identity(&self) -> Identity {
        (self.stat.dev(), self.stat.ino())
    }

    /// The target of this symbolic link.
    pub(super) fn target(&self) -> io::Result<OsString> {
        let target = rustix::fs::readlinkat(self, "", Vec::new())?;
        Ok(OsString::from_vec(target.into_bytes()))
    }

    pub(super) fn set_mode(&self, mode: u32) -> io::Result<()> {
        fs::set_permissions(self.path(), Permissions::from_mode(mode & 0o7777))
    }

    /// Gives the owner these permission bits for now, because a user other than root needs them to
    /// change the file. If that fails, the change itself reports the reason.
    pub(super) fn allow_owner(&self, bits: u32) {
        let allowed = self.now().and_then(|now| match now.mode() & bits == bits {
            true => Ok(()),
            false => self.set_mode(now.mode() | bits),
        });
        if let Err(error) = allowed {
            tracing::debug!(%error, "cannot make a file of the destination writable");
        }
    }
}

/// The modification time in seconds and nanoseconds.
pub(super) fn modified(stat: &Metadata) -> (i64, i64) {
    (stat.mtime(), stat.mtime_nsec())
}

/// Whether two files have the same size and modification time.
pub(super) fn same_version(a: &Metadata, b: &Metadata) -> bool {
    a.len() == b.len() && modified(a) == modified(b)
}
