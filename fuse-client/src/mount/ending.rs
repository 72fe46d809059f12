//! The end of a mount: whatever ends it, what programs have written is stored first.
//!
//! The kernel lets go at once, whoever unmounts. The process stays until everything is stored, and tries again for as long as that
//! takes. Only who is told to end ([`Mounted::end_within`], [`Mounted::give_up_in`]) gives data up, and names the files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::unstored::{Unstored, describe, listed};
use super::{Disconnected, MountError, Mounted, unmount};
use crate::fs::Fs;

/// Between two attempts to store everything.
const PAUSE: Duration = Duration::from_secs(1);

/// For what is left to do when data was given up: staging it, finding names, telling the server.
const LAST_STEPS: Duration = Duration::from_secs(15);

/// Whoever ends a mount tells its last task.
#[derive(Clone, Debug, Default)]
pub(super) struct Orders {
    /// The mount ends although the kernel has not let go: programs use it.
    pub(super) leave: CancellationToken,
    /// What is not stored by now is given up.
    pub(super) give_up: CancellationToken,
    /// Inodes whose data may have been lost while everything was stored.
    lost: Arc<Mutex<Vec<u64>>>,
}

impl Orders {
    /// Notes the dirty files, since a recall or the flusher may meet their loss before an attempt
    /// here does. Files over a limit are left out: their `close` has reported the error.
    fn watch(&self, fs: &Fs) {
        let (dirty, mut lost) = (fs.data.dirty.lock(), self.lost.lock());
        let awaited = dirty.values().filter(|it| !it.is_rejected(&it.lock()));
        lost.extend(awaited.map(|inode| inode.ino));
        lost.sort_unstable();
        lost.dedup();
    }
}

/// What became of everything that was written before.
struct Stored {
    /// Inodes whose data is in this process alone.
    missing: Vec<u64>,
    /// Inodes whose data can't be stored any more, say because others have changed the file.
    lost: Vec<u64>,
}

/// Those of the `held` files that are not staged now (`in_bucket`: all of them), and files with outdated records.
async fn left(fs: &Fs, mut held: Vec<u64>, in_bucket: bool) -> Vec<u64> {
    if !in_bucket {
        held = fs.data.left_unstaged(held).await;
    }
    held.extend(fs.data.left_outdated().await);
    held
}

/// Stores everything that was written before the call, again and again until that is done or `enough` is told. What a mount with
/// writeback has staged counts as stored, unless `in_bucket`.
async fn store(
    fs: &Arc<Fs>,
    in_bucket: impl Fn() -> bool + Send,
    enough: &CancellationToken,
) -> Stored {
    let began = Instant::now();
    let (mut lost, mut reported) = (Vec::new(), 0);
    while !enough.is_cancelled() {
        let storing = fs.clone();
        // A task of its own, since an attempt must not be broken off.
        let attempt = fs.runtime().spawn(async move {
            let settled = storing.settled_all(None).await.is_ok();
            (settled, storing.flush_all().await)
        });
        let attempt = tokio::select! {
            biased;
            attempt = attempt => attempt,
            () = enough.cancelled() => break,
        };
        let (settled, failed) = attempt.unwrap_or_else(|error| {
            tracing::error!(%error, "an attempt to store everything broke off");
            (false, Vec::new())
        });
        let (held, over): (Vec<u64>, Vec<u64>) =
            failed.into_iter().partition(|ino| fs.data.holds(*ino));
        lost.extend(over);
        let missing = left(fs, held, in_bucket()).await;
        if settled && missing.is_empty() {
            return Stored { missing, lost };
        }
        if missing.len() != reported {
            reported = missing.len();
            let files = listed(&describe(fs, &missing).await);
            tracing::warn!(count = reported, files, "not stored yet; trying again");
        }
        enough.run_until_cancelled(tokio::time::sleep(PAUSE)).await;
    }
    let mut missing = left(fs, fs.data.held_since(began), in_bucket()).await;
    missing.extend(fs.coherence().ahead.lock().unsettled());
    missing.sort_unstable();
    missing.dedup();
    Stored { missing, lost }
}

/// The last task of a mount: waits for its end, stores what is left, and ends everything.
pub(super) async fn finish(
    fs: Arc<Fs>,
    kernel: Disconnected,
    mount_point: PathBuf,
    notifiers: Vec<JoinHandle<()>>,
    flush_marker: Option<PathBuf>,
    orders: Orders,
) -> Result<(), MountError> {
    tokio::select! {
        ended = kernel => match ended {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "the kernel's connection broke"),
            Err(_) => tracing::error!("an event loop panicked"),
        },
        () = orders.leave.cancelled() => {}
    }
    let files = fs.data.held_since(Instant::now()).len();
    tracing::info!(
        mount_point = %mount_point.display(),
        files,
        "unmounted; this process stays until everything is stored"
    );
    let in_bucket = || flush_marker.as_deref().is_some_and(Path::exists);
    orders.watch(&fs);
    let Stored { missing, mut lost } = store(&fs, in_bucket, &orders.give_up).await;
    fs.data.discard_abandoned();
    if missing.is_empty() {
        fs.close_all().await;
    }
    lost.extend(left(&fs, missing, false).await);
    let mut earlier = std::mem::take(&mut *orders.lost.lock());
    // They may have been stored after all, or written anew.
    earlier.retain(|ino| fs.coherence().inodes.lost(*ino).is_some());
    lost.append(&mut earlier);
    // Changes of names that were answered, and are known to be lost, or not known to be there.
    lost.extend(fs.coherence().ahead.lock().lost());
    lost.sort_unstable();
    lost.dedup();
    let (lost, ()) = futures::join!(describe(&fs, &lost), fs.data.report_last_losses(&lost));
    fs.stop();
    fs.coherence().close();
    let joined = tokio::task::spawn_blocking(move || {
        for notifier in notifiers {
            if notifier.join().is_err() {
                tracing::error!("a notifier panicked");
            }
        }
    });
    if let Err(error) = joined.await {
        tracing::error!(%error, "notifiers were not joined");
    }
    fs.session().detach().await;
    if lost.is_empty() {
        tracing::info!("everything is stored");
        return Ok(());
    }
    for file in &lost {
        tracing::error!(file = %file, ino = file.ino, bytes = file.bytes, "not stored, and lost with this mount");
    }
    Err(MountError::DataLost(lost))
}

impl Mounted {
    /// Stores everything that was written before the call, and tries again until `within` is over; the mount goes on. What is not
    /// stored by then. With writeback what is staged counts as stored, unless `in_bucket`.
    pub fn store(&self, within: Duration, in_bucket: bool) -> BoxFuture<'_, Vec<Unstored>> {
        Box::pin(async move {
            let enough = CancellationToken::new();
            self.cancel_in(within, &enough);
            self.orders.watch(&self.fs);
            let stored = store(&self.fs, || in_bucket, &enough).await;
            self.orders.lost.lock().extend(stored.lost);
            describe(&self.fs, &stored.missing).await
        })
    }

    /// What is not stored when `within` is over is given up, if the mount has been unmounted by then.
    pub fn give_up_in(&self, within: Duration) {
        self.cancel_in(within, &self.orders.give_up);
    }

    fn cancel_in(&self, within: Duration, token: &CancellationToken) {
        let token = token.clone();
        self.fs.runtime().spawn(async move {
            tokio::time::sleep(within).await;
            token.cancel();
        });
    }

    /// Ends the mount, whoever uses it, and stores everything; what is not stored when `within` is over is given up.
    ///
    /// Errors: `DataLost`.
    pub fn end_within(&self, within: Duration) -> BoxFuture<'_, Result<(), MountError>> {
        Box::pin(async move {
            self.give_up_in(within);
            if self.ended.borrow().is_none() {
                if self.is_there() {
                    self.let_go();
                }
                // Programs may use it still, also through a bind mount. What they are told to be written from here on would be lost.
                self.fs.cx.refuse_changes();
                self.orders.leave.cancel();
            }
            match tokio::time::timeout(within + LAST_STEPS, self.wait()).await {
                Ok(ended) => ended,
                Err(_) => {
                    let held = self.fs.data.held_since(Instant::now());
                    Err(MountError::DataLost(describe(&self.fs, &held).await))
                }
            }
        })
    }

    /// Unmounts. A mount that is in use is hidden, so that nobody begins to use it.
    fn let_go(&self) {
        let Err(error) = unmount(&self.mount_point, false) else {
            return;
        };
        tracing::warn!(%error, "the mount ends all the same: programs that use it get errors");
        if let Err(error) = unmount(&self.mount_point, true) {
            tracing::warn!(%error, "the mount point stays, and will answer nothing");
        }
    }
}
