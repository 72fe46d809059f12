//! Takes directory entries away from the kernel.
//!
//! Dropping an entry detaches the mounts below it and makes `getcwd` fail there. Only entries that
//! are known to be wrong are dropped. Others are expired, so that the kernel asks about them again.
//! `FUSE_NOTIFY_INC_EPOCH` is not used, because it makes the kernel drop valid entries too.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::timeout_at;

use super::Coherence;
use super::dentries::{Dentries, Dentry, Name};
use crate::invalidation::EntryNotifier;

/// A thread that revalidates an entry sets the new timeout when it runs again, which would undo an
/// expiry in between. Nothing tells when it has run, so the expiry is repeated after this time.
const REVALIDATION_TAKES: Duration = Duration::from_millis(100);

/// How long a lookup waits for the drop of its name's former entry. It is usually a revalidation,
/// but may hold the lock that the drop needs.
const DROP_WAIT: Duration = Duration::from_millis(250);

/// The kernel's entries, shared with the confirmations that wait for them.
#[derive(Default)]
pub(crate) struct SharedDentries {
    dentries: Mutex<Dentries>,
    notified: Notify,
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

impl Coherence {
    /// Queues notifications for the entries that [`Dentries::revoke`] returns.
    pub(super) fn revoke(
        &self,
        parent: u64,
        names: Option<&[Bytes]>,
        exact: bool,
    ) -> Vec<(Bytes, Dentry)> {
        let revoked = self
            .dentries
            .lock()
            .revoke(parent, names, exact, Instant::now());
        if !revoked.is_empty() {
            self.names.add(&[parent], |outdated| {
                outdated
                    .names
                    .extend(revoked.iter().map(|(name, _)| name.clone()));
            });
        }
        revoked
    }

    /// Runs on a notifier thread, and blocks while the kernel has `parent` locked.
    pub(super) fn tell_names(
        &self,
        notifier: &impl EntryNotifier,
        parent: u64,
        names: &HashSet<Bytes>,
    ) {
        let (mut again, mut settled) = (Vec::new(), Instant::now());
        for name in names {
            let name = (parent, &name[..]);
            let before = self.dentries.lock().snapshot(name);
            let renewed = before
                .dentry
                .filter(|it| it.is_renewed && it.told.elapsed() < REVALIDATION_TAKES);
            if !self.tell_entry(notifier, name) {
                continue;
            }
            match renewed {
                Some(dentry) => {
                    settled = settled.max(dentry.told + REVALIDATION_TAKES);
                    again.push((name, before));
                }
                None => self.dentries.lock().notified(name, before),
            }
        }
        std::thread::sleep(settled.saturating_duration_since(Instant::now()));
        for (name, before) in again {
            if self.tell_entry(notifier, name) {
                self.dentries.lock().notified(name, before);
            }
        }
        self.dentries.notified.notify_waiters();
    }

    /// Returns whether the kernel took the notification. Otherwise the entry has to time out.
    fn tell_entry(&self, notifier: &impl EntryNotifier, (parent, name): Name<'_>) -> bool {
        // Replies that were recorded before this point must reach the kernel first.
        drop(self.gate.write());
        // As late as possible: the name may stand for a new, valid entry by now.
        let valid = self.dentries.lock().begin_notifying((parent, name));
        let name = OsStr::from_bytes(name);
        let told = expire_or_drop(
            valid.map(|it| it.is_directory),
            || notifier.expire(parent, name),
            || notifier.invalidate(parent, name),
        );
        self.dentries.lock().end_notifying(parent);
        told.inspect_err(
            |error| tracing::debug!(parent, %error, "the kernel did not take an invalidation"),
        )
        .is_ok()
    }
}

/// `is_directory` is `None` for an entry that is known to be wrong. A kernel without
/// `FUSE_EXPIRE_ONLY` drops doubtful files and keeps doubtful directories until they time out.
fn expire_or_drop(
    is_directory: Option<bool>,
    expire: impl FnOnce() -> io::Result<()>,
    drop: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    match is_directory {
        None => drop(),
        Some(true) => expire(),
        Some(false) => expire().or_else(|_| drop()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_that_cannot_expire_entries_keeps_doubtful_directories() {
        let unsupported = || Err(io::Error::from_raw_os_error(libc::ENOTSUP));
        let is_dropped = |entry| expire_or_drop(entry, unsupported, || Ok(())).is_ok();
        assert!(is_dropped(None) && is_dropped(Some(false)));
        assert!(!is_dropped(Some(true)));
    }
}
