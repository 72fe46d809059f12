//! Flushes everything before a client stops, and reports the files whose data is lost.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use heliofs_proto::task::SpawnBoxed;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::file::inode::Inode;
use crate::fs::Fs;
use crate::recovery::ledger::Flag;
use crate::recovery::unstored::describe;

pub use crate::recovery::unstored::{Unstored, listed};

/// Between two attempts to store everything.
const PAUSE: Duration = Duration::from_secs(1);

/// Flushes and stops a file system. Clones share the record of what may have been lost.
#[derive(Clone, Debug)]
pub struct Shutdown {
    fs: Arc<Fs>,
    /// Inodes whose data may have been lost while everything was stored.
    lost: Arc<Mutex<Vec<u64>>>,
    /// Inodes whose changed pages the kernel may have kept, or that were given up.
    uncollected: Arc<Mutex<Vec<u64>>>,
}

impl Shutdown {
    /// Prepares the shutdown of `fs`, which keeps working until [`Shutdown::finish`].
    pub fn new(fs: Arc<Fs>) -> Self {
        Self {
            fs,
            lost: Arc::default(),
            uncollected: Arc::default(),
        }
    }

    /// Continues the shutdown of a crashed worker. Nobody knows which files that one was waiting
    /// for, so [`Shutdown::finish`] names all whose data has been rejected.
    #[doc(hidden)]
    pub fn inherit(&self) {
        // In this order, because a dirty file may be rejected at any time.
        self.watch();
        let listed = self.fs.coherence().ledger.with(Flag::List);
        self.lost.lock().extend(listed);
    }

    /// Has the kernel write back what programs have changed through mappings. That needs the mount
    /// point, and must come before [`Shutdown::reject_changes`]. If it fails, [`Shutdown::finish`]
    /// names the files.
    #[doc(hidden)]
    pub async fn collect_mapped_pages(&self, within: Duration) {
        let collecting = Box::pin(self.fs.kernel.write_back_all_mappings());
        let collected = tokio::time::timeout(within, collecting).await;
        if collected != Ok(Ok(())) {
            tracing::error!(?collected, "changes through memory mappings may be lost");
            let files = self.fs.kernel.mapped_files();
            self.uncollected.lock().extend(files);
        }
    }

    /// Gives up the data of closed files that does not fit. [`Shutdown::finish`] names those for
    /// which no call may have failed.
    #[doc(hidden)]
    pub fn discard_rejected(&self) {
        let dirty = self.fs.data.all_dirty();
        let is_untold = |inode: &&Arc<Inode>| {
            let state = inode.state();
            state.is_abandoned() && !state.is_given_up()
        };
        let untold = dirty.iter().filter(is_untold).map(|it| it.ino);
        self.uncollected.lock().extend(untold);
        self.fs.data.discard_abandoned();
    }

    /// Makes every later change fail with EROFS, so that nothing is acknowledged after the last flush.
    pub fn reject_changes(&self) {
        self.fs.cx.refuse_changes();
    }

    /// The number of files that have unflushed data now.
    pub fn unflushed_count(&self) -> usize {
        self.fs.data.held_since(Instant::now()).len()
    }

    /// The files that have unflushed data now, ordered by path.
    pub fn unflushed(&self) -> BoxFuture<'_, Vec<Unstored>> {
        Box::pin(async move {
            let held = self.fs.data.held_since(Instant::now());
            describe(&self.fs, &held).await
        })
    }

    /// Flushes everything that was written before the call, and retries until `give_up` is cancelled.
    /// Returns the files that are still unflushed then. Staged data counts as flushed unless
    /// `in_bucket` is set. The file system keeps working.
    pub fn flush<'a>(
        &'a self,
        in_bucket: bool,
        give_up: &'a CancellationToken,
    ) -> BoxFuture<'a, Vec<Unstored>> {
        Box::pin(async move {
            self.watch();
            let stored = store(&self.fs, || in_bucket, give_up).await;
            self.lost.lock().extend(stored.lost);
            describe(&self.fs, &stored.missing).await
        })
    }

    /// Flushes like [`Shutdown::flush`], then closes all files, stops the background tasks and ends
    /// the session. `in_bucket` is asked again at each attempt. `notifiers` are the threads of
    /// [`Coherence::start_notifiers`](crate::Coherence::start_notifiers), if any were started.
    ///
    /// Errors: the files whose acknowledged changes are lost.
    pub fn finish<'a>(
        &'a self,
        in_bucket: &'a (dyn Fn() -> bool + Sync),
        give_up: &'a CancellationToken,
        notifiers: Vec<JoinHandle<()>>,
    ) -> BoxFuture<'a, Result<(), Vec<Unstored>>> {
        Box::pin(async move {
            let fs = &self.fs;
            self.watch();
            let Stored { missing, mut lost } = store(fs, in_bucket, give_up).await;
            fs.data.discard_abandoned();
            if missing.is_empty() {
                fs.close_all().await;
                give_up.run_until_cancelled(fs.data.mover.move_last()).await;
                let clean_up = fs.upkeep.leave_no_segment_behind();
                give_up.run_until_cancelled(clean_up).await;
            }
            lost.extend(left(fs, missing, false).await);
            let mut earlier = std::mem::take(&mut *self.lost.lock());
            // They may have been stored after all, or written anew.
            earlier.retain(|ino| fs.coherence().inodes.lost(*ino).is_some());
            lost.append(&mut earlier);
            lost.append(&mut self.uncollected.lock());
            // Changes of names that were answered, and are known to be lost, or not known to be there.
            lost.extend(fs.coherence().ledger.with(Flag::Unmount));
            lost.extend(fs.outbox.deferral.iter().flat_map(|it| it.pending()));
            lost.sort_unstable();
            lost.dedup();
            let (lost, ()) = futures::join!(
                describe(fs, &lost),
                fs.data.loss_log.report_last_losses(&lost)
            );
            fs.stop();
            fs.coherence().close();
            let joined = tokio::task::spawn_blocking(move || {
                for notifier in notifiers {
                    if notifier.join().is_err() {
                        tracing::error!("a kernel notification thread panicked");
                    }
                }
            });
            if let Err(error) = joined.await {
                tracing::error!(%error, "cannot join the kernel notification threads");
            }
            fs.session().detach().await;
            if lost.is_empty() {
                match fs.data.storage.staging.as_ref().map_or(0, |it| it.bytes()) {
                    0 => tracing::info!("everything is stored"),
                    bytes => tracing::warn!(
                        bytes,
                        "some data is only staged on this host; mount again with the same cache directory to upload it"
                    ),
                }
                return Ok(());
            }
            for file in &lost {
                tracing::error!(file = %file, ino = file.ino, bytes = file.bytes, "a file is not stored, and its unflushed changes are lost");
            }
            Err(lost)
        })
    }

    /// Notes the dirty files, since a recall or the flusher may meet their loss before an attempt
    /// here does. Files over a limit are left out: their `close` has reported the error.
    fn watch(&self) {
        let (dirty, mut lost) = (self.fs.data.dirty.lock(), self.lost.lock());
        let awaited = dirty.values().filter(|it| !it.state().data.is_rejected());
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
    held.extend(fs.data.storage.left_outdated().await);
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
        let attempt = fs.runtime().spawn_boxed(async move {
            let settled = storing.settled_all(None).await.is_ok();
            (settled, storing.flush_all().await)
        });
        let attempt = tokio::select! {
            biased;
            attempt = attempt => attempt,
            () = enough.cancelled() => break,
        };
        let (settled, failed) = attempt.unwrap_or_else(|error| {
            tracing::error!(%error, "an attempt to flush all data was aborted");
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
    missing.extend(fs.outbox.deferral.iter().flat_map(|it| it.pending()));
    missing.sort_unstable();
    missing.dedup();
    Stored { missing, lost }
}
