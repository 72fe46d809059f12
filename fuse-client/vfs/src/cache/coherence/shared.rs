//! The record of the kernel's directory entries, behind a lock, and the waits for its changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::dentries::{Dentries, Name};
use super::generations::Generations;
use super::pins::Pins;
use super::removed::RemovedFiles;

/// How long a lookup waits for the drop of its name's former entry. It is usually a revalidation,
/// but may hold the lock that the drop needs.
const DROP_WAIT: Duration = Duration::from_millis(250);

/// The kernel's entries, shared with the confirmations that wait for them.
#[derive(Default)]
pub(crate) struct SharedDentries {
    dentries: Mutex<Dentries>,
    pub(super) notified: Notify,
    pub(crate) generations: Generations,
    pub(crate) pins: Pins,
    pub(crate) removed: RemovedFiles,
}

impl SharedDentries {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Dentries> {
        self.dentries.lock()
    }

    /// Prepares the reply to a lookup that has found directory `ino`, so that a notification about
    /// the name's former entry does not drop it. Returns the parent that it may have moved from.
    pub(crate) async fn found_directory(&self, name: Name<'_>, ino: u64) -> Option<u64> {
        let now = Instant::now();
        // From here on, a notification that has not started only expires the entry.
        self.lock().grant(name, (ino, true), Duration::ZERO, now);
        loop {
            let notified = self.notified.notified();
            let is_dropping = self.lock().is_dropping(name);
            if !is_dropping
                || timeout_at((now + DROP_WAIT).into(), notified)
                    .await
                    .is_err()
            {
                return self.lock().attempt_move(ino);
            }
        }
    }

    /// Waits until the kernel has no stale entry in `directory`.
    pub(super) async fn until_fresh(self: Arc<Self>, directory: u64) {
        loop {
            let notified = self.notified.notified();
            let Some(until) = self.lock().stale_until(directory, Instant::now()) else {
                return;
            };
            // Either outcome is a reason to look again.
            timeout_at(until.into(), notified).await.ok();
        }
    }
}
