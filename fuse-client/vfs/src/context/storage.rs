//! Where file data is kept outside of memory: the bucket, and the staging directory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use blockstore::{SegmentStore, StoreError};
use bytes::Bytes;

use crate::context::Context;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::pieces::Lent;
use crate::file::inode::FileState;
use crate::recovery::staging::Staging;

/// How often a wait for the bucket checks whether it takes any data.
const PROGRESS_CHECK: Duration = Duration::from_secs(1);

/// See the module.
pub(crate) struct Storage {
    cx: Arc<Context>,
    /// Another one when the volume has moved to a region with another bucket.
    store: ArcSwap<SegmentStore>,
    moved: tokio::sync::Notify,
    /// With writeback, or when an earlier mount has left something there.
    pub(crate) staging: Option<Arc<Staging>>,
}

impl Storage {
    pub(crate) fn new(
        cx: &Arc<Context>,
        store: Arc<SegmentStore>,
        staging: Option<Arc<Staging>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            store: ArcSwap::new(store),
            moved: tokio::sync::Notify::new(),
            staging,
        })
    }

    pub(crate) fn move_to(&self, store: Arc<SegmentStore>) {
        self.store.store(store);
        self.moved.notify_waiters();
    }

    /// Runs `work`, which uses `store`, or gives it up with `None` once the volume has another store.
    /// The bucket may have been lost with its region, and nothing must wait for its timeouts.
    pub(crate) async fn unless_moved<T>(
        &self,
        store: &Arc<SegmentStore>,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let moved = async {
            loop {
                let moved = self.moved.notified();
                if !Arc::ptr_eq(store, &self.store.load()) {
                    return;
                }
                moved.await;
            }
        };
        tokio::select! {
            biased;
            () = moved => None,
            done = work => Some(done),
        }
    }

    pub(crate) fn store(&self) -> Arc<SegmentStore> {
        self.store.load_full()
    }

    /// Files of which the next mount would find records that are older than what is stored.
    pub(crate) async fn left_outdated(&self) -> Vec<u64> {
        let mut left = Vec::new();
        for ino in self.staging.iter().flat_map(|staging| staging.leaving()) {
            left.extend(self.sync_removed(ino).await.err().map(|_| ino));
        }
        left
    }

    /// Waits for `work` for as long as the bucket takes anything of this mount, and `longest` more. `None`: it takes nothing.
    pub(crate) async fn while_data_moves<T>(
        &self,
        longest: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = std::pin::pin!(work);
        let segment_bytes = self.cx.options.segment_bytes;
        let longest = longest + self.store().bucket().held_back(segment_bytes);
        let (mut taken, mut since) = (self.store().taken_bytes(), Instant::now());
        while let Some(left) = longest.checked_sub(since.elapsed()) {
            tokio::select! {
                done = &mut work => return Some(done),
                () = tokio::time::sleep(left.min(PROGRESS_CHECK)) => {}
            }
            let now = self.store().taken_bytes();
            if now > taken {
                (taken, since) = (now, Instant::now());
            }
        }
        None
    }

    /// Whether what is written is staged, and the last attempt succeeded.
    pub(crate) fn stages(&self) -> bool {
        self.staging
            .as_ref()
            .is_some_and(|staging| staging.is_active() && !staging.refuses())
    }

    /// A bucket that can't be reached is no failure of this file: its data is staged, or will be within the flush age, and sync
    /// succeeds.
    pub(crate) fn goes_on_without_the_bucket(&self, state: &FileState) -> bool {
        self.stages()
            && !state
                .data
                .staged()
                .records()
                .iter()
                .any(|it| it.is_damaged())
    }

    /// Before a file's content is changed, and before that is confirmed: the next mount must not find records of what it was.
    pub(crate) async fn sync_removed(&self, ino: u64) -> FsResult<()> {
        let Some(staging) = self.staging.as_ref().filter(|it| it.is_leaving(ino)) else {
            return Ok(());
        };
        match staging.on_disk(Staging::sync_removed).await.flatten() {
            Err(error) if staging.is_leaving(ino) => {
                self.cx.log_of(ino, move |path| {
                    tracing::error!(path, %error, "a file can't be changed until its old staged data is removed: repair the cache disk");
                });
                Err(Errno::IO)
            }
            _ => Ok(()),
        }
    }

    /// Removes records that are not needed any more. Under the inode's lock, so that of one file an earlier one never outlives a
    /// later one.
    pub(crate) fn remove_loose_records(&self, state: &mut FileState) {
        if let Some(staging) = &self.staging {
            staging.remove(&state.data.loose_records());
        }
    }

    /// The bytes of a piece, wherever they are. Errors: `NotFound` when they were committed meanwhile.
    pub(crate) async fn load(&self, lent: Lent) -> Result<Bytes, StoreError> {
        let (file, offset, length) = match lent {
            Lent::Bytes(bytes) => return Ok(bytes),
            Lent::Staged {
                file,
                offset,
                length,
            } => (file, offset, length),
        };
        let invalid = |what: &str| StoreError::Invalid(format!("staged data: {what}"));
        let staging = self.staging.as_ref();
        let staging = staging.ok_or_else(|| invalid("there is no staging folder"))?;
        let store = self.store();
        let loaded = staging.on_disk(move |it| it.load(&store, &file, offset, length));
        loaded.await.map_err(|error| invalid(&error.to_string()))?
    }

    /// Shows in the metrics what is buffered and staged.
    pub(crate) fn show_kept(&self) {
        let (metrics, buffered) = (&self.cx.metrics, self.cx.coherence.budget.used());
        metrics.buffered_bytes.set(buffered as i64);
        let Some(staging) = &self.staging else {
            return;
        };
        let (bytes, files, oldest) = staging.usage();
        let age = oldest.and_then(|it| it.elapsed().ok()).unwrap_or_default();
        metrics.staged_bytes.set(bytes as i64);
        metrics.staged_files.set(files as i64);
        metrics.staged_oldest_seconds.set(age.as_secs() as i64);
    }
}
