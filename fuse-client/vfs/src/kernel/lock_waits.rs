//! Blocked lock calls, which a hand-off cannot wait for. They are withdrawn from the leader without a
//! reply, and the successor gets them again. It also gets the calls that arrive meanwhile.

use std::sync::atomic::{AtomicUsize, Ordering};

use heliofs_proto::error::FsError;
use heliofs_proto::v1;
use meta_client::ClientError;
use tokio::sync::watch;

use crate::cancel;
use crate::context::Context;

const INTERRUPTED: ClientError = ClientError::Verdict(FsError::Interrupted);

/// See the module.
#[derive(Default)]
pub(crate) struct LockWaits {
    are_withdrawn: watch::Sender<bool>,
    blocked: AtomicUsize,
    withdrawn: AtomicUsize,
}

fn counted(counter: &AtomicUsize) -> impl Drop {
    counter.fetch_add(1, Ordering::SeqCst);
    scopeguard::guard(counter, |counter| {
        counter.fetch_sub(1, Ordering::SeqCst);
    })
}

impl LockWaits {
    pub(crate) fn withdraw(&self, withdrawn: bool) {
        self.are_withdrawn.send_replace(withdrawn);
    }

    pub(crate) fn counts(&self) -> (usize, usize) {
        let count = |counter: &AtomicUsize| counter.load(Ordering::SeqCst);
        (count(&self.blocked), count(&self.withdrawn))
    }

    async fn until(&self, withdrawn: bool) {
        let mut changes = self.are_withdrawn.subscribe();
        let changed = changes.wait_for(|now| *now == withdrawn).await;
        changed.expect("the sender is at hand");
    }

    /// Keeps a new lock or unlock call from having any effect during a hand-off.
    pub(super) async fn admit(&self) {
        if *self.are_withdrawn.borrow() {
            let _blocked = counted(&self.blocked);
            self.park().await;
        }
    }

    /// An interrupt does not end this wait, because the successor may have the call already.
    async fn park(&self) {
        let _withdrawn = counted(&self.withdrawn);
        self.until(false).await;
    }

    /// Waits for a lock until it is granted or the caller is interrupted. A request that weakens
    /// a lock is not withdrawn, because a grant that crosses the withdrawal could not be undone.
    pub(super) async fn wait(&self, cx: &Context, lock: v1::Lock) -> Result<(), ClientError> {
        let _blocked = counted(&self.blocked);
        let weakens = cx.session().would_weaken(&lock);
        loop {
            cancel::check().map_err(|_| INTERRUPTED)?;
            let interrupt = async {
                tokio::select! {
                    () = cancel::requested() => {}
                    () = self.until(true), if !weakens => {}
                }
            };
            match cx.session().lock_until(lock, interrupt).await {
                Err(ClientError::Verdict(FsError::Interrupted)) => {}
                outcome => return outcome,
            }
            cancel::check().map_err(|_| INTERRUPTED)?;
            self.park().await;
        }
    }
}
