//! Confirmations that the leader waits for. See [`super::Watcher::names_dropped`].

use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{FutureExt, StreamExt};
use heliofs_proto::v1;
use parking_lot::Mutex;

use super::shared::Shared;

/// Each confirmation is sent as soon as it is ready, so a busy directory delays no other.
#[derive(Default)]
pub(super) struct Confirmations {
    /// Each yields the stream that asked and the number of the request.
    pending: Mutex<FuturesUnordered<BoxFuture<'static, (u64, u64)>>>,
    sender: AtomicWaker,
}

impl Confirmations {
    /// Takes the numbers to send on stream `line`. Those of earlier streams mean nothing there.
    pub(super) fn take_ready(&self, line: u64, context: &mut Context<'_>) -> Vec<u64> {
        self.sender.register(context.waker());
        let (mut pending, mut ready) = (self.pending.lock(), Vec::new());
        while let Poll::Ready(Some((asked_on, number))) = pending.poll_next_unpin(context) {
            ready.extend((asked_on == line).then_some(number));
        }
        ready
    }
}

impl Shared {
    /// Handles an invalidation that only asks for a confirmation.
    pub(super) fn confirm(&self, request: &v1::Invalidation) {
        let (line, number) = (self.state.lock().line(), request.confirm);
        if let (Some(watcher), Some(line)) = (&self.options.watcher, line) {
            let dropped = if request.attr {
                watcher.permissions_dropped(request.ino)
            } else {
                watcher.names_dropped(request.ino)
            };
            let confirmation = dropped.map(move |()| (line, number)).boxed();
            self.confirmations.pending.lock().push(confirmation);
            self.confirmations.sender.wake();
        }
    }
}
