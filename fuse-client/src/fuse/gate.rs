//! Stops the event loops from reading requests, so that another process can read them instead.
//!
//! fuser's loops cannot be paused. A loop is therefore parked in the adapter after it has dispatched
//! a request, and a thread of our own sends requests until no loop is left waiting in `read`.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::sys::statfs::fstatfs;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    is_closed: AtomicBool,
    parked: Mutex<usize>,
    opened: Condvar,
    closing: Notify,
    /// The requests that have left their event loop and are not finished.
    running: AtomicUsize,
    /// The thread that wakes the loops, or 0.
    waker: AtomicU32,
}

impl Gate {
    /// Counts a request as running until the result is dropped.
    pub(super) fn count(self: &Arc<Self>) -> impl Drop + Send + use<> {
        self.running.fetch_add(1, Ordering::SeqCst);
        scopeguard::guard(self.clone(), |gate| {
            gate.running.fetch_sub(1, Ordering::SeqCst);
        })
    }

    /// Blocks an event loop while the gate is closed. Its request must be answered or counted.
    pub(super) fn pass(&self) {
        if !self.is_closed() {
            return;
        }
        let mut parked = self.parked.lock();
        *parked += 1;
        self.opened.wait_while(&mut parked, |_| self.is_closed());
        *parked -= 1;
    }

    fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Ends when the gate closes.
    pub(super) async fn closed(&self) {
        let closing = self.closing.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    /// Whether a request of this thread only serves to wake an event loop.
    pub(super) fn is_waker(&self, thread: u32) -> bool {
        thread != 0 && self.is_closed() && thread == self.waker.load(Ordering::SeqCst)
    }

    /// Begins to park the `loops` event loops of the mount at `mount_point`.
    pub(crate) fn close(self: &Arc<Self>, mount_point: &Path, loops: usize) -> io::Result<()> {
        // O_PATH asks the file system nothing.
        let root = open(mount_point, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
        self.is_closed.store(true, Ordering::SeqCst);
        self.closing.notify_waiters();
        let gate = self.clone();
        // Its last request may wait until the gate opens, or until this process exits.
        let wake = move || {
            let thread = nix::unistd::gettid().as_raw().cast_unsigned();
            gate.waker.store(thread, Ordering::SeqCst);
            while gate.is_closed()
                && gate.waker.load(Ordering::SeqCst) == thread
                && gate.parked() < loops
                && matches!(fstatfs(&root), Ok(_) | Err(Errno::EAGAIN))
            {}
        };
        let thread = std::thread::Builder::new().name("heliofs-wake".to_owned());
        thread.spawn(wake).map(drop)
    }

    pub(crate) fn open(&self) {
        let _parked = self.parked.lock();
        self.is_closed.store(false, Ordering::SeqCst);
        self.opened.notify_all();
    }

    pub(crate) fn parked(&self) -> usize {
        *self.parked.lock()
    }

    pub(crate) fn running(&self) -> usize {
        self.running.load(Ordering::SeqCst)
    }
}
