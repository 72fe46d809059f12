//! Marks a mount as a network file system in /run/mount/utab.
//!
//! systemd unmounts a file system before it stops the network only if it finds `_netdev` there.
//! mount(8) records that option under the source that fstab names, but the kernel shows another
//! source, so that entry never matches. `heliofs mount -d` does not pass through mount(8) at all.

use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::service::fstab::escape;
use crate::show::failure::{Outcome, While};

const DIRECTORY: &str = "/run/mount";

/// Call it before mounting, so that systemd never takes the mount for a local one.
pub(super) fn mark_as_network(volume: &str, mount_point: &Path) -> Outcome {
    let source = fuse_client::mount::source_name(volume);
    add(DIRECTORY.as_ref(), &source, mount_point).while_(format_args!("write {DIRECTORY}/utab"))
}

/// libmount has no command for this. Source: libmount/src/tab_update.c, for the format and the lock.
fn add(directory: &Path, source: &str, mount_point: &Path) -> io::Result<()> {
    let (source, target) = (
        escape(source.as_bytes()),
        escape(mount_point.as_os_str().as_bytes()),
    );
    let entry = [
        b"SRC=".as_slice(),
        &source,
        b" TARGET=",
        &target,
        b" ROOT=/ OPTS=_netdev\n",
    ]
    .concat();
    fs::create_dir_all(directory)?;
    let open = |name: &str| {
        fs::File::options()
            .append(true)
            .create(true)
            .open(directory.join(name))
    };
    let lock = open("utab.lock")?;
    lock.lock()?;
    let mut table = open("utab")?;
    // An unmount may leave the entry behind.
    let entries = fs::read(directory.join("utab"))?;
    if entries
        .split_inclusive(|byte| *byte == b'\n')
        .any(|it| it == entry)
    {
        return Ok(());
    }
    table.write_all(&entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_added_once_and_the_others_stay() {
        let directory = tempfile::tempdir().unwrap();
        let table = directory.path().join("utab");
        let other = "SRC=/dev/sdb TARGET=/data ROOT=/ OPTS=x-mine\n";
        fs::write(&table, other).unwrap();
        for _ in 0..2 {
            add(directory.path(), "heliofs:v", "/my photos".as_ref()).unwrap();
        }
        let ours = "SRC=heliofs:v TARGET=/my\\040photos ROOT=/ OPTS=_netdev\n";
        assert_eq!(fs::read_to_string(table).unwrap(), format!("{other}{ours}"));
    }
}
