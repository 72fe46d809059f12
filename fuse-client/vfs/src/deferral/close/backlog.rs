//! Keeps the data that `close` has acknowledged to what the bucket takes in about a second.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::rate::{HORIZON, UploadRate};
use crate::context::Context;
use crate::context::storage::Storage;
use crate::file::inode::Inode;
use crate::write::inline::InlinePolicy;

/// How long a small file waits for running uploads to raise the estimate before it is flushed.
const SAMPLE_WAIT: Duration = Duration::from_millis(150);

/// The least that is flushed early to free reserved space. Less would make many tiny objects.
const EARLY_FLUSH_MIN: u64 = 1 << 20;

/// See the module.
pub(crate) struct Backlog {
    cx: Arc<Context>,
    storage: Arc<Storage>,
    inline: Arc<InlinePolicy>,
    rate: Mutex<UploadRate>,
    /// Until when `--upload-limit` delays further uploads.
    throttled_until: Mutex<Instant>,
    /// Notified when an upload ends.
    sampled: Notify,
    /// Bytes that were closed early since the flusher was last hurried.
    closed: AtomicU64,
    /// The flusher is to take closed files whatever their age.
    is_urgent: AtomicBool,
}

impl Backlog {
    pub(crate) fn new(
        cx: &Arc<Context>,
        storage: &Arc<Storage>,
        inline: &Arc<InlinePolicy>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            storage: storage.clone(),
            inline: inline.clone(),
            rate: Mutex::new(UploadRate::new(Instant::now())),
            throttled_until: Mutex::new(Instant::now()),
            sampled: Notify::new(),
            closed: AtomicU64::new(0),
            is_urgent: AtomicBool::new(false),
        })
    }

    /// Runs and measures an upload of `bytes` of file data, which are `stored_bytes` on the wire.
    pub(crate) async fn measured<T, E>(
        &self,
        (bytes, stored_bytes): (u64, u64),
        upload: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let began = Instant::now();
        {
            let mut until = self.throttled_until.lock();
            *until = began.max(*until) + self.storage.store().bucket().held_back(stored_bytes);
        }
        self.rate.lock().begin(began);
        let mut uploaded = scopeguard::guard(None, |uploaded| {
            self.rate.lock().end(began, Instant::now(), uploaded);
            self.sampled.notify_waiters();
        });
        let outcome = upload.await;
        *uploaded = outcome.is_ok().then_some(bytes);
        outcome
    }

    /// The buffered bytes that may need an upload. Those of queued commits do not.
    fn bytes(&self) -> u64 {
        let queued = self.cx.coherence.ahead.lock().queue.commit_bytes();
        self.cx
            .coherence
            .budget
            .used()
            .saturating_sub(queued as u64)
    }

    fn uploads_in_time(&self, bytes: u64) -> bool {
        let now = Instant::now();
        let throttled = *self.throttled_until.lock() - now;
        throttled + self.storage.store().bucket().held_back(bytes) <= HORIZON
            && bytes <= self.rate.lock().get(now)
    }

    /// Whether the backlog is short enough for this file's `close` to return early.
    pub(super) async fn backlog_admits(&self, inode: &Inode) -> bool {
        let (bytes, is_inline) = {
            let state = inode.state();
            (
                state.data.pieces().bytes(),
                !state.needs_the_bucket(self.inline.inline_bytes_max()),
            )
        };
        // With writeback, the backlog goes to the local disk.
        if is_inline || self.storage.stages() {
            return true;
        }
        let sampled = self.sampled.notified();
        if !self.uploads_in_time(self.bytes()) {
            // The estimate grows only with the uploads, so a burst outruns it at first.
            let expects_sample = self.hurry() || self.rate.lock().is_busy();
            if !expects_sample
                || bytes >= self.cx.options.segment_bytes
                || tokio::time::timeout(SAMPLE_WAIT, sampled).await.is_err()
                || !self.uploads_in_time(self.bytes())
            {
                return false;
            }
        }
        let closed = self.closed.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if self.is_backlog_long() && !self.uploads_in_time(closed * 4) {
            self.hurry();
        }
        true
    }

    /// Uploads begin at half of the allowance, so that a steady writer never has to wait.
    fn is_backlog_long(&self) -> bool {
        !self.uploads_in_time(self.bytes() * 2)
    }

    /// Notes that the cluster has granted `spare` bytes to a mount that `held` others.
    pub(crate) fn reserved(&self, held: u64, spare: u64) {
        if drains_pool(held, spare, self.closed.load(Ordering::Relaxed)) {
            self.hurry();
        }
    }

    /// Whether the flusher is to take all closed files now.
    pub(crate) fn take_urgency(&self) -> bool {
        self.is_urgent.swap(false, Ordering::Relaxed)
    }

    /// The flusher has had to leave some of them for its next round.
    pub(crate) fn renew_urgency(&self) {
        if self.is_backlog_long() {
            self.hurry();
        }
    }

    /// Starts the flush of closed files. Returns whether any were closed since the last time.
    fn hurry(&self) -> bool {
        self.is_urgent.store(true, Ordering::Relaxed);
        self.cx.coherence.budget.press();
        self.closed.swap(0, Ordering::Relaxed) > 0
    }
}

/// Whether closed files should commit now. Their reservations count against what the cluster can
/// spare, and without spare space every `close` waits for a reservation of its own.
fn drains_pool(held: u64, spare: u64, closed: u64) -> bool {
    spare < held && held.min(closed) >= EARLY_FLUSH_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_files_commit_early_once_the_grants_shrink() {
        assert!(drains_pool(17 << 20, 7 << 20, 17 << 20));
        assert!(!drains_pool(3 << 20, 14 << 20, 3 << 20), "they still grow");
        assert!(!drains_pool(17 << 20, 0, 4096), "the flush has just begun");
        assert!(!drains_pool(4096, 0, 17 << 20), "others have the pool");
    }
}
