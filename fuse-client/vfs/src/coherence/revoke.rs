//! Takes directory entries away from the kernel.
//!
//! Dropping an entry detaches the mounts below it and makes `getcwd` fail there. Only entries that
//! are known to be wrong are dropped. Others are expired, so that the kernel asks about them again.
//! `FUSE_NOTIFY_INC_EPOCH` is not used, because it makes the kernel drop valid entries too.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::Coherence;
use super::dentries::{Dentry, Name};
use crate::invalidation::EntryNotifier;

/// A thread that revalidates an entry sets the new timeout when it runs again, which would undo an
/// expiry in between. Nothing tells when it has run, so the expiry is repeated after this time.
const REVALIDATION_TAKES: Duration = Duration::from_millis(100);

impl Coherence {
    /// Queues notifications for the entries that `Dentries::revoke` returns.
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
            || notifier.expire(self.translate(parent), name),
            || notifier.invalidate(self.translate(parent), name),
        );
        self.dentries.lock().end_notifying(parent);
        told.inspect_err(
            |error| tracing::debug!(parent, %error, "the kernel rejected an invalidation"),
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
