//! Ends the sessions of a process after the last Python code that could still close a file.
//!
//! Other clients would wait for the leases of a session that was not ended.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::future::join_all;
use heliofs_proto::process::PerProcess;
use heliofs_sdk::Volume;
use pyo3::exceptions::PyImportError;
use pyo3::prelude::*;

use crate::runtime::{GRACE, running, wait, was_interrupted};

static OPEN: PerProcess<Mutex<HashMap<u64, Volume>>> = PerProcess::lazy();

fn open() -> MutexGuard<'static, HashMap<u64, Volume>> {
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps `volume` open until the exit, or until [`forget`] is called with the result.
pub(crate) fn remember(volume: &Volume) -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let id = NEXT.fetch_add(1, Ordering::Relaxed);
    open().insert(id, volume.clone());
    id
}

pub(crate) fn forget(id: u64) {
    open().remove(&id);
}

/// A volume logs what it has lost. Files that were closed are durable already.
async fn close_all() {
    let volumes = std::mem::take(&mut *open());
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
