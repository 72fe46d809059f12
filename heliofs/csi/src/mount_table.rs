//! Reads the kernel's mount table, and tells whether a FUSE mount still has its process.

use std::path::Path;
use std::time::Duration;

use heliofs_proto::mount_table::{self, MountInfo};
use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::{Statvfs, statvfs};

use crate::status::{Outcome, internal};

/// How long to wait for a mount's response. It may be waiting for the cluster or for its restart.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct MountTable(pub(crate) Vec<MountInfo>);

impl MountTable {
    pub(crate) fn read() -> Outcome<Self> {
        Ok(Self(
            mount_table::read().map_err(internal("read the mount table"))?,
        ))
    }

    pub(crate) fn at(&self, path: &Path) -> Option<&MountInfo> {
        mount_table::topmost(&self.0, path)
    }
}

/// The usage of the file system at `path`, or `ETIMEDOUT` if it does not respond soon.
pub(crate) async fn usage(path: &Path) -> Result<Statvfs, Errno> {
    let path = path.to_owned();
    let asked = tokio::task::spawn_blocking(move || statvfs(&path));
    match tokio::time::timeout(RESPONSE_TIMEOUT, asked).await {
        Ok(Ok(response)) => response,
        _ => Err(Errno::ETIMEDOUT),
    }
}

/// Whether the mount at `path` has lost its process for good. A slow mount is not dead.
pub(crate) async fn is_dead(path: &Path) -> bool {
    let mut response = usage(path).await;
    // Before Linux 6.9, a call in flight also fails this way when a crashed mount restarts.
    if response == Err(Errno::ECONNABORTED) {
        response = usage(path).await;
    }
    response == Err(Errno::ENOTCONN)
}

/// Removes the topmost mount at `path`, even if files in it are open.
pub(crate) fn detach(path: &Path) -> Outcome {
    umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
        .map_err(internal(format!("unmount {}", path.display())))
}
