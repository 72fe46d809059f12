//! Takes directory entries away from the kernel.
//!
//! Dropping an entry detaches the mounts below it and makes `getcwd` fail there. Only entries that
//! are known to be wrong are dropped. Others are expired, so that the kernel asks about them again.
//! `FUSE_NOTIFY_INC_EPOCH` is not used, because it makes the kernel drop valid entries too.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use heliofs_proto::limits::NAME_BYTES_MAX;

use super::Coherence;
use super::dentries::{Dentry, Name};
use crate::cache::invalidation::EntryNotifier;

/// A name that no entry has, because it is too long.
const NO_NAME: &[u8] = &[b'-'; NAME_BYTES_MAX + 1];

impl Coherence {
    /// Whether the file system serves a kernel.
    pub(crate) fn is_mounted(&self) -> bool {
        self.has_kernel.load(Ordering::Acquire)
    }

    /// Waits until the kernel's lock of `directory` has been free once. A notification takes that
    /// lock before it looks for its name. Source: fuse_reverse_inval_entry.
    pub(crate) async fn until_unlocked(&self, directory: u64) {
        self.tell_name(directory, Bytes::from_static(NO_NAME));
        self.names.told(directory).await;
    }

    /// Makes the next path walk through each of these directories send a GETATTR.
    pub(crate) async fn expire_attrs(&self, directories: &[u64]) {
        for directory in directories {
            self.tell_attr(*directory);
        }
        for directory in directories {
            self.files.told(*directory).await;
        }
    }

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
            let renewing = before.dentry.and_then(|it| it.renewing_until());
            let renewing = renewing.filter(|until| Instant::now() < *until);
            if !self.tell_entry(notifier, name) {
                continue;
            }
            match renewing {
                Some(until) => {
                    settled = settled.max(until);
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
        let told = match valid {
            // Without FUSE_EXPIRE_ONLY this fails. Dropping would make a file in use look deleted.
            Some(_) => notifier.expire(self.translate(parent), name),
            None => notifier.invalidate(self.translate(parent), name),
        };
        self.dentries.lock().end_notifying(parent);
        told.inspect_err(
            |error| tracing::debug!(parent, %error, "the kernel rejected an invalidation"),
        )
        .is_ok()
    }
}
