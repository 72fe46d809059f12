//! Lets callers wait for their turn in the [queue](crate::deferral::queue).
//!
//! A caller whose turn has come submits its request to the session itself. Handing it to the task
//! that sends batches would add two thread switches to every synchronous operation.

use heliofs_proto::ids::Ino;

use crate::cancel;
use crate::deferral::directories::DelegatedDirectories;
use crate::deferral::queue::{Request, Status};
use crate::errno::{Errno, FsResult};
use crate::outbox::{Outbox, WAIT_MAX};

/// A request's place in the queue. Entries that depend on it wait until this is dropped.
pub(crate) struct Turn<'a> {
    ahead: &'a DelegatedDirectories,
    number: u64,
}

impl Turn<'_> {
    /// Fails with EIO if the request was cancelled, or if the cluster does not respond in time.
    pub(crate) async fn wait(&self) -> FsResult<()> {
        let mut status = self.ahead.lock().queue.status(self.number);
        if status == Status::Blocked {
            let unblocked = tokio::time::timeout(WAIT_MAX, self.unblocked());
            status = unblocked.await.map_err(|_| Errno::IO)?;
        }
        (status == Status::Ready).then_some(()).ok_or(Errno::IO)
    }

    async fn unblocked(&self) -> Status {
        self.ahead.work.notify_one();
        let unblocked = self.ahead.until(|state| {
            Some(state.queue.status(self.number)).filter(|it| *it != Status::Blocked)
        });
        unblocked.await
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let is_awaited = self.ahead.lock().queue.finish(self.number);
        if is_awaited {
            self.ahead.work.notify_one();
            self.ahead.wake();
        }
    }
}

impl Outbox {
    pub(crate) fn enqueue(&self, request: Request) -> Turn<'_> {
        let ahead = &self.cx.coherence.ahead;
        let number = ahead.lock().queue.request(request);
        Turn { ahead, number }
    }

    /// Sends the deferred operations now, for a caller who will wait for them after other work.
    pub(crate) fn hasten(&self) {
        let ahead = &self.cx.coherence.ahead;
        let mut state = ahead.lock();
        if state.queued() > 0 {
            state.queue.hurry();
            drop(state);
            ahead.work.notify_one();
        }
    }

    /// Waits without a deadline until the deferred operations up to `mark` have an outcome.
    pub(crate) async fn settle_up_to(&self, mark: u64) {
        self.enqueue(Request::Barrier(mark)).unblocked().await;
    }

    /// Waits for the deferred operations on these inodes and on names in them, so that a read from
    /// the cluster observes them.
    pub(crate) async fn settled(&self, inos: &[u64]) -> FsResult<()> {
        let (mut last, trash) = {
            let state = self.cx.coherence.ahead.lock();
            (state.queue.last_on(inos), state.pending_trash())
        };
        if let Some((trash, removal)) = trash
            && inos.iter().any(|ino| self.gains_removed(trash, *ino))
        {
            last = last.max(removal);
        }
        match last {
            0 => Ok(()),
            last => self.enqueue(Request::Barrier(last)).wait().await,
        }
    }

    /// Whether removals add names to a directory: the trash, one of its hours, or the root while
    /// that stands in for the trash.
    fn gains_removed(&self, trash: Ino, ino: u64) -> bool {
        let parent = || Some(self.cx.coherence.cache.attr(ino)?.0.parent);
        ino == trash.0 || trash != Ino::ROOT && parent() == Some(trash.0)
    }

    /// Waits for all deferred operations. Reports those on `ino`, or in it, that were rejected.
    pub(crate) async fn settled_all(&self, ino: Option<u64>) -> FsResult<()> {
        let ahead = &self.cx.coherence.ahead;
        let last = ahead.lock().queue.last_deferred();
        self.enqueue(Request::Barrier(last)).wait().await?;
        // Nobody gets the result of an interrupted call, so the next one has to report the loss.
        let ino = ino.filter(|_| cancel::check().is_ok());
        ino.map_or(Ok(()), |ino| {
            self.cx.coherence.ledger.report_operations(ino)
        })
    }
}
