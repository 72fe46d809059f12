//! Cooperative cancellation of an operation whose caller was interrupted.
//!
//! Most operations must not be dropped half way. An operation marks the waits at which it can stop
//! without any effect by wrapping them in [`point`]. Outside [`scope`], nothing is ever cancelled.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

use crate::errno::{Errno, FsResult};

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Cancelled,
    TooLate,
}

tokio::task_local! {
    static STATE: Cell<State>;
    static IS_FINISHING: Cell<bool>;
}

fn is(state: State) -> bool {
    STATE.try_with(Cell::get).ok() == Some(state)
}

/// Gives `operation` its own cancellation state.
pub fn scope<F: Future>(operation: F) -> impl Future<Output = F::Output> {
    let operation = IS_FINISHING.scope(Cell::new(false), operation);
    STATE.scope(Cell::new(State::Running), operation)
}

/// Runs a short step that even an interrupted caller must wait for.
pub(crate) async fn finish<F: Future>(step: F) -> F::Output {
    // Outside a scope, no caller stops waiting anyway.
    let set = |value| IS_FINISHING.try_with(|it| it.set(value)).unwrap_or(());
    set(true);
    let output = step.await;
    set(false);
    output
}

/// Polls the current operation, which was cancelled, until its caller need not wait any more.
/// Returns its result if it has ended by then.
pub fn wind_down<F: Future + Unpin>(mut operation: F) -> impl Future<Output = Option<F::Output>> {
    poll_fn(
        move |context| match Pin::new(&mut operation).poll(context) {
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending if IS_FINISHING.try_with(Cell::get).unwrap_or(false) => Poll::Pending,
            Poll::Pending => Poll::Ready(None),
        },
    )
}

/// Cancels the current operation, unless that is too late. Nothing is woken: the caller runs in the
/// same task and polls the operation next.
pub fn request() {
    if is(State::Running) {
        STATE.with(|state| state.set(State::Cancelled));
    }
}

/// Records that the operation has taken effect, so that EINTR would mislead its caller.
pub(crate) fn too_late() {
    if is(State::Running) || is(State::Cancelled) {
        STATE.with(|state| state.set(State::TooLate));
    }
}

/// Whether the current operation has taken effect and can no longer be cancelled.
pub fn is_too_late() -> bool {
    is(State::TooLate)
}

/// Fails with EINTR if the operation was cancelled.
pub(crate) fn check() -> FsResult<()> {
    match is(State::Cancelled) {
        true => Err(Errno::INTR),
        false => Ok(()),
    }
}

/// Ends when the operation is cancelled.
pub(crate) fn requested() -> impl Future<Output = ()> {
    poll_fn(|_| match is(State::Cancelled) {
        true => Poll::Ready(()),
        false => Poll::Pending,
    })
}

/// Awaits `wait`, or drops it and fails with EINTR. A result that is ready wins over cancellation.
pub async fn point<F: Future>(wait: F) -> FsResult<F::Output> {
    check()?;
    let mut wait = pin!(wait);
    poll_fn(|context| match wait.as_mut().poll(context) {
        Poll::Pending if is(State::Cancelled) => Poll::Ready(Err(Errno::INTR)),
        polled => polled.map(Ok),
    })
    .await
}
