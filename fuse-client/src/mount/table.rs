//! What is mounted where, as the kernel tells.

use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use heliofs_proto::mount_table::{self, MountInfo, read as all};
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

/// The mount of heliofs that a path leads into.
#[derive(Debug)]
#[non_exhaustive]
pub struct Containing {
    /// Where it is mounted.
    pub mount_point: PathBuf,
    /// The major and minor number, which a bind mount shares with its source.
    pub device: String,
    /// The volume's name.
    pub volume: String,
    /// It is false for a bind mount of something below the root of its source.
    pub shows_root: bool,
    /// A bind mount can be read-only although its source is not.
    pub is_read_only: bool,
}

/// Returns `None` if `path` is in another file system. A link at its end is not followed.
///
/// # Errors
///
/// The path does not exist, or /proc cannot be read.
pub fn containing(path: &Path) -> io::Result<Option<Containing>> {
    let file = open(
        path,
        OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC,
        Mode::empty(),
    )?;
    let about = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
    let id: i32 = about
        .lines()
        .find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok())
        .ok_or_else(|| io::Error::other("the kernel reports no mount ID"))?;
    Ok(all()?
        .into_iter()
        .find(|info| info.id == id)
        .and_then(|info| {
            Some(Containing {
                volume: info.volume()?.to_owned(),
                shows_root: info.root == Path::new("/"),
                is_read_only: info.is_read_only,
                mount_point: info.mount_point,
                device: info.device,
            })
        }))
}

/// What is mounted there; the last one if several lie above each other.
pub(super) fn mounted_at(mount_point: &Path) -> Option<MountInfo> {
    mount_table::topmost(&all().ok()?, mount_point).cloned()
}

/// Where the heliofs file system `device` is mounted in this namespace, including its bind mounts.
///
/// # Errors
///
/// /proc cannot be read.
pub fn mount_points_of(device: &str) -> io::Result<Vec<PathBuf>> {
    let ours = all()?
        .into_iter()
        .filter(|info| info.device == device && info.volume().is_some());
    Ok(ours.map(|info| info.mount_point).collect())
}

/// The mount points at or below `directory`, with the latest mount last.
///
/// # Errors
///
/// /proc cannot be read.
pub fn mount_points_below(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mount_points = all()?.into_iter().map(|info| info.mount_point);
    Ok(mount_points
        .filter(|it| it.starts_with(directory))
        .collect())
}
