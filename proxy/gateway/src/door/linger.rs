//! Lets a client finish sending before its connection closes (RFC 9112, section 9.6).
//!
//! Closing a socket with unread bytes resets the connection. A client whose request was rejected
//! before its body had arrived would then report a network error instead of the response.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// A client that is silent for this long has finished. Idle connections delay a shutdown by as much.
const SILENCE: Duration = Duration::from_millis(500);

/// A client that sends for longer gets the reset after all.
const TIME_MAX: Duration = Duration::from_secs(10);

/// A connection whose shutdown discards what still arrives.
pub(super) struct Lingering<Io> {
    io: Io,
    /// Once the sending side is closed: the wait for further bytes, and the end of all waiting.
    closing: Option<(Pin<Box<Sleep>>, Instant)>,
}

impl<Io> Lingering<Io> {
    pub(super) fn new(io: Io) -> Self {
        Self { io, closing: None }
    }
}

impl<Io: AsyncRead + Unpin> AsyncRead for Lingering<Io> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl<Io: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Lingering<Io> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, closing } = self.get_mut();
        if closing.is_none() {
            ready!(Pin::new(&mut *io).poll_shutdown(cx))?;
        }
        let (silence, end) =
            closing.get_or_insert_with(|| (Box::pin(sleep(SILENCE)), Instant::now() + TIME_MAX));
        let mut discarded = [0; 16 << 10];
        while Instant::now() < *end {
            let mut buffer = ReadBuf::new(&mut discarded);
            match Pin::new(&mut *io).poll_read(cx, &mut buffer) {
                Poll::Pending => return silence.as_mut().poll(cx).map(Ok),
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    silence.as_mut().reset(Instant::now() + SILENCE);
                }
                // The client has closed its side, in good order or not.
                Poll::Ready(_) => break,
            }
        }
        Poll::Ready(Ok(()))
    }
}
