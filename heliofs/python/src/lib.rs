//! `heliofs._native`: blocking calls into `heliofs-sdk` for the Python package.
//!
//! `heliofs/_native.pyi` declares the same interface for type checkers.

mod config;
mod error;
mod exit;
mod file;
mod fork;
mod runtime;
mod umask;
mod volume;
mod whole;

use pyo3::prelude::*;
use tracing_subscriber::EnvFilter;

#[pymodule(gil_used = true)]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    // Python's logging would need the GIL, and a busy interpreter would then stall the client.
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("warn"));
    let logging = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(std::io::stderr);
    // It fails only if the module is imported a second time, and then the handlers exist too.
    if logging.try_init().is_ok() {
        fork::install_handlers()?;
    }
    exit::install_handler(module.py())?;
    module.add_function(wrap_pyfunction!(exit::end_sessions, module)?)?;
    module.add_function(wrap_pyfunction!(exit::abort_outage_waits, module)?)?;
    module.add("replace_prefix", heliofs_proto::names::REPLACE_PREFIX)?;
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<volume::Volume>()?;
    module.add_class::<file::Source>()?;
    module.add_class::<file::OnDrop>()?;
    module.add_class::<file::Sink>()
}
