//! Starts tasks, and keeps long work from delaying the other tasks of its thread.
//!
//! `tokio::spawn` is generic over the future, so every call adds about 10 KiB of machine code. With
//! a boxed future, all tasks that have the same output share that code, for one more allocation.

use std::pin::{Pin, pin};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Like [`tokio::spawn`].
pub fn spawn_boxed<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as Boxed<T>)
}

/// A lock that is not free within this time may be held by [`long_work`].
pub const LOCK_PATIENCE: Duration = Duration::from_micros(200);

/// Runs work that may take long. If this is the only worker of its runtime, as a node's commit
/// thread is, another thread takes over the other tasks meanwhile. That costs a thread switch.
pub fn long_work<T>(work: impl FnOnce() -> T) -> T {
    let is_alone = Handle::try_current().is_ok_and(|runtime| {
        runtime.runtime_flavor() == RuntimeFlavor::MultiThread
            && runtime.metrics().num_workers() == 1
    });
    if is_alone {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Treats each poll of `future` as [`long_work`].
pub async fn long_future<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    std::future::poll_fn(|context| long_work(|| future.as_mut().poll(context))).await
}

/// A place where tasks start.
pub trait SpawnBoxed {
    /// Like the type's own `spawn`.
    fn spawn_boxed<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T>;
}

impl SpawnBoxed for Handle {
    fn spawn_boxed<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.spawn(Box::pin(task) as Boxed<T>)
    }
}

impl SpawnBoxed for TaskTracker {
    fn spawn_boxed<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.spawn(Box::pin(task) as Boxed<T>)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_other_tasks_of_a_single_worker_run_during_long_work() {
        let waiting = spawn_boxed(long_future(async {
            let (sender, receiver) = std::sync::mpsc::channel();
            spawn_boxed(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60))
        }));
        assert_eq!(waiting.await.unwrap(), Ok(()));
    }
}
