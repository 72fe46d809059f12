//! Starts tasks without compiling tokio's task code again for each of them.
//!
//! `tokio::spawn` is generic over the future, so every call adds about 10 KiB of machine code. With
//! a boxed future, all tasks that have the same output share that code, for one more allocation.

use std::pin::Pin;

use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Like [`tokio::spawn`].
pub fn spawn_boxed<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(Box::pin(task) as Boxed<T>)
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
