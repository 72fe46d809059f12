//! When a keeper stops replacing workers, and what it still saves or reports then.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use fuse_client::mount::handoff::inodes_at_risk;

use super::Keeper;
use super::child::End;
use crate::locate::mounts::MountNote;
use crate::service::mount::messages::{DEVICE, HEAP, LOG, READER, STAGING_LOCK};
use crate::show::failure::{Failure, Outcome, While};

/// So many crashes within this time end the mount. A request that crashes every worker would
/// otherwise be sent again for ever.
const CRASHES_MAX: usize = 5;
const CRASHES_WITHIN: Duration = Duration::from_secs(60);

pub(super) const SEE_LOG: &str = "the mount's log may say why";

impl Keeper {
    /// After too many crashes it ends the connection, so that the next worker gets no request and
    /// only flushes.
    ///
    /// Errors: no further worker is to be started.
    pub(super) fn count_crash(&mut self, end: End) -> Outcome {
        if let Some(failure) = self.given_up.take() {
            return Err(failure);
        }
        self.crashes.retain(|at| at.elapsed() < CRASHES_WITHIN);
        self.crashes.push_back(Instant::now());
        if self.crashes.len() < CRASHES_MAX {
            return Ok(());
        }
        let why = format!(
            "the mount's worker has crashed {CRASHES_MAX} times within {CRASHES_WITHIN:?} (last: {end}), so the mount has given up"
        );
        let hint = format!("{SEE_LOG}; programs get ENOTCONN until you mount again or unmount");
        let failure = Failure::new(why).hint(hint);
        // Workers of earlier releases leave nothing to flush.
        if !self.kept.descriptors.contains_key(HEAP) {
            return Err(failure);
        }
        self.disconnect();
        if self.is_connected() {
            self.close_connection()
                .while_("end the connection for the last flush")?;
        }
        // Another mount may take the place from now on, which the guard would abort.
        self.guard = None;
        tracing::error!(%failure, "starting a last worker, which only flushes");
        self.given_up = Some(failure);
        Ok(())
    }

    /// How the keeper ends after a worker has exited with `status` by its own decision.
    pub(super) fn outcome(&mut self, status: u8) -> Outcome<u8> {
        let saved = if self.kept.descriptors.contains_key(STAGING_LOCK) {
            "its changes were flushed or staged, so mount again with the same cache directory"
        } else {
            "its changes were flushed"
        };
        match self.given_up.take() {
            Some(failure) if status == 0 => Err(extended(&failure, saved)),
            // A worker that fails has named the lost files itself.
            _ => Ok(status),
        }
    }

    /// Adds what is lost because no worker has recovered it. Only the cluster knows the paths.
    pub(super) fn name_losses(&self, failure: Failure) -> Failure {
        let which = match self.inodes_at_risk() {
            Ok(inodes) if inodes.is_empty() => return failure,
            Ok(inodes) => {
                tracing::error!(
                    ?inodes,
                    "changes may be lost; `find -inum` on another mount shows the paths"
                );
                format!("inodes {}", fuse_client::listed(&inodes))
            }
            Err(error) => format!("their inodes are unknown ({error})"),
        };
        let lost = format!("uncommitted changes may be lost, also those of closed files: {which}");
        extended(&failure, &lost)
    }

    fn inodes_at_risk(&self) -> io::Result<Vec<u64>> {
        let log = self.kept.descriptors.get(LOG);
        inodes_at_risk(&log.ok_or(io::ErrorKind::NotFound)?.try_clone()?.into())
    }

    /// Ends the connection, and tells an unmount that waits why.
    pub(super) fn give_up(&self, failure: &Failure) {
        if self.kept.descriptors.is_empty() {
            return;
        }
        let note = MountNote {
            pid: std::process::id(),
            ..MountNote::default()
        };
        note.leave_end(failure);
        self.disconnect();
    }

    /// A mount that programs may rely on stays in place, because they would otherwise write to the
    /// disk beneath it.
    fn disconnect(&self) {
        if !self.is_connected() {
            return;
        }
        let (mount_point, device) = (self.mount_point(), &self.kept.mount.device);
        if self.has_run && self.stopping.is_none() {
            // Only root may always do so. The connection also ends when its descriptors are closed.
            if let Err(error) = fuse_client::mount::abort(&mount_point, device) {
                tracing::debug!(%error, "cannot abort the connection");
            }
        } else if let Err(error) = fuse_client::mount::abandon(&mount_point, device) {
            tracing::error!(%error, "cannot unmount");
        }
    }

    /// Ends a connection that cannot be aborted, as after a lazy unmount. The next worker gets
    /// devices that were never mounted, which it takes for a connection that has ended.
    fn close_connection(&mut self) -> io::Result<()> {
        for name in [READER, DEVICE] {
            let unused = File::options().read(true).write(true).open("/dev/fuse")?;
            self.kept.descriptors.insert(name.to_owned(), unused.into());
        }
        Ok(())
    }
}

fn extended(failure: &Failure, consequence: &str) -> Failure {
    Failure::new(format!("{failure}; {consequence}")).hint(failure.hint_text().unwrap_or(SEE_LOG))
}
