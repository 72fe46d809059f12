//! Keeps the kernel from showing zeros beyond the end of a file that has become shorter.
//!
//! The kernel fills the rest of a short read with zeros, and takes its end as the file's new size.
//! It keeps the former size, and shows the zeros, if a write or an invalidation has overlapped the
//! read. No reply can override that, so a read fails if it may be in this situation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::Kernel;
use crate::data::handle::FileHandle;
use crate::errno::{Errno, FsResult};
use crate::journal::{Journal, Kind, Marks};

/// The kernel has certainly begun an invalidation this long after a notifier thread took it up.
const UNTIL_BEGUN: Duration = Duration::from_millis(50);

/// The calls that a crash has held up all continue at once, so a write may overlap every reply
/// that has the size. A later `open` tells the kernel the size while it resolves the path.
const RECOVERY: Duration = Duration::from_secs(10);

/// A read request of the kernel.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// The file.
    pub ino: u64,
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u64,
    /// It is false for direct I/O.
    pub fills_pages: bool,
    /// When the request arrived.
    pub received: Instant,
}

impl Read {
    /// The offset from which the kernel fills pages with zeros if it gets `pieces`.
    fn zeros_from(self, pieces: &[Bytes]) -> Option<u64> {
        let found: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        (self.fills_pages && found < self.length).then_some(self.offset + found)
    }
}

/// The files that a crash may have shortened, while the kernel may still have their former size.
pub(crate) struct Shortened {
    /// Saves writes the lock.
    has_any: AtomicBool,
    files: Mutex<Marks>,
}

impl Shortened {
    pub(super) fn new(journal: &Journal) -> Self {
        Self {
            has_any: AtomicBool::new(false),
            files: Mutex::new(Marks::of(journal)),
        }
    }

    fn has(&self, ino: u64) -> bool {
        self.has_any.load(Ordering::Acquire) && self.files.lock().has(ino)
    }

    /// Records that the kernel's size of the file is not too large.
    pub(crate) fn remove(&self, ino: u64) {
        if self.has_any.load(Ordering::Acquire) {
            self.files.lock().clear(ino);
        }
    }

    pub(crate) fn all(&self) -> Vec<u64> {
        self.files.lock().inos().collect()
    }
}

impl Kernel {
    /// Guards the reads of `files` for the time of the recovery. Call it before the first request.
    pub(crate) fn guard_shortened(self: &Arc<Self>, files: Vec<u64>) {
        if files.is_empty() {
            return;
        }
        for &ino in &files {
            self.shortened.files.lock().set(Kind::Shortened, ino);
        }
        self.shortened.has_any.store(true, Ordering::Release);
        let kernel = self.clone();
        self.cx.spawn_until_stop(async move {
            for ino in files {
                kernel.cx.coherence.kernel_knows(ino).await;
            }
            tokio::time::sleep(RECOVERY).await;
            kernel.shortened.has_any.store(false, Ordering::Release);
            kernel.shortened.files.lock().retain(|_| false);
        });
    }

    /// Reads for the kernel. Pass the result through [`Kernel::reply_to_read`].
    pub(crate) async fn read(&self, file: &FileHandle, read: Read) -> FsResult<Vec<Bytes>> {
        file.read_ahead.lock().set_feeds_kernel(read.fills_pages);
        let was_unsafe = self.may_keep_lost_size(file);
        let attempt = || self.data.read_vectored(file, read.offset, read.length);
        let mut pieces = attempt().await?;
        if let Some(since) = self.overlapping_invalidation(read, &pieces) {
            // If the read has to fail, its repetition then counts as newer than the invalidation.
            tokio::time::sleep_until((since + UNTIL_BEGUN).into()).await;
            // The file may have grown to the size that the kernel has.
            pieces = Box::pin(attempt()).await?;
        }
        match read.zeros_from(&pieces).is_some() && (was_unsafe || self.may_keep_lost_size(file)) {
            true => Err(Errno::IO),
            false => Ok(pieces),
        }
    }

    /// Calls `reply` so that no invalidation can begin between the last check and the reply.
    pub(crate) fn reply_to_read(
        &self,
        read: Read,
        pieces: FsResult<Vec<Bytes>>,
        reply: impl FnOnce(FsResult<Vec<Bytes>>),
    ) {
        let pieces = match pieces {
            Ok(pieces) if read.zeros_from(&pieces).is_some() => pieces,
            other => return reply(other),
        };
        let _gate = self.cx.coherence.gate();
        match self.overlapping_invalidation(read, &pieces) {
            // The kernel repeats a failed read-ahead, and most programs repeat the call.
            Some(_) => reply(Err(Errno::INTR)),
            None => reply(Ok(pieces)),
        }
    }

    /// The start of an invalidation because of which the kernel may show zeros after `pieces`.
    fn overlapping_invalidation(&self, read: Read, pieces: &[Bytes]) -> Option<Instant> {
        let (coherence, end) = (&self.cx.coherence, read.zeros_from(pieces)?);
        let since = coherence
            .dentries
            .lock()
            .invalidated_beyond(read.ino, end)?;
        // An invalidation of pages cannot end before an older read, because it waits for that read.
        let may_be_older =
            || read.received < since + UNTIL_BEGUN && coherence.is_outdated_in_kernel(read.ino);
        (read.received <= since || may_be_older()).then_some(since)
    }

    /// Whether a crash has shortened the file, and the kernel may ignore the end of a read. It does
    /// so from the start of a write, before the mount hears of that, so every writer counts.
    fn may_keep_lost_size(&self, file: &FileHandle) -> bool {
        let ino = file.inode.ino;
        let is_writer = |it: &Arc<FileHandle>| {
            // The journal does not say whether a handle that was already broken is writable.
            let may_write = it.is_writable || it.lost_lock().is_some();
            it.inode.ino == ino && may_write && it.number != file.number
        };
        self.shortened.has(ino)
            && (self.cx.coherence.is_outdated_in_kernel(ino)
                || self.files.all().iter().any(is_writer))
    }
}
