//! One attempt at each operation on paths, with the checks that the kernel makes for a mount.

use bytes::Bytes;
use heliofs_proto::v1::{Attr, FileKind, FsError};
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::fs::namespace::NewNode;
use heliofs_vfs::{Errno, FsResult};

use crate::driver::Context;
use crate::resolve::{Follow, check, resolve};

impl Context {
    pub(crate) async fn stat(&self, path: &Bytes, follow: Follow) -> FsResult<Attr> {
        resolve(&self.fs, path, follow).await?.existing()
    }

    /// The inode number of the directory at `path`.
    pub(crate) async fn directory(&self, path: &Bytes) -> FsResult<u64> {
        let attr = self.stat(path, Follow::Yes).await?;
        match attr.kind() {
            FileKind::Directory => Ok(attr.ino),
            _ => Err(FsError::NotDirectory.into()),
        }
    }

    async fn make(&self, path: &Bytes, kind: FileKind, umask: u32, target: Bytes) -> FsResult<()> {
        let found = resolve(&self.fs, path, Follow::Never).await?;
        let (parent, name) = found.vacant(kind)?;
        let node = NewNode {
            kind,
            mode: 0o777,
            umask,
            rdev: 0,
            target,
        };
        self.fs
            .make_node(parent, name, node, self.caller)
            .await
            .map(drop)
    }

    pub(crate) async fn create_dir(&self, path: &Bytes) -> FsResult<()> {
        self.make(path, FileKind::Directory, self.umask, Bytes::new())
            .await
    }

    pub(crate) async fn create_dir_all(&self, path: &Bytes) -> FsResult<()> {
        check(path)?;
        let is_end =
            |at: &usize| path[*at - 1] != b'/' && path.get(*at).is_none_or(|it| *it == b'/');
        for end in (1..=path.len()).filter(is_end) {
            let prefix = path.slice(..end);
            match self.create_dir(&prefix).await {
                // It may be a link to a directory, or another client may have just created it.
                Err(Errno::EXIST) => self.directory(&prefix).await.map(drop)?,
                created => created?,
            }
        }
        Ok(())
    }

    pub(crate) async fn symlink(&self, target: &Bytes, link: &Bytes) -> FsResult<()> {
        check(target)?;
        self.make(link, FileKind::Symlink, 0, target.clone()).await
    }

    pub(crate) async fn read_link(&self, path: &Bytes) -> FsResult<Bytes> {
        let attr = self.stat(path, Follow::No).await?;
        match attr.kind() {
            FileKind::Symlink => self.fs.read_link(attr.ino).await,
            _ => Err(Errno::INVAL),
        }
    }

    pub(crate) async fn remove(&self, path: &Bytes, directory: bool) -> FsResult<()> {
        let found = resolve(&self.fs, path, Follow::Never).await?;
        found.existing()?;
        let (parent, name) = found.name()?;
        self.fs.unlink(parent, name, directory, self.caller).await
    }

    pub(crate) async fn rename(&self, from: &Bytes, to: &Bytes) -> FsResult<()> {
        let from = resolve(&self.fs, from, Follow::Never).await?;
        let moved = from.existing()?;
        let to = resolve(&self.fs, to, Follow::Never).await?;
        if to.wants_directory && moved.kind() != FileKind::Directory {
            return Err(FsError::NotDirectory.into());
        }
        let (from, to) = (from.name()?, to.name()?);
        if moved.kind() == FileKind::Directory {
            // A mere check would miss a file whose flush is rejected between it and the rename.
            let files = self.unflushed.directories();
            self.fs.commit_below(moved.ino, &files).await?;
        }
        self.fs.rename(from, to, false, false, self.caller).await
    }

    pub(crate) async fn hard_link(&self, original: &Bytes, link: &Bytes) -> FsResult<()> {
        let attr = self.stat(original, Follow::No).await?;
        if attr.kind() == FileKind::Directory {
            return Err(Errno::PERM);
        }
        let found = resolve(&self.fs, link, Follow::Never).await?;
        let (parent, name) = found.vacant(attr.kind())?;
        self.fs
            .link(attr.ino, parent, name, self.caller)
            .await
            .map(drop)
    }

    pub(crate) async fn set_mode(&self, path: &Bytes, mode: u32) -> FsResult<()> {
        let change = AttrChange {
            // As in chmod(2), so that a mode from `stat` can be passed.
            mode: Some(mode & 0o7777),
            ..AttrChange::default()
        };
        let ino = self.stat(path, Follow::Yes).await?.ino;
        self.fs.set_attr(ino, change, self.caller).await.map(drop)
    }
}
