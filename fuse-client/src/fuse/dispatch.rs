//! Runs an operation and answers the kernel exactly once, with its result or with EINTR.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};

use futures::future::BoxFuture;
use heliofs_vfs::adapter::cancel;
use heliofs_vfs::errno::{Errno, FsResult};
use heliofs_vfs::fs::Fs;
use heliofs_vfs::metrics::Op;

use super::Adapter;
use super::abandoned::Abandoned;
use super::access_log::{Answer, Asked};
use super::interrupts::Interrupts;
use super::reply::Reply;
use super::scope::{Kind, Scope};
use super::signals::Pending;

/// The requests in flight.
#[derive(Default)]
pub(super) struct Requests {
    pub(super) interrupts: Interrupts,
    pub(super) abandoned: Abandoned,
}

/// Whether the kernel may have reached the inode by a path, which it resolves again after ESTALE.
/// An open prepares for that by itself.
fn may_follow_lookup(op: Op) -> bool {
    matches!(
        op,
        Op::GetAttr
            | Op::SetAttr
            | Op::ReadLink
            | Op::Link
            | Op::GetXattr
            | Op::SetXattr
            | Op::ListXattr
            | Op::RemoveXattr
    )
}

impl Adapter {
    /// Runs an operation: here as far as it gets, then on the runtime.
    pub(super) fn run(&self, operation: impl Future<Output = ()> + Send + 'static) {
        self.run_boxed(Box::pin(operation));
    }

    fn run_boxed(&self, mut operation: BoxFuture<'static, ()>) {
        let runtime = self.fs.runtime();
        let entered = runtime.enter();
        let mut context = Context::from_waker(Waker::noop());
        if operation.as_mut().poll(&mut context).is_pending() {
            // Its wakers are registered anew when it is polled there.
            let running = self.gate.count();
            runtime.spawn(async move {
                operation.await;
                drop(running);
            });
        }
        drop(entered);
        self.gate.pass();
    }

    /// Like [`Adapter::answer_in`], for a query that may overtake abandoned requests.
    pub(super) fn answer<T: Answer + Send + 'static, F>(
        &self,
        asked: Asked,
        answer: impl Reply<T>,
        operation: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) where
        F: Future<Output = FsResult<T>> + Send + 'static,
    {
        self.answer_in(Scope::default(), asked, answer, operation);
    }

    /// Runs and measures `operation`, and passes its result to the kernel through `answer`.
    pub(super) fn answer_in<T: Answer + Send + 'static, F>(
        &self,
        scope: Scope,
        mut asked: Asked,
        answer: impl Reply<T>,
        operation: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) where
        F: Future<Output = FsResult<T>> + Send + 'static,
    {
        let (fs, requests) = (self.fs.clone(), self.requests.clone());
        let (op, origin, kind) = (asked.op, asked.origin, scope.kind);
        let subject = scope.subject.filter(|_| may_follow_lookup(op));
        // The crashed process may have applied it. A repetition could fail with EEXIST although the
        // call had succeeded, or take effect twice.
        let is_in_doubt = origin.is_resent() && scope.mutates();
        let earlier = requests.abandoned.before(&scope, origin.thread);
        self.run(cancel::scope(async move {
            let fs = &fs;
            let mut work = pin!(async {
                if is_in_doubt {
                    return Err(Errno::IO);
                }
                let _admitted = match subject.filter(|_| op == Op::GetAttr) {
                    Some(ino) => Some(cancel::point(fs.kernel_side().admit(ino)).await?),
                    None => None,
                };
                let turn = async {
                    for end in earlier {
                        end.cancelled().await;
                    }
                    // What was not begun need not fail with a session that has just ended.
                    fs.kernel_side().await_session().await;
                };
                match kind {
                    Kind::Close | Kind::Release => turn.await,
                    _ => cancel::point(turn).await?,
                }
                operation(fs.clone()).await
            });
            let respond = move |result: FsResult<T>| {
                if let (Err(Errno::STALE), Some(ino)) = (&result, subject) {
                    fs.kernel_side().send_back(origin.thread, ino);
                }
                let failed = result.is_err();
                asked.met(&result);
                answer(fs, result);
                asked.ended(fs.metrics(), failed);
            };
            let signal = tokio::select! {
                // An operation that is ready at once is never registered for interrupts.
                biased;
                result = &mut work => return respond(result),
                signal = requests.interrupts.give_up(origin, kind) => signal,
            };
            cancel::request();
            match cancel::wind_down(&mut work).await {
                // Nothing has changed, but after EINTR the kernel would drop the names, which
                // breaks `getcwd` below them. A dying caller never sees the error.
                Some(Err(Errno::INTR)) if signal == Pending::Fatal && scope.mutates() => {
                    return respond(Err(Errno::IO));
                }
                Some(result) => return respond(result),
                None => {}
            }
            let is_awaited = scope.mutates() || kind == Kind::Close;
            let _running = requests.abandoned.add(scope, origin.thread, fs.coherence());
            respond(Err(Errno::INTR));
            let outcome = match work.await.map(|answer| answer.handle()) {
                // The kernel does not know the handle and will never release it.
                Ok(Some(handle)) => Box::pin(fs.release(handle)).await,
                outcome => outcome.map(drop),
            };
            if is_awaited && let Err(error) = outcome {
                tracing::warn!(op = op.name(), pid = origin.thread, %error, "an interrupted operation failed in the background");
            }
        }));
    }
}
