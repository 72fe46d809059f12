//! Decides when an interrupted request is answered with EINTR. See docs/design/kernel.md.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use fuser::Request;
use heliofs_vfs::adapter::cancel;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::scope::Kind;
use super::signals::{self, Pending};

/// A healthy request ends within this time, so it ends before its killed caller does, and a fast
/// timer cannot cancel every attempt to take a free lock.
const GRACE: Duration = Duration::from_millis(250);

/// A program that handles Ctrl-C may go on working, and few expect EINTR from a file.
const GRACE_HANDLED: Duration = Duration::from_secs(1);

/// The kernel reports only the first signal of a request, so later ones are found by polling.
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Identifies a request and the thread that waits for it.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    id: u64,
    pub(super) thread: u32,
    pub(super) since: Instant,
}

impl Origin {
    /// Whether an earlier process had read the request already (FUSE_UNIQUE_RESEND).
    pub(super) fn is_resent(self) -> bool {
        self.id & 1 << 63 != 0
    }

    pub(super) fn of(request: &Request) -> Self {
        Self {
            id: request.request_id().0,
            thread: request.pid(),
            since: Instant::now(),
        }
    }
}

/// The requests that could not be answered at once.
#[derive(Default)]
pub(super) struct Interrupts {
    waiting: Mutex<HashMap<u64, oneshot::Sender<()>>>,
    /// The last thread that was found dying. It gets no further grace for each file that it closes.
    dying: AtomicU32,
}

impl Interrupts {
    /// Handles FUSE_INTERRUPT. If it comes too early, fuser repeats it when the handler returns.
    pub(super) fn deliver(&self, id: u64) {
        self.waiting.lock().remove(&id);
    }

    /// Returns the signal that ends the wait. Poll it once before the handler returns.
    pub(super) async fn give_up(&self, origin: Origin, kind: Kind) -> Pending {
        let (sender, interrupted) = oneshot::channel();
        self.waiting.lock().insert(origin.id, sender);
        scopeguard::defer!(self.deliver(origin.id));
        // Dropping the sender is the message.
        let _ = interrupted.await;
        if origin.thread == 0 || self.dying.load(Ordering::Relaxed) != origin.thread {
            tokio::time::sleep_until((origin.since + GRACE).into()).await;
        }
        if kind == Kind::LockWait {
            // POSIX lets every signal end this wait, and the kernel honours SA_RESTART for it.
            cancel::request();
            tokio::task::yield_now().await;
        }
        loop {
            let pending = signals::pending(origin.thread);
            if pending == Pending::Fatal {
                self.dying.store(origin.thread, Ordering::Relaxed);
                return pending;
            }
            if pending == Pending::CtrlC
                && ends_on_ctrl_c(kind)
                && origin.since.elapsed() >= GRACE_HANDLED
                && !cancel::is_too_late()
            {
                return pending;
            }
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
}

/// Whether a caller that survives the signal can cope with EINTR.
fn ends_on_ctrl_c(kind: Kind) -> bool {
    match kind {
        Kind::Query | Kind::Sync | Kind::LockWait | Kind::Change | Kind::Close => true,
        Kind::PageRead | Kind::Write | Kind::SyncOfWrite | Kind::Exchange | Kind::Release => false,
    }
}
