//! A disk with an overdue read counts as empty until that read returns.
//!
//! Later reads thus go to the bucket at once, instead of each losing a thread to a disk that hangs.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{DiskTier, Inner};

/// An overdue read. Drop it when the read has returned.
pub(crate) struct Stall(Arc<Inner>);

impl DiskTier {
    pub(crate) fn stall(&self) -> Stall {
        if self.inner.overdue_reads.fetch_add(1, Ordering::Relaxed) == 0 {
            let directory = self.inner.directory.display();
            tracing::warn!(%directory, "the cache disk does not respond; reading from the bucket instead");
        }
        Stall(Arc::clone(&self.inner))
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.inner.overdue_reads.load(Ordering::Relaxed) > 0
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        if self.0.overdue_reads.fetch_sub(1, Ordering::Relaxed) == 1 {
            let directory = self.0.directory.display();
            tracing::info!(%directory, "the cache disk responds again");
        }
    }
}
