//! `heliofs mount-stop`: ends a mount while the host shuts down, before the network stops.

use std::time::{Duration, Instant};

use fuse_client::MountError;
use nix::sys::signal::Signal;

use super::{ends_within, is_still_mounted, signal, wait};
use crate::locate::mounts::{self, MountNote};
use crate::service::systemd;
use crate::show::failure::{Outcome, While};

/// By default, systemd has killed the programs that it is stopping after this time.
const FREE_WITHIN: Duration = Duration::from_secs(90);

/// Longer than a mount takes to end after SIGTERM.
const ENDS_WITHIN: Duration = Duration::from_secs(90);

const RETRY_EVERY: Duration = Duration::from_millis(200);

/// Ends the mount that runs in `scope`. A later mount may have its mount point by now.
pub(crate) fn run(scope: &str) -> Outcome {
    let is_in_scope = |note: &MountNote| systemd::unit_of(note.pid).is_some_and(|it| it == scope);
    let Some(note) = mounts::all()?.into_iter().find(is_in_scope) else {
        return Ok(());
    };
    let deadline = Instant::now() + FREE_WITHIN;
    while Instant::now() < deadline {
        unmount_where_free(&note, deadline)?;
        if ends_within(&note, RETRY_EVERY) {
            return note.take_end().map_or(Ok(()), Err);
        }
    }
    tracing::warn!(mount_point = %note.mount_point.display(), "stopping a mount that is still in use or flushing");
    signal(&note, Signal::SIGTERM)?;
    wait(&note, ENDS_WITHIN)?;
    note.take_end().map_or(Ok(()), Err)
}

/// A busy mount is not detached, because its programs would then write to the disk beneath it.
fn unmount_where_free(note: &MountNote, deadline: Instant) -> Outcome {
    let Some(device) = &note.device else {
        return Ok(());
    };
    let places = fuse_client::mount::mount_points_of(device).while_("read the mount table")?;
    // Otherwise the device number may be another mount's.
    if !is_still_mounted(note) {
        return Ok(());
    }
    for place in places.iter().rev() {
        if fuse_client::device_at(place).as_ref() != Some(device) {
            continue;
        }
        // A mount below it keeps it busy, and systemd may leave that one for after the network.
        let mut below =
            fuse_client::mount::mount_points_below(place).while_("read the mount table")?;
        below.retain(|it| it != place);
        for mount_point in below.iter().rev().chain([place]) {
            // Without the cluster, each path below the mount takes until an I/O timeout.
            if Instant::now() >= deadline {
                return Ok(());
            }
            match fuse_client::mount::unmount(mount_point, false) {
                Ok(()) | Err(MountError::Busy(_)) => {}
                Err(error) => tracing::warn!(%error, "cannot unmount; trying again"),
            }
        }
    }
    Ok(())
}
