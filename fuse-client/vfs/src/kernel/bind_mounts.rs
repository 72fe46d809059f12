//! Releases the removed files that the kernel has not forgotten, unless a bind mount shows them.
//!
//! The kernel also keeps an inode for an unused entry in its cache, such as that of a probe. The
//! file's space must not wait for that entry's eviction.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::cache::coherence::Coherence;

/// Most files are forgotten by then, which saves reading the mount tables.
const FORGET_WAIT: Duration = Duration::from_millis(50);

/// The end of a bind mount need not cause a FORGET either.
const RECHECK_EVERY: Duration = Duration::from_secs(5);

/// It never ends.
pub(super) async fn run_sweeper(coherence: Arc<Coherence>) {
    let removed = &coherence.dentries.removed;
    removed.has_sweeper.store(true, Ordering::Release);
    loop {
        let is_keeping = !removed.all().is_empty();
        tokio::select! {
            () = removed.added.notified() => {}
            () = tokio::time::sleep(RECHECK_EVERY), if is_keeping => {}
        }
        let earlier = removed.all();
        tokio::time::sleep(FORGET_WAIT).await;
        removed.release_unbound(earlier).await;
    }
}
