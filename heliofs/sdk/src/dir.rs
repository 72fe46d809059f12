//! Lists a directory, one page at a time.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use heliofs_proto::names::is_internal;
use heliofs_vfs::fs::dir::Listed;

use crate::driver::{Driver, Effect};
use crate::error::Result;
use crate::metadata::{FileType, Metadata};

/// The entries that one call takes from the file system, which fetches pages of its own.
pub(crate) const PAGE_ENTRIES: usize = 1024;

/// A directory listing in progress, from [`Volume::read_dir`](crate::Volume::read_dir).
///
/// It holds a few thousand entries in memory at most. The entries come in no particular order and
/// without `.` and `..`. One that is added or removed during the listing may or may not appear,
/// but the listing ends however many are added.
pub struct ReadDir {
    driver: Arc<Driver>,
    path: PathBuf,
    handle: u64,
    page: VecDeque<Listed>,
    /// The cookie of the last entry that was fetched.
    after: u64,
    with_metadata: bool,
    is_volume_root: bool,
}

impl ReadDir {
    pub(crate) fn new(driver: Arc<Driver>, path: PathBuf, ino: u64, with_metadata: bool) -> Self {
        Self {
            handle: driver.context.fs.open_dir(ino),
            is_volume_root: driver.context.is_volume_root(ino),
            driver,
            path,
            page: VecDeque::new(),
            after: 0,
            with_metadata,
        }
    }

    /// The next entry, or `None` at the end. No entry is skipped if the future is dropped.
    ///
    /// # Errors
    ///
    /// The next page cannot be fetched. You may call it again.
    pub async fn next_entry(&mut self) -> Result<Option<DirEntry>> {
        if self.page.is_empty() {
            let (fs, handle, after) =
                (Arc::clone(&self.driver.context.fs), self.handle, self.after);
            let with_metadata = self.with_metadata;
            let fetch = async move {
                let page = fs
                    .read_dir(handle, after, PAGE_ENTRIES, with_metadata)
                    .await;
                page.map_err(|errno| Effect::Reads.error(errno))
            };
            let doing = format!("list {}", self.path.display());
            self.page = self.driver.spawn(doing, fetch).wait().await?.into();
            self.after = self.page.back().map_or(after, |last| last.cookie);
        }
        Ok(self.page.pop_front().map(|listed| DirEntry {
            path: self.path.join(OsStr::from_bytes(&listed.name)),
            ino: listed.ino,
            is_internal: is_internal(&listed.name, self.is_volume_root),
            file_type: FileType::of(listed.kind),
            metadata: listed.entry.map(|entry| Metadata(entry.attr)),
        }))
    }
}

impl Drop for ReadDir {
    fn drop(&mut self) {
        if !self.driver.is_inherited()
            && let Err(error) = self.driver.context.fs.release_dir(self.handle)
        {
            tracing::warn!(%error, "cannot release a directory handle");
        }
    }
}

impl fmt::Debug for ReadDir {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("ReadDir").field(&self.path).finish()
    }
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct DirEntry {
    path: PathBuf,
    ino: u64,
    is_internal: bool,
    file_type: FileType,
    metadata: Option<Metadata>,
}

impl DirEntry {
    /// The entry's name, which need not be UTF-8.
    pub fn file_name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// The path that was listed, joined with the name.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What the entry is. A symbolic link is not followed.
    pub fn file_type(&self) -> FileType {
        self.file_type
    }

    /// The entry's attributes, if it comes from
    /// [`Volume::read_dir_with_metadata`](crate::Volume::read_dir_with_metadata). A symbolic link
    /// is not followed.
    pub fn metadata(&self) -> Option<Metadata> {
        self.metadata
    }

    /// Whether the entry belongs to heliofs itself: the trash, the snapshots, or an unfinished
    /// upload or copy. A program that walks a tree should skip it, as the other clients do.
    pub fn is_internal(&self) -> bool {
        self.is_internal
    }

    /// The inode number.
    pub fn ino(&self) -> u64 {
        self.ino
    }
}
