//! Takes cache files out of the kernel's page cache as soon as they are on disk.
//!
//! The kernel caches what a program reads from a mount. A second copy in the pages of a cache file
//! would halve the data that fits into memory. Direct I/O avoids it more cheaply, but would skip
//! files whenever the disk is slower than the download. Here, a slow disk only delays the drop.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use nix::errno::Errno;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::libc;

/// The files that may wait. Further ones stay in memory until the kernel needs it, which suits a
/// disk that is slower than the bucket.
const QUEUED_MAX: usize = 64;

/// The files that are written at the same time.
const BATCH_MAX: usize = 8;

/// The handle of a thread, which ends when the handle is dropped and the queue is empty.
#[derive(Debug)]
pub(super) struct DropBehind {
    sender: SyncSender<Queued>,
    /// Each file has a clone until it is dropped.
    unfinished: Arc<()>,
}

type Queued = (PathBuf, Arc<()>);

impl DropBehind {
    pub(super) fn start() -> io::Result<Self> {
        let (sender, queue) = sync_channel(QUEUED_MAX);
        let thread = std::thread::Builder::new().name("heliofs-drop".to_owned());
        thread.spawn(move || run(&queue))?;
        let unfinished = Arc::default();
        Ok(Self { sender, unfinished })
    }

    /// Queues a file that has just been written. It never blocks.
    pub(super) fn add(&self, path: PathBuf) {
        if let Err(error) = self.sender.try_send((path, Arc::clone(&self.unfinished))) {
            tracing::trace!(%error, "a cache file stays in the page cache");
        }
    }

    /// Whether the disk has written all queued files.
    pub(super) fn is_idle(&self) -> bool {
        Arc::strong_count(&self.unfinished) == 1
    }
}

fn run(queue: &Receiver<Queued>) {
    for first in queue {
        let batch = std::iter::once(first).chain(queue.try_iter().take(BATCH_MAX - 1));
        let (paths, _unfinished): (Vec<_>, Vec<_>) = batch.unzip();
        let begun: Vec<io::Result<File>> = paths.into_iter().map(begin_writing).collect();
        for error in begun.into_iter().filter_map(|it| it.and_then(finish).err()) {
            // It may have been evicted. Readers verify the file, so they detect a failed write.
            tracing::debug!(%error, "cannot drop a cache file from the page cache");
        }
    }
}

fn begin_writing(path: PathBuf) -> io::Result<File> {
    let file = File::open(path)?;
    write_back(&file, libc::SYNC_FILE_RANGE_WRITE)?;
    Ok(file)
}

fn finish(file: File) -> io::Result<()> {
    let wait = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    write_back(&file, libc::SYNC_FILE_RANGE_WRITE | wait)?;
    let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
    Ok(posix_fadvise(&file, 0, 0, advice)?)
}

/// Unlike `fdatasync`, this forces neither a journal commit nor a flush of the disk's cache.
#[allow(unsafe_code, reason = "nix has no wrapper for sync_file_range")]
fn write_back(file: &File, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the call takes no pointers.
    Errno::result(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) })?;
    Ok(())
}
