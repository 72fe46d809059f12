//! What is mounted where, as the kernel tells.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A line of /proc/self/mountinfo.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MountInfo {
    /// Major and minor number: another mount that is there at the same time has others.
    pub(super) device: String,
    pub(super) mount_point: PathBuf,
    pub(super) kind: String,
    pub(super) source: String,
}

/// Source: proc_pid_mountinfo(5).
fn parse_mountinfo(line: &[u8]) -> Option<MountInfo> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let text = |at: usize| Some(String::from_utf8_lossy(fields.get(at)?).into_owned());
    // Optional fields end with a dash.
    let dash = fields.iter().position(|field| *field == b"-")?;
    Some(MountInfo {
        device: text(2)?,
        mount_point: unescape(fields.get(4)?),
        kind: text(dash + 1)?,
        source: text(dash + 2)?,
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
    let text = std::fs::read("/proc/self/mountinfo").ok()?;
    text.split(|byte| *byte == b'\n')
        .filter_map(parse_mountinfo)
        .rfind(|info| info.mount_point == mount_point)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_is_read_with_its_escapes() {
        let line = b"36 35 0:53 / /mnt/a\\040b rw,noatime shared:1 master:2 - fuse.heliofs heliofs:v rw,user_id=0";
        let info = parse_mountinfo(line).unwrap();
        assert_eq!(info.device, "0:53");
        assert_eq!(info.mount_point, Path::new("/mnt/a b"));
        assert_eq!(
            (info.kind.as_str(), info.source.as_str()),
            ("fuse.heliofs", "heliofs:v")
        );
        assert_eq!(parse_mountinfo(b"nonsense"), None);
        let other = b"1 2 0:5 / /mnt/\xff rw - ext4 /dev/x rw";
        let other = parse_mountinfo(other).unwrap().mount_point;
        assert_eq!(other.as_os_str().as_bytes(), b"/mnt/\xff");
        assert!(mounted_at(Path::new("/proc")).is_some());
    }
}
