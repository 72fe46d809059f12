//! Ends the sessions of a process after the last Python code that could still close a file.
//!
//! Other clients would wait for the leases of a session that was not ended.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::future::join_all;
use heliofs_proto::process::PerProcess;
use heliofs_sdk::Volume;
use heliofs_sdk::internal::python::is_in_contact;
use pyo3::exceptions::PyImportError;
use pyo3::prelude::*;

use crate::runtime::{GRACE, note_interruption, running, wait, was_interrupted};

#[derive(Default)]
struct Open {
    volumes: HashMap<u64, Volume>,
    /// The files that are being written, and of whose fate the program has not been told.
    files: HashMap<u64, PathBuf>,
}

static OPEN: PerProcess<Mutex<Open>> = PerProcess::lazy();
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// The program is ending because of Ctrl-C.
static IS_ABORTING: PerProcess<AtomicBool> = PerProcess::lazy();

fn open() -> MutexGuard<'static, Open> {
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps `volume` open until the exit, or until [`forget`] is called with the result.
pub(crate) fn remember(volume: &Volume) -> u64 {
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    open().volumes.insert(id, volume.clone());
    id
}

/// Reports the file at the exit, unless [`forget`] is called with the result. Python does not
/// finalize every object, and its warnings stop working before its last finalizers run.
pub(crate) fn expect_close(path: &Path) -> u64 {
    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
    open().files.insert(id, path.to_owned());
    id
}

pub(crate) fn forget(id: u64) {
    let mut open = open();
    open.volumes.remove(&id);
    open.files.remove(&id);
}

/// Signals reach only the main thread, which waits for the others before it exits.
#[pyfunction]
pub(crate) fn abort_outage_waits() {
    note_interruption();
    IS_ABORTING.store(true, Ordering::Relaxed);
}

/// Whether a thread's call must end. Threads can still save their work while the cluster responds.
pub(crate) fn is_hopeless() -> bool {
    IS_ABORTING.load(Ordering::Relaxed) && !open().volumes.values().all(is_in_contact)
}

/// A volume logs what it has lost. Files that were closed are durable already.
async fn close_all() {
    let volumes = std::mem::take(&mut open().volumes);
    let closed = join_all(volumes.into_values().map(Volume::close));
    if !was_interrupted() {
        closed.await;
    } else if tokio::time::timeout(GRACE, closed).await.is_err() {
        tracing::warn!("the cluster does not respond, so this process's session will expire");
    }
}

/// Ends all sessions now. A forked worker exits without finalizing the interpreter.
#[pyfunction]
pub(crate) fn end_sessions(py: Python<'_>) -> PyResult<()> {
    if running().is_none() {
        return Ok(());
    }
    wait(py, close_all())
}

extern "C" fn after_finalization() {
    for path in open().files.values() {
        tracing::warn!(
            ?path,
            "a file was never closed, so its unflushed writes are discarded"
        );
    }
    if let Some(runtime) = running() {
        runtime.block_on(close_all());
    }
}

#[allow(unsafe_code)]
pub(crate) fn install_handler(_attached: Python<'_>) -> PyResult<()> {
    // SAFETY: Python never unloads an extension module, and the handler calls no Python API.
    match unsafe { pyo3::ffi::Py_AtExit(Some(after_finalization)) } {
        0 => Ok(()),
        _ => Err(PyImportError::new_err(
            "Python has no room for another exit handler",
        )),
    }
}
