//! Keeps the kernel from showing zeros beyond the end of a file that has become shorter.
//!
//! The kernel fills the rest of a short read with zeros, and shows them up to the size that it has.
//! The reply therefore waits until a probe has seen that the kernel has the smaller size.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, select_all};
use heliofs_proto::task::SpawnBoxed;
use tokio::time::{sleep, timeout};

use super::{Failure, Offer, Purpose, Refresher};
use crate::cache::coherence::view::Writer;
use crate::errno::FsResult;
use crate::file::handle::FileHandle;

/// How long a read waits for the smaller size. A local write that waits for the read's page holds
/// the inode lock, and then nothing can change the size.
const READ_WAIT: Duration = Duration::from_secs(2);

/// How long a read waits for its probes before it makes new ones.
const PROBE_WAIT: Duration = Duration::from_millis(200);

/// The pause between two looks at the kernel's size.
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// A read request of the kernel.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u64,
    /// It is false for direct I/O.
    pub fills_pages: bool,
}

impl Refresher {
    /// Reads for the kernel.
    pub(crate) async fn read(
        self: &Arc<Self>,
        file: &FileHandle,
        read: Read,
    ) -> FsResult<Vec<Bytes>> {
        file.read_ahead.lock().set_feeds_kernel(read.fills_pages);
        let (ino, mut deadline) = (file.inode.ino, None);
        self.view(ino, |view| {
            view.is_in_use |= read.fills_pages;
            if read.fills_pages && view.has_writer(Writer::Cached) {
                view.refills.read(read.offset..read.offset + read.length);
            }
        });
        loop {
            let pieces = self
                .names
                .data
                .reader
                .read_vectored(file, read.offset, read.length)
                .await?;
            let found: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
            let end = read.offset + found;
            if !read.fills_pages || found == read.length || self.admit(ino, end, None) {
                return Ok(pieces);
            }
            // The first repetition finds out whether the file has grown instead.
            let Some(deadline) = deadline else {
                deadline = Some(Instant::now() + READ_WAIT);
                continue;
            };
            match self.lower_size(ino, end).await {
                Ok(seen) if self.admit(ino, end, seen) => return Ok(pieces),
                Err(Failure::File(error)) => return Err(error),
                Ok(_) | Err(Failure::Overtaken) if Instant::now() < deadline => {
                    sleep(LOOK_EVERY).await
                }
                _ => {
                    tracing::debug!(ino, end, "a short read goes on without the smaller size");
                    self.view(ino, |view| view.read_short(end));
                    return Ok(pieces);
                }
            }
        }
    }

    /// Records a short read if it is safe, and returns whether it is.
    fn admit(&self, ino: u64, end: u64, seen: Option<u64>) -> bool {
        self.view(ino, |view| {
            view.hides(end, seen)
                .then(|| view.read_short(end))
                .is_some()
        })
    }

    /// Tries to lower the kernel's size to at most `end`, and returns the size that it has.
    fn lower_size(
        self: &Arc<Self>,
        ino: u64,
        end: u64,
    ) -> BoxFuture<'_, Result<Option<u64>, Failure>> {
        Box::pin(async move {
            let turns = self.turns(ino);
            turns.read_waits.notify_waiters();
            let resizing = [turns.resize(), turns.resize()];
            let (has_writer, since) = self.view(ino, |view| {
                view.doubt();
                (view.has_writer(Writer::Direct), view.version())
            });
            if has_writer {
                drop(resizing);
                self.cx.coherence.followed.add(ino);
                let (seen, _) = self.probe(ino, Purpose::Look, None).await?;
                return Ok(seen.map(|it| it.size));
            }
            let entry = self.names.get_attr(ino).await.map_err(Failure::File)?;
            if entry.attr.size > end {
                return Err(Failure::Overtaken);
            }
            let offer = Offer {
                entry,
                since,
                is_complete: false,
            };
            // The probe that changes the size then waits for this read's pages. The other one
            // finds nothing to change, and reports the size.
            let probes = resizing.map(|resizing| {
                let this = self.clone();
                self.cx.runtime.spawn_boxed(async move {
                    let probed = this.probe(ino, Purpose::Offer, Some(offer)).await;
                    this.view(ino, |view| view.doubt());
                    drop(resizing);
                    probed
                })
            });
            match timeout(PROBE_WAIT, select_all(probes)).await {
                Ok((Ok(probed), ..)) => Ok(probed?.0.map(|it| it.size)),
                _ => Err(Failure::Overtaken),
            }
        })
    }
}
