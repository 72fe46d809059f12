//! A handle to a file of any type, through which no symbolic link is ever followed.
//!
//! Every operation starts from a descriptor or an inode, and never from a path in the tree. A user
//! who swaps a directory for a link while root copies it therefore cannot redirect a write.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use heliofs_proto::v1::{Attr, FileKind};
use heliofs_sdk::internal::blocking::Inode;
use heliofs_vfs::fs::attr::{AttrChange, SetTime};
use heliofs_vfs::fs::namespace::NewNode;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use crate::sync::files::{File, Files, Identity, Stat, file_kind, list_volume, nanos};

/// An entry of this directory leads to the open file itself, even if that is a symbolic link. Most
/// system calls accept an `O_PATH` descriptor in no other way.
pub(super) const DESCRIPTORS: &str = "/proc/self/fd";

/// Linux limits each value, and the list of names, to this size.
const XATTR_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug)]
enum Handle {
    Local(Arc<fs::File>),
    Volume(Inode),
}

/// A file, and its attributes when it was opened.
#[derive(Clone, Debug)]
pub(super) struct Node {
    handle: Handle,
    pub(super) stat: Stat,
}

/// A path that leads to this file and no further.
fn path(file: &fs::File) -> PathBuf {
    Path::new(DESCRIPTORS).join(file.as_raw_fd().to_string())
}

fn reopen(file: &fs::File) -> io::Result<fs::File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let open = |flags| rustix::fs::open(path(file), flags, Mode::empty());
    // Only root and the owner may keep the access time unchanged.
    let opened = match open(flags | OFlags::NOATIME) {
        Err(Errno::PERM) => open(flags),
        opened => opened,
    };
    Ok(opened?.into())
}

fn shared(descriptor: OwnedFd) -> Arc<fs::File> {
    Arc::new(descriptor.into())
}

impl Node {
    fn local(file: Arc<fs::File>) -> io::Result<Self> {
        Ok(Self {
            stat: Stat::local(&file.metadata()?),
            handle: Handle::Local(file),
        })
    }

    fn in_volume(volume: &Inode, attr: &Attr) -> Self {
        Self {
            stat: Stat::in_volume(volume, attr),
            handle: Handle::Volume(volume.at(attr.ino)),
        }
    }

    /// Opens a directory that the user named. Only here are symbolic links followed.
    pub(super) fn root(files: &Files, path: &Path) -> io::Result<Self> {
        if let Some(root) = files.volume() {
            // The final slash demands a directory.
            return Ok(Self::in_volume(root, &root.resolve(&path.join(""))?));
        }
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Self::local(shared(rustix::fs::open(path, flags, Mode::empty())?))
    }

    /// The entry `name` of this directory, or `None` if there is none.
    pub(super) fn child(&self, name: &OsStr) -> io::Result<Option<Self>> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        match &self.handle {
            Handle::Local(file) => match rustix::fs::openat(file, name, flags, Mode::empty()) {
                Err(Errno::NOENT) => Ok(None),
                opened => Self::local(shared(opened?)).map(Some),
            },
            Handle::Volume(inode) => Ok(inode.lookup(name)?.map(|it| Self::in_volume(inode, &it))),
        }
    }

    /// Creates a private regular file in this directory, and opens it for reading and writing.
    pub(super) fn create(&self, name: &OsStr) -> io::Result<(Self, File)> {
        match &self.handle {
            Handle::Local(file) => {
                let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let new = shared(rustix::fs::openat(
                    file,
                    name,
                    flags,
                    Mode::RUSR | Mode::WUSR,
                )?);
                Ok((Self::local(Arc::clone(&new))?, File::Local(new)))
            }
            Handle::Volume(inode) => {
                let new = inode.create(name, 0o600)?;
                let node = Self::in_volume(inode, &new.inode.attr()?);
                Ok((node, File::Volume(new.into())))
            }
        }
    }

    /// Creates a private directory, a symbolic link or a special file like `source`.
    pub(super) fn create_like(&self, name: &OsStr, source: &Self) -> io::Result<()> {
        let Stat { kind, rdev, .. } = source.stat;
        match &self.handle {
            Handle::Local(file) => Ok(match kind {
                FileType::Directory => rustix::fs::mkdirat(file, name, Mode::RWXU),
                FileType::Symlink => rustix::fs::symlinkat(source.target()?, file, name),
                _ => rustix::fs::mknodat(file, name, kind, Mode::RUSR | Mode::WUSR, rdev),
            }?),
            Handle::Volume(inode) => {
                let node = match file_kind(kind) {
                    kind @ FileKind::Directory => NewNode::new(kind, 0o700, 0),
                    kind @ FileKind::Symlink => NewNode {
                        target: source.target()?.into_vec().into(),
                        ..NewNode::new(kind, 0o777, 0)
                    },
                    kind => NewNode {
                        rdev: rdev.try_into().map_err(io::Error::other)?,
                        ..NewNode::new(kind, 0o600, 0)
                    },
                };
                inode.make(name, node)
            }
        }
    }

    /// Makes `name` in this directory another name of `target`.
    pub(super) fn link(&self, name: &OsStr, target: &Self) -> io::Result<()> {
        match (&self.handle, &target.handle) {
            (Handle::Local(file), Handle::Local(target)) => {
                // The flag follows only the link in /proc.
                let flags = AtFlags::SYMLINK_FOLLOW;
                Ok(rustix::fs::linkat(CWD, path(target), file, name, flags)?)
            }
            (Handle::Volume(inode), Handle::Volume(_)) => inode.link(name, target.stat.ino),
            _ => Err(Errno::XDEV.into()),
        }
    }

    pub(super) fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        match &self.handle {
            Handle::Local(file) => Ok(rustix::fs::renameat(file, from, file, to)?),
            Handle::Volume(inode) => inode.rename(from, to),
        }
    }

    /// Removes an entry of this directory, unless it is already gone.
    pub(super) fn remove(&self, name: &OsStr, flags: AtFlags) -> io::Result<()> {
        let removed = match &self.handle {
            Handle::Local(file) => rustix::fs::unlinkat(file, name, flags).map_err(Into::into),
            Handle::Volume(inode) => inode.remove(name, flags == AtFlags::REMOVEDIR),
        };
        match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Removes a temporary entry of this directory.
    pub(super) fn discard(&self, name: &OsStr) -> io::Result<()> {
        match &self.handle {
            Handle::Local(_) => self.remove(name, AtFlags::empty()),
            Handle::Volume(inode) => inode.discard(name),
        }
    }

    /// Opens a regular file for reading.
    pub(super) fn open(&self) -> io::Result<File> {
        Ok(match &self.handle {
            Handle::Local(file) => File::Local(reopen(file)?.into()),
            Handle::Volume(inode) => File::Volume(inode.open()?.into()),
        })
    }

    /// Opens a directory for fsync. A volume needs none, because it commits each change at once.
    pub(super) fn open_to_flush(&self) -> io::Result<Option<fs::File>> {
        match &self.handle {
            Handle::Local(file) => reopen(file).map(Some),
            Handle::Volume(_) => Ok(None),
        }
    }

    /// The names in this directory, each with whether it is a directory.
    pub(super) fn list(&self) -> io::Result<BTreeMap<OsString, bool>> {
        let entries = match &self.handle {
            Handle::Local(file) => Files::Local.list(&path(file))?,
            Handle::Volume(inode) => list_volume(inode)?,
        };
        let entry = |(name, kind)| (name, kind == FileType::Directory);
        Ok(entries.into_iter().map(entry).collect())
    }

    /// The current attributes.
    pub(super) fn now(&self) -> io::Result<Stat> {
        Ok(match &self.handle {
            Handle::Local(file) => Stat::local(&file.metadata()?),
            Handle::Volume(inode) => Stat::in_volume(inode, &inode.attr()?),
        })
    }

    pub(super) fn kind(&self) -> FileType {
        self.stat.kind
    }

    pub(super) fn identity(&self) -> Identity {
        self.stat.identity()
    }

    pub(super) fn is_volume_root(&self) -> io::Result<bool> {
        Ok(match &self.handle {
            Handle::Local(file) => {
                self.stat.ino == 1 && rustix::fs::fstatfs(file)?.f_type == libc::FUSE_SUPER_MAGIC
            }
            Handle::Volume(inode) => inode.is_volume_root(),
        })
    }

    /// The target of this symbolic link.
    pub(super) fn target(&self) -> io::Result<OsString> {
        Ok(OsString::from_vec(match &self.handle {
            Handle::Local(file) => rustix::fs::readlinkat(file, "", Vec::new())?.into_bytes(),
            Handle::Volume(inode) => inode.read_link()?.into(),
        }))
    }

    pub(super) fn set_mode(&self, mode: u32) -> io::Result<()> {
        match &self.handle {
            Handle::Local(file) => fs::set_permissions(path(file), Permissions::from_mode(mode)),
            Handle::Volume(inode) => inode.set_attr(AttrChange {
                mode: Some(mode),
                ..AttrChange::default()
            }),
        }
    }

    pub(super) fn set_owner(&self, uid: Option<u32>, gid: u32) -> io::Result<()> {
        match &self.handle {
            Handle::Local(file) => std::os::unix::fs::chown(path(file), uid, Some(gid)),
            Handle::Volume(inode) => inode.set_attr(AttrChange {
                uid,
                gid: Some(gid),
                ..AttrChange::default()
            }),
        }
    }

    /// Sets the access time and the modification time to those of `source`.
    pub(super) fn set_times(&self, source: &Stat) -> io::Result<()> {
        match &self.handle {
            Handle::Local(file) => {
                let time = |(tv_sec, tv_nsec)| Timespec { tv_sec, tv_nsec };
                let times = Timestamps {
                    last_access: time(source.accessed),
                    last_modification: time(source.modified),
                };
                rustix::fs::utimensat(CWD, path(file), &times, AtFlags::empty()).map_err(Into::into)
            }
            Handle::Volume(inode) => inode.set_attr(AttrChange {
                atime: Some(SetTime::At(nanos(source.accessed))),
                mtime: Some(SetTime::At(nanos(source.modified))),
                ..AttrChange::default()
            }),
        }
    }

    /// The names of the extended attributes, each followed by a zero byte.
    pub(super) fn xattr_names(&self) -> io::Result<Vec<u8>> {
        let names = match &self.handle {
            Handle::Local(file) => read_sized(|buffer| rustix::fs::listxattr(path(file), buffer)),
            Handle::Volume(inode) => inode.list_xattrs().map(Vec::from),
        };
        match names {
            // JuiceFS reports the second for some files that have none.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOTSUP | libc::ENODATA)) => {
                Ok(Vec::new())
            }
            names => names,
        }
    }

    pub(super) fn xattr(&self, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let value = match &self.handle {
            Handle::Local(file) => read_sized(|into| rustix::fs::getxattr(path(file), name, into)),
            Handle::Volume(inode) => inode.xattr(name).map(Vec::from),
        };
        match value {
            Err(error) if error.raw_os_error() == Some(libc::ENODATA) => Ok(None),
            value => value.map(Some),
        }
    }

    /// Without a value, it removes the attribute.
    pub(super) fn set_xattr(&self, name: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        match &self.handle {
            Handle::Local(file) => Ok(match value {
                Some(value) => rustix::fs::setxattr(path(file), name, value, XattrFlags::empty()),
                None => rustix::fs::removexattr(path(file), name),
            }?),
            Handle::Volume(inode) => inode.set_xattr(name, value),
        }
    }

    /// Gives the owner these permission bits for now, because the kernel demands them of a user
    /// other than root. If that fails, the change itself reports the reason.
    pub(super) fn allow_owner(&self, bits: u32) {
        if matches!(self.handle, Handle::Volume(_)) {
            return;
        }
        let allowed = self.now().and_then(|now| match now.mode & bits == bits {
            true => Ok(()),
            false => self.set_mode(now.mode | bits),
        });
        if let Err(error) = allowed {
            tracing::debug!(%error, "cannot make a file of the destination writable");
        }
    }
}

/// Tries a small buffer first, because the kernel allocates and clears as much as it is offered.
fn read_sized(read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> io::Result<Vec<u8>> {
    let with = |bytes| {
        let mut buffer = vec![0; bytes];
        let length = read(&mut buffer)?;
        buffer.truncate(length);
        Ok(buffer)
    };
    Ok(match with(1024) {
        Err(Errno::RANGE) => with(XATTR_BYTES_MAX),
        found => found,
    }?)
}

/// Whether two files have the same size and modification time.
pub(super) fn same_version(a: &Stat, b: &Stat) -> bool {
    a.len == b.len && a.modified == b.modified
}
