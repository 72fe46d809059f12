//! Reads the kernel's mount table, and tells whether a FUSE mount still has its process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use nix::sys::statvfs::{Statvfs, statvfs};
use procfs_core::process::MountInfo;

use crate::status::{Outcome, internal};

/// How long to wait for a mount's response. It may be waiting for the cluster or for its restart.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Entry {
    pub(crate) mount_point: PathBuf,
    /// Bind mounts have the device of their source.
    pub(crate) device: String,
    pub(crate) is_heliofs: bool,
    pub(crate) read_only: bool,
}

pub(crate) struct MountTable(pub(crate) Vec<Entry>);

impl MountTable {
    /// The kernel produces the table page by page, and since Linux 5.8 it skips no entry that stays
    /// mounted meanwhile.
    pub(crate) fn read() -> Outcome<Self> {
        let text =
            std::fs::read("/proc/self/mountinfo").map_err(internal("read the mount table"))?;
        // Paths of requests are UTF-8, so only the lines of unrelated mounts are changed or lost.
        let text = String::from_utf8_lossy(&text);
        let entries = text.lines().filter_map(|line| {
            let info = MountInfo::from_line(line).ok()?;
            let escapes = [
                ("\\040", " "),
                ("\\011", "\t"),
                ("\\012", "\n"),
                ("\\134", "\\"),
            ];
            let path = info.mount_point.to_str()?.to_owned();
            let path = escapes
                .iter()
                .fold(path, |path, (from, to)| path.replace(from, to));
            Some(Entry {
                mount_point: path.into(),
                is_heliofs: info.fs_type == "fuse.heliofs",
                read_only: info.mount_options.contains_key("ro"),
                device: info.majmin,
            })
        });
        Ok(Self(entries.collect()))
    }

    /// The topmost mount at `path`.
    pub(crate) fn at(&self, path: &Path) -> Option<&Entry> {
        self.0.iter().rfind(|entry| entry.mount_point == path)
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
