//! Blocking access to the inodes of an open volume, for code that also works on local files.
//!
//! Each call runs as an operation of the volume and blocks its thread, which must not be one that
//! runs async tasks. Errors are those that a mount would return. A change to a name or an attribute
//! is durable when the call returns.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{Attr, FileKind, LockKind, Welcome};
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::fs::data::Seek;
use heliofs_vfs::fs::dir::Listed;
use heliofs_vfs::fs::file::OpenHow;
use heliofs_vfs::fs::lock::LockRange;
use heliofs_vfs::fs::namespace::{Looked, NewNode};
use heliofs_vfs::fs::xattr::SetXattrHow;
use heliofs_vfs::{Errno, FsResult};

use crate::driver::{Context, Driver, Effect};
use crate::file::replacement::unnamed_in;
use crate::file::{File, Handle, OpenOptions, publish};
use crate::resolve::{Follow, bytes_of, resolve, retry_stale};
use crate::{Result, Volume};

fn owned(name: &OsStr) -> Bytes {
    bytes_of(name.as_ref())
}

async fn discard(cx: &Context, directory: u64, name: &[u8]) -> FsResult<()> {
    let Looked::Found(entry) = cx.fs.lookup(directory, name).await? else {
        return Ok(());
    };
    let mut emptied = Ok(());
    if entry.attr.kind() == FileKind::File && entry.attr.nlink == 1 {
        let change = AttrChange {
            size: Some(0),
            ..AttrChange::default()
        };
        emptied = cx
            .fs
            .set_attr(entry.attr.ino, change, cx.caller)
            .await
            .map(drop);
    }
    cx.fs
        .unlink(directory, name, false, cx.caller)
        .await
        .and(emptied)
}

/// A file of any type.
#[derive(Clone)]
pub struct Inode {
    driver: Arc<Driver>,
    ino: u64,
}

impl fmt::Debug for Inode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("Inode").field(&self.ino).finish()
    }
}

/// These do not block.
impl Inode {
    pub fn root(volume: &Volume) -> Self {
        Self {
            driver: Arc::clone(&volume.driver),
            ino: Ino::ROOT.0,
        }
    }

    /// Another inode of the same volume.
    #[must_use]
    pub fn at(&self, ino: u64) -> Self {
        let driver = Arc::clone(&self.driver);
        Self { driver, ino }
    }

    /// A number that no other open volume of this process has, and no device of the kernel.
    pub fn device(&self) -> u64 {
        Arc::as_ptr(&self.driver).addr() as u64 | (1 << 63)
    }

    pub fn welcome(&self) -> Arc<Welcome> {
        self.driver.context.fs.session().welcome()
    }

    /// Whether this is the root of the whole volume, and not only that of a directory token.
    pub fn is_volume_root(&self) -> bool {
        self.driver.context.is_volume_root(self.ino)
    }

    /// Starts [`Inode::discard`]. Closing the volume waits for that, and a failure is logged.
    pub fn discard_in_background(&self, path: &Path) {
        let doing = format!("remove {}", path.display());
        let (cx, path) = (self.driver.context.clone(), bytes_of(path));
        self.driver.spawn(doing, async move {
            let removed = async {
                let found = resolve(&cx.fs, &path, Follow::Never).await?;
                let (directory, name) = found.name()?;
                discard(&cx, directory, name).await
            };
            let removed = removed.await;
            removed.map_err(|errno| Effect::Changes.error(errno))
        });
    }
}

impl Inode {
    fn wait<T>(&self, future: impl Future<Output = Result<T>>) -> io::Result<T> {
        Ok(self.driver.context.fs.runtime().block_on(future)?)
    }

    fn call<T, F>(&self, operation: impl FnOnce(Context, u64) -> F) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = FsResult<T>> + Send + 'static,
    {
        let operation = Box::pin(operation(self.driver.context.clone(), self.ino));
        let doing = "use the volume".to_owned();
        let pending = self.driver.spawn(doing, async { Ok(operation.await) });
        self.wait(pending.wait())?.map_err(|errno| {
            // Nothing keeps an inode alive that is not open, so another client has removed it.
            let errno = if errno == Errno::STALE {
                Errno::NOENT
            } else {
                errno
            };
            io::Error::from_raw_os_error(errno.number())
        })
    }

    /// What a path from the volume's root leads to.
    pub fn resolve(&self, path: &Path) -> io::Result<Attr> {
        let path = bytes_of(path);
        self.call(|cx, _| async move { retry_stale(|| cx.stat(&path, Follow::Yes)).await })
    }

    /// Creates the missing directories of a path from the volume's root.
    pub fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let path = bytes_of(path);
        self.call(|cx, _| async move { cx.create_dir_all(&path).await })
    }

    pub fn attr(&self) -> io::Result<Attr> {
        self.call(|cx, ino| async move { Ok(cx.fs.get_attr(ino).await?.attr) })
    }

    /// The attributes at the cluster, which first recalls what other clients have not flushed.
    pub fn committed_attr(&self) -> io::Result<Attr> {
        self.call(|cx, ino| async move { Ok(cx.fs.session().get_attr(Ino(ino)).await?.0) })
    }

    pub fn set_attr(&self, change: AttrChange) -> io::Result<()> {
        self.call(|cx, ino| async move { cx.fs.set_attr(ino, change, cx.caller).await.map(drop) })
    }

    pub fn lookup(&self, name: &OsStr) -> io::Result<Option<Attr>> {
        let name = owned(name);
        self.call(|cx, ino| async move {
            Ok(match cx.fs.lookup(ino, &name).await? {
                Looked::Found(entry) => Some(entry.attr),
                Looked::Absent => None,
            })
        })
    }

    /// All entries of this directory. Their attributes are cached for the lookups that follow.
    pub fn list(&self) -> io::Result<Vec<(OsString, FileKind)>> {
        self.call(|cx, ino| async move {
            let keep = |it: Listed| (OsStr::from_bytes(&it.name).to_owned(), it.kind);
            cx.list(ino, true, keep).await
        })
    }

    /// The volume's umask applies to `mode`.
    pub fn make_directory(&self, name: &OsStr, mode: u32) -> io::Result<()> {
        let name = owned(name);
        self.call(|cx, ino| async move {
            let node = NewNode::new(FileKind::Directory, mode, cx.umask);
            cx.fs.make_node(ino, &name, node, cx.caller).await
        })
        .map(drop)
    }

    pub fn make(&self, name: &OsStr, node: NewNode) -> io::Result<()> {
        let name = owned(name);
        self.call(|cx, ino| async move { cx.fs.make_node(ino, &name, node, cx.caller).await })
            .map(drop)
    }

    pub fn link(&self, name: &OsStr, target: u64) -> io::Result<()> {
        let name = owned(name);
        self.call(|cx, ino| async move { cx.fs.link(target, ino, &name, cx.caller).await })
            .map(drop)
    }

    /// Renames an entry within this directory.
    pub fn rename(&self, from: &OsStr, to: &OsStr) -> io::Result<()> {
        let (from, to) = (owned(from), owned(to));
        self.call(|cx, ino| async move {
            let (from, to) = ((ino, &from[..]), (ino, &to[..]));
            cx.fs.rename(from, to, false, false, cx.caller).await
        })
    }

    pub fn remove(&self, name: &OsStr, is_directory: bool) -> io::Result<()> {
        let name = owned(name);
        self.call(|cx, ino| async move { cx.fs.unlink(ino, &name, is_directory, cx.caller).await })
    }

    /// Empties and removes a temporary file. Otherwise the trash would keep its data, and the client
    /// would go on trying to flush it.
    pub fn discard(&self, name: &OsStr) -> io::Result<()> {
        let name = owned(name);
        self.call(|cx, ino| async move { discard(&cx, ino, &name).await })
    }

    pub fn read_link(&self) -> io::Result<Bytes> {
        self.call(|cx, ino| async move { cx.fs.read_link(ino).await })
    }

    /// The names of the extended attributes, each followed by a zero byte.
    pub fn list_xattrs(&self) -> io::Result<Bytes> {
        self.call(|cx, ino| async move { cx.fs.list_xattr_as(ino, cx.caller).await })
    }

    pub fn xattr(&self, name: &[u8]) -> io::Result<Bytes> {
        let name = name.to_vec();
        self.call(|cx, ino| async move { cx.fs.get_xattr(ino, &name).await })
    }

    /// Without a value, it removes the attribute.
    pub fn set_xattr(&self, name: &[u8], value: Option<&[u8]>) -> io::Result<()> {
        let (name, value) = (name.to_vec(), value.map(Bytes::copy_from_slice));
        let how = SetXattrHow::default();
        self.call(|cx, ino| async move {
            match value {
                Some(value) => cx.fs.set_xattr(ino, &name, value, how, cx.caller).await,
                None => cx.fs.remove_xattr(ino, &name, cx.caller).await,
            }
        })
    }

    /// Opens this regular file for reading.
    pub fn open(&self) -> io::Result<OpenFile> {
        let how = OpenHow::default();
        let opened = self.call(|cx, ino| async move { cx.fs.open(ino, how, cx.caller).await })?;
        // Only unflushed writes need the directory.
        Ok(self.clone().with_handle(opened.handle, 0, false))
    }

    /// Opens a path from the volume's root for reading, even while another client replaces the file.
    pub fn open_path(&self, path: &Path) -> io::Result<OpenFile> {
        let path = bytes_of(path);
        let (ino, handle) = self.call(|cx, _| async move {
            let opened = retry_stale(|| OpenOptions::new().open(&cx, &path)).await?;
            Ok(match opened {
                Ok(handle) => Ok((cx.fs.file(handle.number)?.inode.ino, handle)),
                Err(loss) => Err(loss),
            })
        })??;
        Ok(self
            .at(ino)
            .with_handle(handle.number, handle.directory, false))
    }

    /// Creates a regular file in this directory. The volume's umask applies to `mode`.
    pub fn create(&self, name: &OsStr, mode: u32) -> io::Result<OpenFile> {
        let name = owned(name);
        let how = OpenHow {
            write: true,
            ..OpenHow::default()
        };
        let (entry, opened) = self.call(|cx, ino| async move {
            let modes = (mode, cx.umask);
            cx.fs.create(ino, &name, modes, true, how, cx.caller).await
        })?;
        Ok(self
            .at(entry.attr.ino)
            .with_handle(opened.handle, self.ino, true))
    }

    /// Creates a file for [`OpenFile::publish`] in this directory. It is discarded if it is dropped
    /// before that. Errors: `Unsupported` below feature version 13.
    pub fn create_unnamed(&self) -> io::Result<OpenFile> {
        let directory = self.clone();
        self.call(|cx, ino| async move {
            let open = unnamed_in(&cx, ino, Path::new("a new file"), None).await?;
            Ok(OpenFile {
                inode: directory.at(open.file()?.inode.ino),
                handle: open.handle.number,
                file: File::of(directory.driver, open),
            })
        })
    }

    fn with_handle(self, number: u64, directory: u64, is_writable: bool) -> OpenFile {
        let (driver, shown) = (Arc::clone(&self.driver), format!("inode {}", self.ino));
        let handle = Handle { number, directory };
        OpenFile {
            file: File::new(driver, shown.into(), handle, is_writable),
            handle: number,
            inode: self,
        }
    }
}

/// An open regular file. Dropping it does not block.
#[derive(Debug)]
pub struct OpenFile {
    pub inode: Inode,
    file: File,
    handle: u64,
}

impl OpenFile {
    pub fn read_at(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.inode.wait(self.file.read_at(offset, length))
    }

    pub fn write_at(&self, offset: u64, data: Bytes) -> io::Result<()> {
        self.inode.wait(self.file.write_at(offset, data))
    }

    pub fn set_len(&self, length: u64) -> io::Result<()> {
        self.inode.wait(self.file.set_len(length))
    }

    pub fn sync(&self) -> io::Result<()> {
        self.inode.wait(self.file.sync())
    }

    /// Gives an unnamed file that is synced the `name` in `directory`, in one step. It gets the
    /// owner and the permissions of a file that it replaces.
    pub fn publish(&self, directory: &Inode, name: &OsStr) -> io::Result<()> {
        let put = publish::aim(directory.ino, name.as_bytes(), false);
        self.inode
            .call(|cx, ino| async move { publish::unnamed(&cx, ino, put).await })
    }

    pub fn seek(&self, offset: u64, to: Seek) -> io::Result<u64> {
        let handle = self.handle;
        self.inode
            .call(|cx, _| async move { cx.fs.seek(&*cx.fs.file(handle)?, offset, to).await })
    }

    /// Takes an flock lock until the file is closed, or fails with `WouldBlock`.
    pub fn try_lock(&self, kind: LockKind) -> io::Result<()> {
        let handle = self.handle;
        let lock = LockRange {
            owner: handle,
            kind,
            start: 0,
            end: u64::MAX,
            flock: true,
            pid: std::process::id(),
        };
        self.inode
            .call(|cx, ino| async move { cx.fs.lock((handle, ino), lock, false, cx.caller).await })
    }
}
