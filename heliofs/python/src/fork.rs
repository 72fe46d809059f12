//! Keeps a forked child away from the locks and the objects of its parent.
//!
//! Dependencies have global locks that a child cannot reset, such as the wait queues of
//! `parking_lot` and the lock of stderr. The runtime's threads therefore pause between two tasks,
//! where they hold none, while the process forks.

use std::cell::Cell;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};

use heliofs_proto::process::PerProcess;
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use tokio::runtime::Handle;

use crate::runtime::{THREADS, running};

/// Two forks that each paused one thread would wait for each other.
static FORKING: PerProcess<Mutex<()>> = PerProcess::lazy();

thread_local! {
    static PAUSE: Cell<Option<Pause>> = const { Cell::new(None) };
}

/// The runtime's threads resume when this is dropped.
struct Pause {
    _threads: [mpsc::Sender<()>; THREADS],
    _turn: MutexGuard<'static, ()>,
}

/// Unlike with `os.register_at_fork`, no Python code that could need the runtime runs in the pause.
#[allow(unsafe_code)]
pub(crate) fn install_handlers() -> io::Result<()> {
    // SAFETY: Python never unloads an extension module, so the handlers stay valid.
    match unsafe { libc::pthread_atfork(Some(before), Some(in_parent), Some(in_child)) } {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

extern "C" fn before() {
    // The client itself forks only to run a program, and must not wait for its own thread.
    let Some(runtime) = running().filter(|_| Handle::try_current().is_err()) else {
        return;
    };
    let turn = FORKING.lock().unwrap_or_else(PoisonError::into_inner);
    let threads = std::array::from_fn(|_| {
        // Both channels signal by closing.
        let (arrival, arrived) = mpsc::channel::<()>();
        let (resume, resumed) = mpsc::channel::<()>();
        runtime.spawn(async move {
            drop(arrival);
            resumed.recv().ok();
        });
        arrived.recv().ok();
        resume
    });
    PAUSE.set(Some(Pause {
        _threads: threads,
        _turn: turn,
    }));
}

extern "C" fn in_parent() {
    PAUSE.set(None);
}

extern "C" fn in_child() {
    std::mem::forget(PAUSE.take());
}

/// An object that only the process which opened it can use or drop.
pub(crate) struct Owned<T> {
    value: Option<T>,
    process: u32,
}

impl<T> Owned<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            value: Some(value),
            process: std::process::id(),
        }
    }

    pub(crate) fn get(&self) -> PyResult<&T> {
        self.value
            .as_ref()
            .filter(|_| self.is_ours())
            .ok_or_else(|| self.unusable())
    }

    pub(crate) fn take(&mut self) -> PyResult<T> {
        let is_ours = self.is_ours();
        self.value
            .take_if(|_| is_ours)
            .ok_or_else(|| self.unusable())
    }

    fn is_ours(&self) -> bool {
        self.process == std::process::id()
    }

    fn unusable(&self) -> PyErr {
        let message = if self.is_ours() {
            "an earlier write failed or was interrupted; write the file again"
        } else {
            "the file was opened before this process was forked; open it again"
        };
        PyOSError::new_err((libc::EBADF, message))
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if !self.is_ours() {
            std::mem::forget(self.value.take());
        }
    }
}
