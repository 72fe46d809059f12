//! Orders operations after the changes whose callers have stopped waiting.
//!
//! A program regards a call as over once it has dropped the future, but the operation still runs.
//! The order covers the whole volume, because paths do not tell which operations conflict: links
//! give a file several paths, and a rename changes them. An operation waits only for older ones, so
//! there is no cycle.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};

/// One token for each abandoned change, which is cancelled when the change has ended.
#[derive(Clone, Default)]
pub(crate) struct Abandoned(Arc<Mutex<Vec<CancellationToken>>>);

impl Abandoned {
    /// Waits for the changes that were abandoned before this call, and for no later ones.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut changes = self.0.lock();
        changes.retain(|ended| !ended.is_cancelled());
        let earlier = changes.to_vec();
        async move {
            for ended in earlier {
                ended.cancelled().await;
            }
        }
    }

    /// Returns what the caller of a change holds while it waits, and what the change holds.
    pub(crate) fn watch(&self) -> (Waiting, DropGuard) {
        let ended = CancellationToken::new();
        let waiting = Waiting {
            abandoned: self.clone(),
            ended: ended.clone(),
        };
        (waiting, ended.drop_guard())
    }
}

/// Dropping this before its change has ended abandons the change.
pub(crate) struct Waiting {
    abandoned: Abandoned,
    ended: CancellationToken,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if !self.ended.is_cancelled() {
            self.abandoned.0.lock().push(self.ended.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn an_operation_waits_only_for_changes_that_were_abandoned_before_it() {
        let abandoned = Abandoned::default();
        let (waiting, running) = abandoned.watch();
        let concurrent = abandoned.ended();
        drop(waiting);
        assert!(concurrent.now_or_never().is_some());

        let mut later = Box::pin(abandoned.ended());
        assert!(later.as_mut().now_or_never().is_none());
        assert!(abandoned.ended().now_or_never().is_none());
        drop(running);
        assert!(later.now_or_never().is_some());
        assert!(abandoned.ended().now_or_never().is_some());
        assert!(abandoned.0.lock().is_empty());
    }
}
