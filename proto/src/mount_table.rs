//! Reads the kernel's mount table. See proc_pid_mountinfo(5).

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// One line of the table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MountInfo {
    pub id: i32,
    /// The major and minor number, which a bind mount shares with its source.
    pub device: String,
    /// What it shows of its file system. The kernel appends `//deleted` once that is removed.
    pub root: PathBuf,
    pub mount_point: PathBuf,
    pub is_read_only: bool,
    pub kind: String,
    pub source: String,
}

impl MountInfo {
    /// The volume's name, if this is a mount of heliofs. Every release names its source that way.
    pub fn volume(&self) -> Option<&str> {
        let volume = self.source.strip_prefix("heliofs:")?;
        self.kind.starts_with("fuse").then_some(volume)
    }
}

/// The mounts of this process's namespace, with the latest one last. The kernel produces the table
/// page by page, and since Linux 5.8 it skips no entry that stays mounted meanwhile.
pub fn read() -> std::io::Result<Vec<MountInfo>> {
    Ok(parse(&std::fs::read("/proc/self/mountinfo")?))
}

/// Parses each line alone, so that an odd line of an unrelated mount hides no other.
pub fn parse(table: &[u8]) -> Vec<MountInfo> {
    Vec::from_iter(table.split(|byte| *byte == b'\n').filter_map(parse_line))
}

/// The mount that hides all others at `mount_point`.
pub fn topmost<'a>(table: &'a [MountInfo], mount_point: &Path) -> Option<&'a MountInfo> {
    table.iter().rfind(|it| it.mount_point == mount_point)
}

/// `procfs_core` parses only text and leaves escapes in place, while paths are arbitrary bytes. The
/// line is therefore read as Latin-1, which maps each byte to one character and back.
fn parse_line(line: &[u8]) -> Option<MountInfo> {
    let bytes = |text: &str| -> Vec<u8> { text.chars().map(|latin1| latin1 as u8).collect() };
    let lossy = |text: &str| String::from_utf8_lossy(&bytes(text)).into_owned();
    let line: String = line.iter().copied().map(char::from).collect();
    let info = procfs_core::process::MountInfo::from_line(&line).ok()?;
    Some(MountInfo {
        id: info.mnt_id,
        root: unescape(&bytes(&info.root)),
        mount_point: unescape(&bytes(info.mount_point.to_str()?)),
        is_read_only: info.mount_options.contains_key("ro"),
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

    fn find(table: &[u8], mount_point: &Path) -> Option<MountInfo> {
        topmost(&parse(table), mount_point).cloned()
    }

    #[test]
    fn the_topmost_mount_is_found_behind_odd_lines_of_other_mounts() {
        let expected = MountInfo {
            id: 5,
            root: "/".into(),
            is_read_only: false,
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
        assert_eq!(
            topmost(&read().unwrap(), Path::new("/proc")).unwrap().kind,
            "proc"
        );
    }
}
