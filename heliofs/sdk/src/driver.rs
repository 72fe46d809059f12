//! Runs the operations of a volume as tasks, and shuts the client down after the last of them.
//!
//! The file system's futures must not be dropped halfway: they would leave handles open, or caches
//! behind the cluster. Each operation therefore runs to its end even if its caller goes away.

use std::sync::Arc;
use std::time::Duration;

use heliofs_vfs::fs::Caller;
use heliofs_vfs::shutdown::{Shutdown, listed};
use heliofs_vfs::{Errno, Fs};
use tokio::sync::{OnceCell, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::internal::Client;

/// Whether a failed operation may have left a change behind.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Reads,
    Changes,
}

impl Effect {
    /// The file system reports every failure to reach the cluster or the bucket as EIO.
    pub(crate) fn error(self, errno: Errno) -> Error {
        let error = Error::from_errno(errno.number());
        let kind = match self {
            _ if errno != Errno::IO => return error,
            Self::Reads => ErrorKind::Unavailable,
            Self::Changes => ErrorKind::UnknownOutcome,
        };
        error.with_kind(kind).hint("the client's log has the cause")
    }
}

/// What an operation works with.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) fs: Arc<Fs>,
    pub(crate) caller: Caller,
    pub(crate) umask: u32,
}

impl Context {
    /// As on a mount, changes by anyone but root clear the setuid and setgid bits.
    pub(crate) fn kills_suidgid(&self) -> bool {
        self.caller.uid != 0
    }
}

/// Shared by a volume and everything that is open in it. Dropping it closes the volume.
pub(crate) struct Driver {
    pub(crate) context: Context,
    shared: Arc<Shared>,
}

struct Shared {
    client: Client,
    /// The operations in flight. It is closed when the volume is.
    operations: TaskTracker,
    close_timeout: Duration,
    closed: OnceCell<Result>,
}

impl Driver {
    pub(crate) fn new(client: Client, config: &Config) -> Self {
        let (uid, gid) = config.owner;
        Self {
            context: Context {
                fs: Arc::clone(&client.fs),
                // Without a thread ID, the file system does not wait for a kernel to retry.
                caller: Caller { uid, gid, pid: 0 },
                umask: config.umask,
            },
            shared: Arc::new(Shared {
                client,
                operations: TaskTracker::new(),
                close_timeout: config.close_timeout,
                closed: OnceCell::new(),
            }),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.shared.client
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.shared.operations.is_closed()
    }

    /// Starts `operation` at once. If nobody awaits the result, a failure is logged.
    /// `doing` completes the error message "cannot …".
    pub(crate) fn spawn<T, F>(&self, doing: String, operation: F) -> Pending<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        // Counted before the check, so that a concurrent close either rejects it or waits for it.
        let counted = self.shared.operations.token();
        let is_closed = self.is_closed();
        self.context.fs.runtime().spawn(async move {
            let result = match is_closed {
                true => Err(Error::new("the volume is closed").with_kind(ErrorKind::Closed)),
                false => operation.await,
            };
            let result = result.map_err(|error| error.context(doing));
            if let Err(Err(error)) = sender.send(result)
                && !is_closed
            {
                tracing::warn!(%error, "an operation failed after its caller stopped waiting");
            }
            drop(counted);
        });
        Pending(receiver)
    }

    /// Starts the shutdown, unless it has begun.
    pub(crate) fn close(&self) -> Pending<()> {
        let (sender, receiver) = oneshot::channel();
        let shared = Arc::clone(&self.shared);
        shared.operations.close();
        self.context.fs.runtime().spawn(async move {
            let result = shared.closed.get_or_init(|| shared.shut_down()).await;
            // The shutdown has logged every loss, so nothing is hidden if nobody waits.
            sender.send(result.clone()).ok();
        });
        Pending(receiver)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.close();
    }
}

impl Shared {
    async fn shut_down(&self) -> Result {
        self.operations.wait().await;
        let give_up = CancellationToken::new();
        let shutdown = Shutdown::new(Arc::clone(&self.client.fs));
        shutdown.reject_changes();
        let mut finished = shutdown.finish(&|| true, &give_up, Vec::new());
        let result = match tokio::time::timeout(self.close_timeout, &mut finished).await {
            Ok(result) => result,
            Err(_) => {
                give_up.cancel();
                finished.await
            }
        };
        self.client.stop();
        result.map_err(|lost| {
            Error::new(format!("unflushed writes are lost: {}", listed(&lost)))
                .with_kind(ErrorKind::DataLost)
                .hint("the client's log names every file, and the cause")
        })
    }
}

/// The result of an operation that is under way.
pub(crate) struct Pending<T>(oneshot::Receiver<Result<T>>);

impl<T> Pending<T> {
    pub(crate) async fn wait(self) -> Result<T> {
        self.0.await.unwrap_or_else(|_| Err(aborted()))
    }
}

/// The error of a task that did not run to its end.
pub(crate) fn aborted() -> Error {
    Error::new("the operation panicked, or the volume's runtime has shut down")
        .with_kind(ErrorKind::UnknownOutcome)
}
