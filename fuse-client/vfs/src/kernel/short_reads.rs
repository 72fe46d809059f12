//! Keeps the kernel from showing zeros beyond the end of a file that has become shorter.
//!
//! The kernel fills the rest of a short read with zeros, and takes its end as the file's new size.
//! It keeps the former size, and shows the zeros, if a write or an invalidation has overlapped the
//! read. No reply can override that, so a read fails if it may be in this situation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Kernel;
use crate::data::handle::FileHandle;
use crate::errno::{Errno, FsResult};

/// The kernel has certainly begun an invalidation this long after a notifier thread took it up.
const UNTIL_BEGUN: Duration = Duration::from_millis(50);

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

impl Kernel {
    /// Notes a write request, even one that fails. An append reveals the size that the kernel has.
    pub(crate) fn note_write(&self, ino: u64, offset: u64, is_append: bool) {
        if !self.shortened.has(ino) {
            return;
        }
        let size = self.cx.coherence.inodes.get(ino).map(|it| it.lock().size());
        match is_append && Some(offset) <= size {
            true => self.shortened.remove(ino),
            false => self.shortened.written(ino, Instant::now()),
        }
    }

    /// Reads for the kernel. Pass the result through [`Kernel::reply_to_read`].
    pub(crate) async fn read(&self, file: &FileHandle, read: Read) -> FsResult<Vec<Bytes>> {
        file.read_ahead.lock().set_feeds_kernel(read.fills_pages);
        let was_unsafe = self.may_keep_lost_size(file);
        let attempt = || self.data.read_vectored(file, read.offset, read.length);
        let mut pieces = attempt().await?;
        if self.overlap(read, &pieces).is_some() {
            // The file may have grown to the size that the kernel has.
            pieces = Box::pin(attempt()).await?;
        }
        if let Some(since) = self.overlap(read, &pieces) {
            // If the read has to fail, its repetition then counts as newer than the invalidation.
            tokio::time::sleep_until((since + UNTIL_BEGUN).into()).await;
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
        let Ok(found) = &pieces else {
            return reply(pieces);
        };
        let Some(end) = read.zeros_from(found) else {
            return reply(pieces);
        };
        let _gate = self.cx.coherence.gate();
        if self.overlap(read, found).is_some() {
            // The kernel repeats a failed read-ahead, and most programs repeat the call.
            return reply(Err(Errno::INTR));
        }
        self.cx
            .coherence
            .dentries
            .lock()
            .lower_size(read.ino, end, read.received);
        self.shortened.remove(read.ino);
        reply(pieces);
    }

    /// When an invalidation began or the kernel got a larger size, if it may therefore show zeros
    /// after `pieces`.
    fn overlap(&self, read: Read, pieces: &[Bytes]) -> Option<Instant> {
        let (coherence, end) = (&self.cx.coherence, read.zeros_from(pieces)?);
        let since = coherence.dentries.lock().disturbed_beyond(read.ino, end)?;
        // An invalidation of pages cannot end before an older read, because it waits for that read.
        let may_be_older =
            || read.received < since + UNTIL_BEGUN && coherence.is_outdated_in_kernel(read.ino);
        (read.received <= since || may_be_older()).then_some(since)
    }

    /// Whether a crash has shortened the file, and the kernel may ignore the end of a read.
    fn may_keep_lost_size(&self, file: &FileHandle) -> bool {
        let ino = file.inode.ino;
        let is_writer = |it: &Arc<FileHandle>| {
            // The journal does not say whether a handle that was already broken is writable.
            let may_write = it.is_writable || it.lost_lock().is_some();
            it.inode.ino == ino && may_write && it.number != file.number
        };
        self.shortened.has(ino)
            && (self.cx.coherence.is_outdated_in_kernel(ino)
                || self.shortened.is_busy(ino, Instant::now())
                    && self.files.all().iter().any(is_writer))
    }
}
