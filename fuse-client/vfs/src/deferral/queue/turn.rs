//! Lets callers wait for their turn in the [queue](crate::deferral::queue).
//!
//! A caller whose turn has come submits its request to the session itself. Handing it to the task
//! that sends batches would add two thread switches to every synchronous operation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1::{self, command::Op};
use meta_client::{ClientError, Session};
use scopeguard::guard;
use tokio::time::timeout;

use super::send::BATCH;
use super::{Request, Status};
use crate::cache::meta_cache::Found;
use crate::context::Context;
use crate::deferral::directories::{DelegatedDirectories, Plan, State};
use crate::errno::{Errno, FsResult};
use crate::outbox::{WAIT_MAX, subjects};

/// A request's place in the queue. Entries that depend on it wait until this is dropped.
pub(crate) struct Turn<'a> {
    ahead: &'a DelegatedDirectories,
    number: u64,
}

impl Turn<'_> {
    /// Fails with EIO if the request was cancelled, or if the cluster does not respond in time.
    async fn wait(&self) -> FsResult<()> {
        let mut status = self.ahead.lock().queue.status(self.number);
        if status == Status::Blocked {
            let unblocked = timeout(WAIT_MAX, self.unblocked());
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

/// Adds operations to the queue, and waits for their outcome.
#[derive(Clone)]
pub(crate) struct QueueHandle {
    pub(in crate::deferral) cx: Arc<Context>,
}

impl QueueHandle {
    fn directories(&self) -> &DelegatedDirectories {
        &self.cx.coherence.ahead
    }

    fn enqueue(&self, request: Request) -> Turn<'_> {
        let ahead = self.directories();
        let number = ahead.lock().queue.request(request);
        Turn { ahead, number }
    }

    /// Tries an operation on the delegated directories, as often as it has to wait. The result comes
    /// with the position that it reflects. `None` means that the cluster has to be asked.
    pub(in crate::deferral) async fn try_locally<T>(
        &self,
        mut plan: impl FnMut(&mut State) -> Plan<T>,
    ) -> FsResult<Option<(T, Position)>> {
        let directories = self.directories();
        let give_up = tokio::time::Instant::now() + WAIT_MAX;
        loop {
            let (planned, queued, deferred, at) = {
                let mut state = directories.lock();
                if state.is_idle() || !self.cx.trusted() {
                    return Ok(None);
                }
                let before = state.queued();
                state.is_fenced = state.is_read_only || !self.cx.session.load().may_defer();
                let planned = plan(&mut state);
                (planned, state.queued(), state.queued() - before, state.at())
            };
            self.cx.metrics.ahead_changes.inc_by(deferred as u64);
            let mut moved = match planned {
                Plan::Answered(result) => {
                    // The sender already knows of the operations in between.
                    if deferred > 0 && (queued == 1 || queued == BATCH) {
                        directories.work.notify_one();
                    }
                    return Ok(Some((result, at)));
                }
                Plan::Usual => return Ok(None),
                Plan::Wait => directories.watch(),
            };
            directories.work.notify_one();
            // The state may have changed before the subscription, so the wait is short.
            let again = timeout(Duration::from_millis(5), moved.changed());
            if again.await.is_err() && tokio::time::Instant::now() > give_up {
                return Err(Errno::IO);
            }
        }
    }

    /// Like [`Self::try_locally`] for a plan that queues one operation if it succeeds, but returns
    /// only when that has committed. After a timeout it may still commit, like any other request.
    pub(in crate::deferral) async fn commit_in_batch<T>(
        &self,
        mut plan: impl FnMut(&mut State) -> Plan<FsResult<T>>,
    ) -> FsResult<Option<(T, Position)>> {
        let queued = self.try_locally(|state| {
            plan(state).map(|result| result.map(|it| (it, state.queue.watch_last())))
        });
        let Some((queued, at)) = queued.await? else {
            return Ok(None);
        };
        let (result, outcome) = queued?;
        self.directories().work.notify_one();
        match timeout(WAIT_MAX, outcome).await {
            Ok(Ok(verdict)) => verdict.map(|()| Some((result, at))),
            Ok(Err(_)) | Err(_) => Err(Errno::IO),
        }
    }

    /// Queues an operation that is not deferred, returns the delegations of the directories that it
    /// changes, and waits for its turn. They are not requested again while the result lives.
    pub(crate) async fn admit(&self, op: &Op) -> FsResult<impl Sized + use<'_>> {
        let (delegated, cache) = (self.directories(), &self.cx.coherence.cache);
        if delegated.lock().is_read_only {
            return Err(Errno::ROFS);
        }
        let inos = subjects(op);
        let turn = self.enqueue(Request::Operation {
            inos: inos.clone(),
            names: taken_names(op),
        });
        let mut directories = Vec::from_iter(op.entries().into_iter().map(|it| it.0));
        match op {
            Op::SetAttr(_) | Op::SetXattr(_) | Op::RemoveXattr(_) => directories.extend(&inos),
            // The directory of its first name does not cover a file with two names.
            Op::Link(op) => {
                let cached = cache.attr(op.ino).map(|(attr, _)| attr.parent);
                directories.extend(delegated.lock().parent_of(op.ino).or(cached));
            }
            _ => {}
        }
        delegated.lock().policy.proposing(&directories);
        let proposing = guard(directories.clone(), |it| {
            delegated.lock().policy.proposed(&it)
        });
        if !delegated.lock().is_idle() {
            // It may move or remove a delegated directory.
            if matches!(
                op,
                Op::Rename(_)
                    | Op::Unlink(v1::Unlink {
                        directory: true,
                        ..
                    })
            ) {
                for (parent, name) in op.entries() {
                    if let Found::Attr(attr, _) = cache.lookup(parent, name) {
                        directories.push(attr.ino);
                    }
                }
            }
            self.give_back(&directories).await?;
        }
        turn.wait().await?;
        delegated.lock().ask_about(&inos);
        Ok((turn, proposing))
    }

    /// Queues a commit of these files, and waits for its turn.
    pub(crate) async fn admit_commit(&self, inos: &[u64]) -> FsResult<Turn<'_>> {
        let turn = self.enqueue(Request::Commit(inos.to_vec()));
        turn.wait().await?;
        self.directories().lock().ask_about(inos);
        Ok(turn)
    }

    /// An operation that was not deferred has changed `inos`, so their local state is outdated.
    pub(crate) async fn changed_directly(&self, inos: Vec<u64>, terms: Option<v1::Terms>) {
        if terms.is_some() {
            self.directories().lock().saw_terms(terms);
            self.directories().wake();
        }
        if let Err(error) = self.give_back(&inos).await {
            tracing::warn!(%error, "cannot return the delegation of a changed directory");
        }
    }

    /// Waits until those of these directories that are delegated have been returned.
    async fn give_back(&self, directories: &[u64]) -> FsResult<()> {
        let delegated = self.directories();
        {
            let mut state = delegated.lock();
            let in_the_way = state.in_the_way(directories);
            if in_the_way.is_empty() {
                return Ok(());
            }
            state.give_back(in_the_way);
        }
        delegated.wake();
        let returned = delegated.until(|state| {
            let failed = state.is_read_only.then_some(Err(Errno::ROFS));
            state
                .in_the_way(directories)
                .is_empty()
                .then_some(Ok(()))
                .or(failed)
        });
        timeout(WAIT_MAX, returned).await.map_err(|_| Errno::IO)?
    }

    /// Sends the deferred operations now, for a caller who will wait for them after other work.
    pub(crate) fn hasten(&self) {
        let mut state = self.directories().lock();
        if state.queued() > 0 {
            state.queue.hurry();
            drop(state);
            self.directories().work.notify_one();
        }
    }

    /// The number of the newest deferred operation, unless all have an outcome.
    pub(crate) fn last_pending(&self) -> Option<u64> {
        let state = self.directories().lock();
        (!state.is_settled()).then(|| state.mark())
    }

    /// Waits until the deferred operations up to `last` have an outcome.
    pub(crate) async fn settled_up_to(&self, last: u64) -> FsResult<()> {
        self.enqueue(Request::Barrier(last)).wait().await
    }

    /// The same without a deadline.
    pub(in crate::deferral) async fn drained_up_to(&self, last: u64) {
        self.enqueue(Request::Barrier(last)).unblocked().await;
    }

    /// Waits for the deferred operations on these inodes and on names in them.
    pub(crate) async fn settled(&self, inos: &[u64]) -> FsResult<()> {
        let (mut last, trash) = {
            let state = self.directories().lock();
            (state.queue.last_on(inos), state.pending_trash())
        };
        if let Some((trash, removal)) = trash
            && inos.iter().any(|ino| self.gains_removed(trash, *ino))
        {
            last = last.max(removal);
        }
        match last {
            0 => Ok(()),
            last => self.settled_up_to(last).await,
        }
    }

    /// Whether removals add names to a directory: the trash, one of its hours, or the root while
    /// that stands in for the trash.
    fn gains_removed(&self, trash: Ino, ino: u64) -> bool {
        let parent = || Some(self.cx.coherence.cache.attr(ino)?.0.parent);
        ino == trash.0 || trash != Ino::ROOT && parent() == Some(trash.0)
    }

    /// Waits until a `session` that is taking over has given all deferred operations an outcome.
    ///
    /// Errors: that session has ended, too.
    pub(crate) async fn drain_in(&self, session: &Session) -> Result<(), ClientError> {
        let last = self.directories().lock().mark();
        tokio::select! {
            () = self.drained_up_to(last) => Ok(()),
            why = session.ended() => Err(ClientError::SessionGone(why)),
        }
    }

    /// Sends the operations of a crashed worker, and waits for their outcome.
    ///
    /// Errors: the cluster does not respond.
    pub(crate) async fn drain_inherited(&self) -> Result<(), ClientError> {
        self.directories().lock().queue.unpause();
        let last = self.directories().lock().mark();
        // Longer than the wait for a read-only volume, which ends with an outcome.
        let waited = 2 * WAIT_MAX;
        let drained = timeout(waited, self.drained_up_to(last)).await;
        drained.map_err(|_| ClientError::Unavailable {
            waited,
            detail: "the deferred operations of the crashed worker were not committed".to_owned(),
        })
    }
}

/// The names whose inodes a command moves or removes.
fn taken_names(op: &Op) -> Vec<(u64, Bytes)> {
    let count = match op {
        Op::Rename(op) if op.exchange => 2,
        Op::Rename(_) | Op::Unlink(_) => 1,
        _ => 0,
    };
    let taken = op.entries().into_iter().take(count);
    taken.map(|(parent, name)| (parent, name.clone())).collect()
}
