//! Tracks buffered writes until they are durable or a caller has been told that they are not.
//!
//! A mount leaves it to `close(2)` to report a failure, so the file system's shutdown is silent
//! about files that were closed. Here a file may be dropped or left open, and then only
//! [`Volume::close`](crate::Volume::close) can report its loss.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use heliofs_vfs::Fs;
use heliofs_vfs::inode::Inode;
use parking_lot::Mutex;

/// See the module.
#[derive(Default)]
pub(crate) struct Unflushed {
    last_id: AtomicU64,
    files: Mutex<BTreeMap<u64, Written>>,
}

struct Written {
    path: PathBuf,
    /// The inode of the directory that `path` led to.
    directory: u64,
    inode: Arc<Inode>,
    /// The file system may forget a loss once the file is closed.
    is_lost: bool,
}

impl Unflushed {
    /// A number for one open file.
    pub(crate) fn new_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn add(&self, id: u64, path: &Path, directory: u64, inode: &Arc<Inode>) {
        self.files.lock().entry(id).or_insert_with(|| Written {
            path: path.to_owned(),
            directory,
            inode: Arc::clone(inode),
            is_lost: false,
        });
    }

    pub(crate) fn mark_lost(&self, id: u64) {
        if let Some(file) = self.files.lock().get_mut(&id) {
            file.is_lost = true;
        }
    }

    /// The file's writes are durable, or a caller has received the result of its close.
    pub(crate) fn remove(&self, id: u64) {
        self.files.lock().remove(&id);
    }

    /// The inode of each file, with the directory that it was opened in.
    pub(crate) fn directories(&self) -> BTreeMap<u64, u64> {
        let files = self.files.lock();
        let entry = |file: &Written| (file.inode.ino, file.directory);
        files.values().map(entry).collect()
    }

    /// The inodes and paths of the files whose writes are not durable after the shutdown of `fs`.
    pub(crate) fn take_lost(&self, fs: &Fs) -> BTreeMap<u64, String> {
        let files = std::mem::take(&mut *self.files.lock()).into_values();
        let lost = files.filter(|file| {
            let was_given_up = fs.coherence().inodes.lost(file.inode.ino).is_some();
            file.is_lost || was_given_up || file.inode.lost().is_some() || file.inode.is_dirty()
        });
        lost.map(|file| (file.inode.ino, file.path.display().to_string()))
            .collect()
    }
}
