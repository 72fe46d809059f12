//! The executor that a command runs on, and its number of threads.

use crate::show::failure::{Outcome, While};

/// The same as a main thread has. An unoptimized build, such as that of `make demo`, overflows the
/// default of 2 MiB while it polls an S3 request. Only the pages that are used cost memory.
const STACK_BYTES: usize = 8 << 20;

/// An executor with `threads` workers.
pub(crate) fn runtime(threads: usize) -> Outcome<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()
        .while_("start the executor")
}

/// Threads for a service: one a core, and never fewer than two, so that a long task does not stop heartbeats.
pub(crate) fn service_threads() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().max(2))
}
