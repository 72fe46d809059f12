//! [`Files`]: the same operations on paths of this machine and of a volume that is not mounted.

mod file;
mod stat;

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use heliofs_sdk::internal::blocking::Inode;
use rustix::fs::FileType;
use tokio::sync::Semaphore;

pub(super) use self::file::File;
pub(super) use self::stat::{Identity, Stat, file_kind, nanos};

/// A volume keeps these in its root directory. A sync neither deletes nor changes them.
pub(super) const OF_THE_VOLUME: [&str; 2] = [".trash", ".snapshots"];

/// Where a gateway keeps the parts of unfinished uploads.
pub(super) const UPLOADS: &str = ".heliofs-uploads";

/// The threads that may wait for one volume. Its client needs some of Tokio's 512 blocking threads
/// to make progress, and a sync may have two volumes.
const WAITING_MAX: u32 = 192;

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
    let is_hidden =
        |name: &OsStr| name == UPLOADS || (is_root && OF_THE_VOLUME.iter().any(|it| name == *it));
    let entries = directory.list()?.into_iter();
    let entries = entries.filter(|(name, _)| !is_hidden(name));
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

    pub(super) fn is_link(&self, path: &Path) -> io::Result<bool> {
        let Some(root) = self.volume() else {
            return Ok(fs::symlink_metadata(path)?.is_symlink());
        };
        let attr = inode(root, parent(path))?.lookup(name(path))?;
        Ok(Stat::in_volume(root, &attr.ok_or(io::ErrorKind::NotFound)?).is_symlink())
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

    pub(super) fn create_new(&self, path: &Path) -> io::Result<File> {
        Ok(match self.volume() {
            None => File::Local(fs::File::create_new(path)?.into()),
            Some(root) => {
                let directory = inode(root, parent(path))?;
                File::Volume(directory.create(name(path), 0o666)?.into())
            }
        })
    }

    /// Creates a directory, and those above it, so that their names outlive a power failure.
    pub(super) fn create_directory(&self, path: &Path) -> io::Result<()> {
        if self.stat(path).is_ok_and(|it| it.is_dir()) {
            return Ok(());
        }
        if let Some(root) = self.volume() {
            return root.create_dir_all(path);
        }
        self.create_directory(parent(path))?;
        match fs::create_dir(path) {
            // Another copy needs it, too.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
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

    /// Both paths must be in the same directory.
    pub(super) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        match self.volume() {
            None => fs::rename(from, to),
            Some(root) => inode(root, parent(to))?.rename(name(from), name(to)),
        }
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        match self.volume() {
            None => fs::remove_file(path),
            Some(root) => inode(root, parent(path))?.remove(name(path), false),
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
