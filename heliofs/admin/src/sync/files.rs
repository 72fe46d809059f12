//! [`Files`]: the same operations on paths of this machine and of a volume that is not mounted.

mod file;
mod local;
mod stat;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use heliofs_proto::names;
use heliofs_proto::v1::{Attr, FileKind};
use heliofs_sdk::internal::blocking::Inode;
use heliofs_vfs::fs::attr::AttrChange;
use rustix::fs::FileType;
use tokio::sync::Semaphore;

pub(super) use self::file::File;
pub(super) use self::stat::{Identity, Stat, file_kind, nanos};
use super::tree::is_absent;

/// A volume keeps these in its root directory. A sync neither deletes nor changes them.
pub(super) const OF_THE_VOLUME: [&str; 2] = [names::TRASH, names::SNAPSHOTS];

/// The threads that may wait for one volume. Its client needs some of Tokio's 512 blocking threads
/// to make progress, and a sync may have two volumes.
const WAITING_MAX: u32 = 192;

/// The most symbolic links that Linux follows in one path.
const LINKS_MAX: usize = 40;

/// A file system. Call the methods that access it inside [`Files::run`].
#[derive(Clone, Debug)]
pub(crate) enum Files {
    Local,
    Volume { root: Inode, turns: Arc<Semaphore> },
}

/// The error for an entry of the source that has one of the names [`OF_THE_VOLUME`].
pub(super) fn reserved(name: &OsStr) -> io::Error {
    io::Error::other(format!(
        "the volume reserves this name; add --exclude /{}, and copy it elsewhere if you need it",
        name.display()
    ))
}

/// The entries of a volume's directory, without those that the volume keeps for itself.
pub(super) fn list_volume(directory: &Inode) -> io::Result<Vec<(OsString, FileType)>> {
    let is_root = directory.is_volume_root();
    // The walks report or remove unfinished copies, as they do in a local directory.
    let is_hidden = |name: &[u8]| {
        name == names::UPLOADS.as_bytes() || is_root && names::is_reserved_in_root(name)
    };
    let entries = directory.list()?.into_iter();
    let entries = entries.filter(|(name, _)| !is_hidden(name.as_encoded_bytes()));
    Ok(entries
        .map(|(name, kind)| (name, stat::file_type(kind)))
        .collect())
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

fn name(path: &Path) -> &OsStr {
    path.file_name().unwrap_or_default()
}

fn inode(root: &Inode, path: &Path) -> io::Result<Inode> {
    Ok(root.at(root.resolve(path)?.ino))
}

/// Gives `file` the owner and the permissions of `old`. The cluster does that only for a file that
/// is itself replaced, and not for the target of a link.
fn pass_on(old: &Attr, file: &Inode) -> io::Result<()> {
    let is_none = |error: &io::Error| error.raw_os_error() == Some(libc::ENODATA);
    let acl = match file.at(old.ino).xattr(local::ACL.as_bytes()) {
        Err(error) if is_none(&error) => None,
        acl => Some(acl?),
    };
    match file.set_xattr(local::ACL.as_bytes(), acl.as_deref()) {
        Err(error) if is_none(&error) => {}
        set => set?,
    }
    file.set_attr(AttrChange {
        mode: Some(old.mode & 0o777),
        uid: Some(old.uid),
        gid: Some(old.gid),
        ..AttrChange::default()
    })
}

/// Takes the permission bits from a new inode that are not `allowed`.
fn restrict(new: &Inode, allowed: u32) -> io::Result<()> {
    let mode = new.attr()?.mode;
    if mode & 0o777 & !allowed == 0 {
        return Ok(());
    }
    new.set_attr(AttrChange {
        mode: Some(mode & (allowed | 0o7000)),
        ..AttrChange::default()
    })
}

impl Files {
    pub(super) fn of(volume: &heliofs_sdk::Volume) -> Self {
        Self::Volume {
            root: Inode::root(volume),
            turns: Arc::new(Semaphore::new(WAITING_MAX as usize)),
        }
    }

    pub(super) fn volume(&self) -> Option<&Inode> {
        match self {
            Self::Local => None,
            Self::Volume { root, .. } => Some(root),
        }
    }

    /// Runs `work` on a thread that may block.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let turn = match self {
            Self::Local => None,
            Self::Volume { turns, .. } => Arc::clone(turns).acquire_owned().await.ok(),
        };
        let files = self.clone();
        // A result that nobody awaits is dropped before the turn, so `idle` covers its cleanup.
        let ran = tokio::task::spawn_blocking(move || (work(&files), turn)).await;
        ran.map_err(io::Error::other)?.0
    }

    /// Like [`Files::run`], before a job has started. Local calls stay on the caller's thread.
    pub(super) async fn prepare<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        match self {
            Self::Local => work(self),
            Self::Volume { .. } => self.run(work).await,
        }
    }

    /// Waits for the work of cancelled copies, so that the volume can be closed.
    pub(super) async fn idle(&self) {
        if let Self::Volume { turns, .. } = self {
            drop(turns.acquire_many(WAITING_MAX).await);
        }
    }

    /// Follows symbolic links.
    pub(super) fn stat(&self, path: &Path) -> io::Result<Stat> {
        match self.volume() {
            None => Ok(Stat::local(&fs::metadata(path)?)),
            Some(root) => Ok(Stat::in_volume(root, &root.resolve(path)?)),
        }
    }

    /// Does not follow a symbolic link at the end of `path`.
    pub(super) fn lstat(&self, path: &Path) -> io::Result<Stat> {
        let Some(root) = self.volume() else {
            return Ok(Stat::local(&fs::symlink_metadata(path)?));
        };
        let attr = inode(root, parent(path))?.lookup(name(path))?;
        Ok(Stat::in_volume(root, &attr.ok_or(io::ErrorKind::NotFound)?))
    }

    pub(super) fn is_link(&self, path: &Path) -> io::Result<bool> {
        Ok(self.lstat(path)?.is_symlink())
    }

    /// The attributes of the directory that has the entry `path`.
    pub(super) fn stat_parent(&self, path: &Path) -> io::Result<Stat> {
        self.stat(parent(path))
    }

    /// The links to files and directories that the symbolic link at `path` leads through, and its
    /// file. Each comes with its directory.
    pub(super) fn follow(&self, path: &Path) -> io::Result<Vec<(Stat, Stat)>> {
        let (mut pending, mut chain) = (vec![(path.to_owned(), self.lstat(path)?)], Vec::new());
        while let Some((link, entry)) = pending.pop() {
            if !entry.is_symlink() {
                continue;
            }
            if chain.len() > LINKS_MAX {
                return Err(io::Error::from_raw_os_error(libc::ELOOP));
            }
            let target: PathBuf = match self.volume() {
                None => fs::read_link(&link)?,
                Some(root) => OsStr::from_bytes(&root.at(entry.ino).read_link()?).into(),
            };
            let mut path = parent(&link).to_owned();
            for component in target.components() {
                path.push(component);
                if let Component::Normal(_) = component
                    && let entry = self.lstat(&path)?
                    && !entry.is_dir()
                {
                    chain.push((entry.clone(), self.stat_parent(&path)?));
                    pending.push((path.clone(), entry));
                }
            }
        }
        Ok(chain)
    }

    /// Special files may have the type `Unknown`.
    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<(OsString, FileType)>> {
        if let Some(root) = self.volume() {
            return list_volume(&inode(root, path)?);
        }
        let mut entries = Vec::new();
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let kind = match entry.file_type() {
                Ok(kind) if kind.is_dir() => FileType::Directory,
                Ok(kind) if kind.is_file() => FileType::RegularFile,
                Ok(kind) if kind.is_symlink() => FileType::Symlink,
                Ok(_) => FileType::Unknown,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            entries.push((entry.file_name(), kind));
        }
        Ok(entries)
    }

    pub(super) fn open(&self, path: &Path) -> io::Result<File> {
        Ok(match self.volume() {
            None => File::Local(fs::File::open(path)?.into()),
            Some(root) => File::Volume(root.open_path(path)?.into()),
        })
    }

    /// The names of a file's extended attributes, each followed by a zero byte.
    pub(super) fn list_xattrs(&self, path: &Path) -> io::Result<Vec<u8>> {
        match self.volume() {
            None => local::list_xattrs(path),
            Some(root) => Ok(inode(root, path)?.list_xattrs()?.into()),
        }
    }

    /// Creates the next version of `path`. Returns its temporary name, unless it needs none. If it
    /// replaces no file, it gets only `allowed` permission bits.
    pub(super) fn create_beside(
        &self,
        path: &Path,
        allowed: u32,
    ) -> io::Result<(File, Option<PathBuf>)> {
        let temporary = format!("{}{:032x}", names::SYNC_PREFIX, rand::random::<u128>());
        let temporary = parent(path).join(temporary);
        let Some(root) = self.volume() else {
            let file = File::Local(local::create_like(&temporary, path, allowed)?.into());
            file.claim();
            return Ok((file, Some(temporary)));
        };
        let directory = inode(root, parent(path))?;
        let replaced = directory.lookup(name(path))?;
        let is_link = replaced.is_some_and(|it| it.kind() == FileKind::Symlink);
        // A link that leads nowhere protects nothing.
        let target = match is_link.then(|| root.resolve(path)).transpose() {
            Err(error) if is_absent(&error) || error.raw_os_error() == Some(libc::ELOOP) => None,
            target => target?.filter(|it| it.kind() == FileKind::File),
        };
        match directory.create_unnamed() {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
            created => {
                let file = created?;
                if let Some(target) = target {
                    pass_on(&target, &file.inode)?;
                } else if replaced.is_none_or(|it| it.kind() != FileKind::File) {
                    restrict(&file.inode, allowed)?;
                }
                return Ok((File::Volume(file.into()), None));
            }
        }
        let mode = target
            .or(replaced)
            .map_or(0o666 & allowed, |it| it.mode & 0o777);
        let file = File::Volume(directory.create(name(&temporary), mode)?.into());
        file.claim();
        Ok((file, Some(temporary)))
    }

    /// Gives a synced file from [`Files::create_beside`] its name.
    pub(super) fn publish(
        &self,
        file: &File,
        temporary: Option<&Path>,
        path: &Path,
    ) -> io::Result<()> {
        match (self.volume(), file, temporary) {
            (None, _, Some(temporary)) => fs::rename(temporary, path),
            (Some(root), _, Some(temporary)) => {
                inode(root, parent(path))?.rename(name(temporary), name(path))
            }
            (Some(root), File::Volume(file), None) => {
                file.publish(&inode(root, parent(path))?, name(path))
            }
            (_, _, None) => unreachable!("only a volume has unnamed files"),
        }
    }

    /// Creates a directory, and those above it, so that their names outlive a power failure.
    pub(super) fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.create_directory_within(path, &|_| Ok(0o777))
    }

    /// Like [`Files::create_directory`]. Each new one gets only the permission bits that are `allowed`.
    pub(super) fn create_directory_within(
        &self,
        path: &Path,
        allowed: &dyn Fn(&Path) -> io::Result<u32>,
    ) -> io::Result<()> {
        let exists = || self.stat(path).is_ok_and(|it| it.is_dir());
        if exists() {
            return Ok(());
        }
        if let Some(above) = path.parent() {
            self.create_directory_within(above, allowed)?;
        }
        let allowed = allowed(path)?;
        let created = match self.volume() {
            Some(root) => inode(root, parent(path))?.make_directory(name(path), allowed),
            None => fs::DirBuilder::new().mode(allowed).create(path),
        };
        match created {
            // Another copy needs it, too.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && exists() => {}
            created => created?,
        }
        self.flush_name(path)
    }

    /// Makes the directory entry of `path` durable. In a volume it already is.
    pub(super) fn flush_name(&self, path: &Path) -> io::Result<()> {
        match self {
            Self::Local => fs::File::open(parent(path))?.sync_all(),
            Self::Volume { .. } => Ok(()),
        }
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        match self.volume() {
            None => fs::remove_file(path),
            Some(root) => inode(root, parent(path))?.remove(name(path), false),
        }
    }

    pub(super) fn remove_directory(&self, path: &Path) -> io::Result<()> {
        match self.volume() {
            None => fs::remove_dir(path),
            Some(root) => inode(root, parent(path))?.remove(name(path), true),
        }
    }

    /// Removes a temporary file, on any thread.
    pub(super) fn discard(&self, path: &Path) {
        if let Some(root) = self.volume() {
            root.discard_in_background(path);
        } else if let Err(error) = fs::remove_file(path) {
            tracing::debug!(%error, "the next run removes a temporary file");
        }
    }
}
