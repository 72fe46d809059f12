//! What is mounted where, as the kernel tells.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

use super::SUBTYPE;

/// A line of /proc/self/mountinfo.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MountInfo {
    id: i32,
    shows_root: bool,
    /// Major and minor number: another mount that is there at the same time has others.
    pub(super) device: String,
    pub(super) mount_point: PathBuf,
    pub(super) kind: String,
    pub(super) source: String,
}

impl MountInfo {
    /// The volume's name, if this is a mount of heliofs.
    pub(super) fn volume(&self) -> Option<&str> {
        let volume = self.source.strip_prefix(SUBTYPE)?.strip_prefix(':')?;
        self.kind.starts_with("fuse").then_some(volume)
    }
}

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
                mount_point: info.mount_point,
                device: info.device,
                shows_root: info.shows_root,
            })
        }))
}

/// `procfs_core` parses only text and leaves escapes in place, while paths are arbitrary bytes. The
/// line is therefore read as Latin-1, which maps each byte to one character and back.
fn parse_mountinfo(line: &[u8]) -> Option<MountInfo> {
    let bytes = |text: &str| -> Vec<u8> { text.chars().map(|latin1| latin1 as u8).collect() };
    let lossy = |text: &str| String::from_utf8_lossy(&bytes(text)).into_owned();
    let line: String = line.iter().copied().map(char::from).collect();
    let info = procfs_core::process::MountInfo::from_line(&line).ok()?;
    Some(MountInfo {
        id: info.mnt_id,
        shows_root: info.root == "/",
        mount_point: unescape(&bytes(info.mount_point.to_str()?)),
        kind: lossy(&info.fs_type),
        source: lossy(info.mount_source.as_deref().unwrap_or_default()),
        device: info.majmin,
    })
}

/// Blanks, tabs, newlines and backslashes are written as `\ooo`.
fn unescape(bytes: &[u8]) -> PathBuf {
    let mut path = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let octal = bytes
            .get(at + 1..at + 4)
            .filter(|_| bytes[at] == b'\\')
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        path.push(octal.unwrap_or(bytes[at]));
        at += if octal.is_some() { 4 } else { 1 };
    }
    PathBuf::from(std::ffi::OsStr::from_bytes(&path))
}

/// What is mounted there; the last one if several lie above each other.
pub(super) fn mounted_at(mount_point: &Path) -> Option<MountInfo> {
    find(&std::fs::read("/proc/self/mountinfo").ok()?, mount_point)
}

fn all() -> io::Result<Vec<MountInfo>> {
    let table = std::fs::read("/proc/self/mountinfo")?;
    Ok(table
        .split(|byte| *byte == b'\n')
        .filter_map(parse_mountinfo)
        .collect())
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

/// Parses each line alone, so that an odd line of an unrelated mount hides no other.
fn find(table: &[u8], mount_point: &Path) -> Option<MountInfo> {
    table
        .split(|byte| *byte == b'\n')
        .filter_map(parse_mountinfo)
        .rfind(|info| info.mount_point == mount_point)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    const TABLE: &[u8] = b"nonsense\n\
        1 2 0:1 /\xfe /mnt/\xff rw - ext4 /dev/\xfd rw,label=\xfc\n\
        2 2 0:2 / /mnt/two\\012lines\\011and\\134040 rw - tmpfs  rw\n\
        3 2 0:3 / /mnt/\xc3\xa0\xc2\x85\r rw - tmpfs none rw\n\
        4 2 0:4 / /mnt/a\\040b rw - tmpfs below rw\n\
        5 4 0:53 / /mnt/a\\040b rw,noatime shared:1 master:2 - fuse.heliofs heliofs:v rw,user_id=0\n";

    #[test]
    fn the_topmost_mount_is_found_behind_odd_lines_of_other_mounts() {
        let expected = MountInfo {
            id: 5,
            shows_root: true,
            device: "0:53".to_owned(),
            mount_point: "/mnt/a b".into(),
            kind: "fuse.heliofs".to_owned(),
            source: "heliofs:v".to_owned(),
        };
        assert_eq!(find(TABLE, Path::new("/mnt/a b")), Some(expected));
        assert_eq!(find(TABLE, Path::new("/mnt/a")), None);
    }

    #[test]
    fn a_mount_point_may_contain_any_byte() {
        let device =
            |path: &[u8]| find(TABLE, OsStr::from_bytes(path).as_ref()).map(|info| info.device);
        assert_eq!(device(b"/mnt/\xff").as_deref(), Some("0:1"));
        assert_eq!(device(b"/mnt/\xfe"), None);
        assert_eq!(device(b"/mnt/two\nlines\tand\\040").as_deref(), Some("0:2"));
        assert_eq!(
            device("/mnt/\u{e0}\u{85}\r".as_bytes()).as_deref(),
            Some("0:3")
        );
    }

    #[test]
    fn the_table_of_the_running_kernel_is_understood() {
        assert_eq!(mounted_at(Path::new("/proc")).unwrap().kind, "proc");
    }
}
