//! Makes a `write` fail if it does not fit, because many programs never check `close`.
//!
//! A write is buffered only with reserved space. Without it, the write is committed on its own
//! before it returns. The cluster thus decides what needs space, and an overwrite still succeeds.

use futures::future::BoxFuture;

use super::Kernel;
use super::content::WriteHow;
use crate::cancel;
use crate::data::handle::FileHandle;
use crate::errno::{Errno, FsResult};

/// What precedes an attempt to buffer a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// Nothing, because the caller cannot wait.
    Immediate,
    /// The setuid and setgid bits have been dealt with.
    Prepared,
    /// The buffer has also been emptied, and the caller commits this write at once.
    Through,
}

impl Kernel {
    /// Nobody would get the error for a mapped page, and the library's `close` returns its own.
    pub(super) fn must_fit(&self, how: WriteHow, data: &[u8]) -> bool {
        how.uid.is_some() && !data.is_empty() && self.refresher.is_mounted()
    }

    /// Follows a write that could not be buffered. Returns its length if it is done, or `None` if
    /// the caller is to try again.
    pub(super) fn find_space<'a>(
        &'a self,
        file: &'a FileHandle,
        how: WriteHow,
        data: &'a [u8],
    ) -> BoxFuture<'a, FsResult<Option<u32>>> {
        Box::pin(async move {
            let (inode, must_fit) = (&file.inode, self.must_fit(how, data));
            let promise = *inode.promise.lock();
            if promise.is_writing_through {
                drop(cancel::point(inode.changing.lock()).await?);
                return Ok(None);
            }
            let (session, reservations) = (self.cx.session(), &self.data.reservations);
            if !must_fit && promise.reservation.is_none()
                || reservations
                    .reserve_write(inode, data.len().max(1) as u64)
                    .await
                || self.cx.renewed(&session).await
            {
                return Ok(None);
            }
            let mut written = None;
            let flushed = if must_fit {
                self.write_through(file, how, data, &mut written).await
            } else {
                // This write must not get the earlier ones rejected.
                self.data.flush(inode).await
            };
            match flushed {
                Err(_) if self.cx.renewed(&session).await => self.sync(file).await?,
                flushed => flushed?,
            }
            Ok(written)
        })
    }

    /// Commits the earlier data, and then this write. `written` is set unless it had no effect.
    async fn write_through(
        &self,
        file: &FileHandle,
        how: WriteHow,
        data: &[u8],
        written: &mut Option<u32>,
    ) -> FsResult<()> {
        let inode = &file.inode;
        // Nobody else may flush or stage data that can still be taken back.
        let _changing = cancel::point(inode.changing.lock()).await?;
        let _staging = inode.staging.lock().await;
        inode.promise.lock().is_writing_through = true;
        scopeguard::defer! {
            self.data.settle(inode);
            inode.promise.lock().is_writing_through = false;
        }
        self.data.flush_locked(inode).await?;
        cancel::check()?;
        *written = self.buffer(file, how, data, Attempt::Through)?;
        if written.is_none() {
            return Ok(());
        }
        cancel::too_late();
        let mut flushed = self.data.flush_locked(inode).await;
        if flushed.is_err() && self.fits_after_all(inode).await {
            flushed = self.data.flush_locked(inode).await;
        }
        if let Err(Errno::NOSPC | Errno::DQUOT) = flushed {
            let mut state = inode.lock();
            state.pieces.clear();
            state.batches.clear();
            (state.mtime, state.retry, *written) = (None, None, None);
            drop(state);
            self.cx.coherence.tell_pages(inode.ino);
        }
        flushed
    }
}
