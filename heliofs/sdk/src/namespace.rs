//! One attempt at each operation on paths, with the checks that the kernel makes for a mount.

use std::time::SystemTime;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{Attr, FileKind, FsError};
use heliofs_vfs::fs::attr::{AttrChange, SetTime};
use heliofs_vfs::fs::dir::Listed;
use heliofs_vfs::fs::namespace::NewNode;
use heliofs_vfs::{Errno, FsResult};

use crate::dir::PAGE_ENTRIES;
use crate::driver::Context;
use crate::resolve::{Follow, check, resolve};

impl Context {
    /// Whether this is the root of the whole volume, and not only that of a directory token.
    pub(crate) fn is_volume_root(&self, ino: u64) -> bool {
        ino == Ino::ROOT.0 && self.fs.session().welcome().directory == 0
    }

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

    /// What `keep` takes from each entry of a directory.
    pub(crate) async fn list<T>(
        &self,
        ino: u64,
        with_metadata: bool,
        keep: fn(Listed) -> T,
    ) -> FsResult<Vec<T>> {
        let handle = self.fs.open_dir(ino);
        let (mut entries, mut after) = (Vec::new(), 0);
        let listed = loop {
            let page = self.fs.read_dir(handle, after, PAGE_ENTRIES, with_metadata);
            match page.await {
                Err(errno) => break Err(errno),
                Ok(page) if page.is_empty() => break Ok(entries),
                Ok(page) => {
                    for entry in page {
                        after = entry.cookie;
                        entries.push(keep(entry));
                    }
                }
            }
        };
        self.fs.release_dir(handle).and(listed)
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

    /// It descends by inode, so a directory that is replaced with a link cannot lead it elsewhere.
    pub(crate) async fn remove_dir_all(&self, path: &Bytes) -> FsResult<()> {
        let found = resolve(&self.fs, path, Follow::Never).await?;
        let (top, (parent, name)) = (found.existing()?, found.name()?);
        if top.kind() != FileKind::Directory {
            return Err(FsError::NotDirectory.into());
        }
        let mut unlisted = vec![(parent, Bytes::copy_from_slice(name), top.ino)];
        let mut listed = Vec::new();
        while let Some((parent, name, directory)) = unlisted.pop() {
            listed.push((parent, name));
            let keep = |it: Listed| (it.name, it.kind, it.ino);
            for (name, kind, ino) in self.list(directory, false, keep).await? {
                if kind == FileKind::Directory {
                    unlisted.push((directory, name, ino));
                } else {
                    self.unlink_if_present(directory, &name, false).await?;
                }
            }
        }
        while let Some((parent, name)) = listed.pop() {
            self.unlink_if_present(parent, &name, true).await?;
        }
        Ok(())
    }

    async fn unlink_if_present(&self, parent: u64, name: &[u8], directory: bool) -> FsResult<()> {
        match self.fs.unlink(parent, name, directory, self.caller).await {
            Err(Errno::NOENT) => Ok(()),
            removed => removed,
        }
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

    pub(crate) async fn set_times(
        &self,
        path: &Bytes,
        accessed: Option<SystemTime>,
        modified: Option<SystemTime>,
    ) -> FsResult<()> {
        let change = AttrChange {
            atime: accessed.map(set_time).transpose()?,
            mtime: modified.map(set_time).transpose()?,
            ..AttrChange::default()
        };
        let ino = self.stat(path, Follow::Yes).await?.ino;
        self.fs.set_attr(ino, change, self.caller).await.map(drop)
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

fn set_time(time: SystemTime) -> FsResult<SetTime> {
    let nanos = match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_nanos()),
        Err(before) => i64::try_from(before.duration().as_nanos()).map(|nanos| -nanos),
    };
    nanos.map(SetTime::At).map_err(|_| Errno::INVAL)
}
