//! The runtime of this process, and waiting for it without the GIL.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use heliofs_proto::process::PerProcess;
use pyo3::exceptions::PyKeyboardInterrupt;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::error::os_error;

/// A machine often runs one worker process for each core, so each of them gets few threads.
pub(crate) const THREADS: usize = 2;

/// Python runs a signal's handler only when it is asked to. A person does not notice this delay.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// How long a program that was interrupted waits for its cleanup. The cluster may be unreachable.
pub(crate) const GRACE: Duration = Duration::from_secs(2);

static INTERRUPTED: PerProcess<AtomicBool> = PerProcess::lazy();

/// Whether a signal has ever ended a wait in this process.
pub(crate) fn was_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

pub(crate) fn note_interruption() {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

static RUNTIME: PerProcess<OnceLock<Runtime>> = PerProcess::lazy();

/// The runtime, if this process has started one.
pub(crate) fn running() -> Option<&'static Runtime> {
    RUNTIME.get()
}

fn start() -> PyResult<&'static Runtime> {
    if let Some(runtime) = running() {
        return Ok(runtime);
    }
    let runtime = Builder::new_multi_thread()
        .worker_threads(THREADS)
        .thread_name("heliofs")
        .enable_all()
        .build()?;
    Ok(RUNTIME.get_or_init(|| runtime))
}

/// Runs `future` to its end, or drops it if a signal's handler raises an exception.
///
/// The calling thread polls and drops it, so the library knows about an abandoned change before
/// Python can retry it.
pub(crate) fn wait<T: Send>(py: Python<'_>, future: impl Future<Output = T> + Send) -> PyResult<T> {
    let (runtime, mut future) = (start()?, Box::pin(future));
    loop {
        py.check_signals().inspect_err(|_| note_interruption())?;
        let turn = async { timeout(SIGNAL_INTERVAL, &mut future).await };
        if let Ok(output) = py.detach(|| runtime.block_on(turn)) {
            return Ok(output);
        }
        if crate::exit::is_hopeless() {
            return Err(PyKeyboardInterrupt::new_err("the cluster does not respond"));
        }
    }
}

/// Like [`wait`], but it raises the library's error.
pub(crate) fn call<T: Send>(
    py: Python<'_>,
    future: impl Future<Output = heliofs_sdk::Result<T>> + Send,
) -> PyResult<T> {
    wait(py, future)?.map_err(os_error)
}
