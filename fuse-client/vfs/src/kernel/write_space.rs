//! Makes a `write` fail if it does not fit, because many programs never check `close`.
//!
//! A write is buffered only with reserved space. Without it, the write is committed on its own
//! before it returns. The cluster thus decides what needs space, and an overwrite still succeeds.

use futures::future::BoxFuture;

use super::Kernel;
use super::content::WriteHow;
use crate::cancel;
use crate::errno::FsResult;
use crate::file::handle::FileHandle;

/// What precedes an attempt to buffer a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// Nothing, because the caller cannot wait.
    Immediate,
    /// The setuid and setgid bits have been dealt with.
    Prepared,
    /// It needs no reservation, and the reserved data before it cannot be flushed first.
    Unreserved,
    /// The buffer has been emptied, and the caller commits this write at once.
    Through,
}

impl Kernel {
    /// Nobody would get the error for a mapped page, and the library's `close` returns its own. A
    /// rejected append must not stay in the buffer, though, because its caller will repeat it.
    pub(super) fn must_fit(&self, how: WriteHow, data: &[u8]) -> bool {
        how.uid.is_some() && !data.is_empty() && (how.append || self.refresher.is_mounted())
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
            let (is_writing_through, is_reserved) = {
                let state = inode.state();
                (state.is_writing_through, state.reservation.is_some())
            };
            if is_writing_through {
                drop(cancel::point(inode.changing.lock()).await?);
                return Ok(None);
            }
            let (session, reservations) = (self.cx.session(), &self.data.reservations);
            let reserve = || reservations.reserve_write(inode, data.len().max(1) as u64);
            if !must_fit && !is_reserved || reserve().await {
                return Ok(None);
            }
            if !must_fit {
                // This write should not get the earlier ones rejected. The next sync reports a
                // failure, and the kernel would not offer a mapped page again.
                return match self.data.flush(inode).await {
                    Ok(()) => Ok(None),
                    Err(_) => self.buffer(file, how, data, Attempt::Unreserved),
                };
            }
            let mut written = None;
            let flushed = async {
                if !session.lease_valid() {
                    // During an outage, the write fails here without any effect.
                    cancel::point(reservations.refresh_limits(&session)).await??;
                    if reserve().await {
                        return Ok(());
                    }
                }
                self.write_through(file, how, data, &mut written).await
            };
            match flushed.await {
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
        inode.state().is_writing_through = true;
        scopeguard::defer! {
            self.data.settle(inode);
            inode.state().is_writing_through = false;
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
        let mut state = inode.state();
        // A commit without a response may still take effect, so its data stays.
        if flushed.is_err() && !state.data.is_in_doubt() {
            state.data.discard();
            *written = None;
        }
        drop(state);
        if flushed.is_err() {
            self.cx.coherence.tell_pages(inode.ino);
        }
        flushed
    }
}
