//! Runs the operations of a volume as tasks, and shuts the client down after the last of them.
//!
//! The file system's futures must not be dropped halfway: they would leave handles open, or caches
//! behind the cluster. Each operation therefore runs to its end even if its caller goes away, and
//! [`Driver::spawn_ordered`] keeps later calls from overtaking it.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::task::SpawnBoxed;
use heliofs_vfs::fs::Caller;
use heliofs_vfs::shutdown::{Shutdown, listed};
use heliofs_vfs::{Errno, Fs};
use tokio::sync::{OnceCell, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::abandoned::{Abandoned, Waiting};
use crate::config::{Config, MirrorRead};
use crate::error::{Error, ErrorKind, Result};
use crate::internal::Client;
use crate::unflushed::Unflushed;

/// How long a shutdown may take to name the lost files and end the session, after it has given up.
const LAST_STEPS: Duration = Duration::from_secs(5);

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
    pub(crate) is_read_only: bool,
    pub(crate) unflushed: Arc<Unflushed>,
}

impl Context {
    /// The error of an inode whose buffered writes the file system has given up.
    pub(crate) fn loss(&self, ino: u64) -> Option<Error> {
        let errno = self.fs.coherence().inodes.lost(ino)?;
        let error = Error::new(format!("its unflushed writes are lost ({errno})"))
            .with_kind(ErrorKind::DataLost)
            .with_errno(errno.number());
        Some(error.hint("truncate the file and write it again; the client's log has the cause"))
    }

    /// As on a mount, changes by anyone but root clear the setuid and setgid bits.
    pub(crate) fn kills_suidgid(&self) -> bool {
        self.caller.uid != 0
    }
}

/// Shared by a volume and everything that is open in it. Dropping it closes the volume.
pub(crate) struct Driver {
    pub(crate) context: Context,
    /// At a mirror, it shows only states whose objects are in the replica bucket.
    pub(crate) reads_complete: bool,
    shared: Arc<Shared>,
    abandoned: Abandoned,
    /// The ID of the process that opened the volume.
    process: u32,
}

struct Shared {
    client: Client,
    unflushed: Arc<Unflushed>,
    /// The operations in flight. It is closed when the volume is.
    operations: TaskTracker,
    close_timeout: Duration,
    closed: OnceCell<Result>,
}

impl Driver {
    pub(crate) fn new(client: Client, config: &Config) -> Self {
        let (uid, gid) = config.owner;
        let unflushed = Arc::<Unflushed>::default();
        Self {
            context: Context {
                fs: Arc::clone(&client.fs),
                // Without a thread ID, the file system does not wait for a kernel to retry.
                caller: Caller { uid, gid, pid: 0 },
                umask: config.umask,
                is_read_only: config.read_only,
                unflushed: Arc::clone(&unflushed),
            },
            reads_complete: config.mirror_read == MirrorRead::Complete,
            shared: Arc::new(Shared {
                client,
                unflushed,
                operations: TaskTracker::new(),
                close_timeout: config.close_timeout,
                closed: OnceCell::new(),
            }),
            abandoned: Abandoned::default(),
            process: std::process::id(),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.shared.client
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_inherited() || self.shared.operations.is_closed()
    }

    /// Whether this is a forked child. It lacks the client's threads, may have copied a lock while
    /// that was held, and shares the parent's sockets, so it must not touch the client.
    pub(crate) fn is_inherited(&self) -> bool {
        self.process != std::process::id()
    }

    /// Fails in a forked child. Call it before you take a lock.
    pub(crate) fn check_process(&self) -> Result {
        if self.is_inherited() {
            let error = Error::new("the volume was opened before this process was forked");
            return Err(error
                .with_kind(ErrorKind::Closed)
                .hint("open the volume again, on a new multi-threaded runtime"));
        }
        Ok(())
    }

    /// Like [`Driver::spawn`], but `operation` first waits for the changes that have been abandoned
    /// so far. If it is a change, dropping the result abandons it in turn.
    pub(crate) fn spawn_ordered<T, F>(
        &self,
        doing: String,
        effect: Effect,
        operation: F,
    ) -> Pending<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        if let Err(error) = self.check_process() {
            return Pending::failed(error);
        }
        let (earlier, operation) = (self.abandoned.ended(), Box::pin(operation));
        let watched = (effect == Effect::Changes).then(|| self.abandoned.watch());
        let (waiting, running) = watched.unzip();
        let mut pending = self.spawn(doing, async move {
            let _running = running;
            earlier.await;
            operation.await
        });
        pending.waiting = waiting;
        pending
    }

    /// Starts `operation` at once. If nobody awaits the result, a failure is logged.
    /// `doing` completes the error message "cannot …".
    pub(crate) fn spawn<T, F>(&self, doing: String, operation: F) -> Pending<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        self.start(doing, Box::pin(operation))
    }

    fn start<T: Send + 'static>(
        &self,
        doing: String,
        operation: BoxFuture<'static, Result<T>>,
    ) -> Pending<T> {
        if let Err(error) = self.check_process() {
            return Pending::failed(error);
        }
        let (sender, receiver) = oneshot::channel();
        // Counted before the check, so that a concurrent close either rejects it or waits for it.
        let counted = self.shared.operations.token();
        let is_closed = self.is_closed();
        self.context.fs.runtime().spawn_boxed(async move {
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
        Pending::new(receiver)
    }

    /// Starts the shutdown, unless it has begun.
    pub(crate) fn close(&self) -> Pending<()> {
        if let Err(error) = self.check_process() {
            return Pending::failed(error);
        }
        let (sender, receiver) = oneshot::channel();
        let shared = Arc::clone(&self.shared);
        shared.operations.close();
        self.context.fs.runtime().spawn_boxed(async move {
            let result = shared.closed.get_or_init(|| shared.shut_down()).await;
            // The shutdown has logged every loss, so nothing is hidden if nobody waits.
            sender.send(result.clone()).ok();
        });
        Pending::new(receiver)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if self.is_inherited() {
            // The client's destructors would act on the parent's connections.
            std::mem::forget(Arc::clone(&self.shared));
        } else {
            self.close();
        }
    }
}

impl Shared {
    async fn shut_down(&self) -> Result {
        let (fs, give_up) = (&self.client.fs, CancellationToken::new());
        let shutdown = Shutdown::new(Arc::clone(fs));
        // An operation that hangs must not use up the time in which other files could be flushed.
        let flushing = Arc::clone(fs);
        self.operations
            .spawn(async move { flushing.flush_all().await });
        let mut finished = pin!(async {
            give_up.run_until_cancelled(self.operations.wait()).await;
            shutdown.reject_changes();
            shutdown.finish(&|| true, &give_up, Vec::new()).await
        });
        let mut result = timeout(self.close_timeout, &mut finished).await;
        if result.is_err() {
            give_up.cancel();
            result = timeout(LAST_STEPS, finished).await;
        }
        if result.is_err() {
            fs.stop();
            fs.session().detach().await;
        }
        self.client.stop();
        let mut lost = self.unflushed.take_lost(fs);
        let is_finished = result.is_ok();
        for file in result.ok().and_then(Result::err).unwrap_or_default() {
            lost.entry(file.ino).or_insert_with(|| file.to_string());
        }
        let lost: Vec<String> = lost.into_values().collect();
        let error = match (lost.is_empty(), is_finished) {
            (true, true) => return Ok(()),
            (true, false) => Error::new("the volume was closed before every flush was confirmed")
                .with_kind(ErrorKind::UnknownOutcome),
            (false, _) => Error::new(format!("unflushed writes are lost: {}", listed(&lost)))
                .with_kind(ErrorKind::DataLost),
        };
        tracing::error!(%error, "the volume did not close cleanly");
        Err(error.hint("the client's log has the cause"))
    }
}

/// The result of an operation that is under way.
pub(crate) struct Pending<T> {
    result: oneshot::Receiver<Result<T>>,
    waiting: Option<Waiting>,
}

impl<T> Pending<T> {
    fn new(result: oneshot::Receiver<Result<T>>) -> Self {
        Self {
            result,
            waiting: None,
        }
    }

    fn failed(error: Error) -> Self {
        let (sender, receiver) = oneshot::channel();
        sender.send(Err(error)).ok();
        Self::new(receiver)
    }

    pub(crate) async fn wait(self) -> Result<T> {
        let _waiting = self.waiting;
        self.result.await.unwrap_or_else(|_| Err(aborted()))
    }
}

/// The error of a task that did not run to its end.
pub(crate) fn aborted() -> Error {
    Error::new("the operation panicked, or the volume's runtime has shut down")
        .with_kind(ErrorKind::UnknownOutcome)
}
