//! The setuid helper of FUSE, by which users other than root unmount what they have mounted.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::{Command, Output};

/// Names another helper.
const VARIABLE: &str = "FUSERMOUNT_PATH";

/// Where else it is looked for. fuser mounts with the first of these: FUSE 2 has only the second, and not everybody's PATH has the
/// system's folders.
const NAMES: [&str; 6] = [
    "fusermount3",
    "fusermount",
    "/sbin/fusermount3",
    "/sbin/fusermount",
    "/bin/fusermount3",
    "/bin/fusermount",
];

/// Unmounts with the helper that a mount by the same user takes. `lazy`: also while it is in use.
///
/// Errors: `NotFound`: there is no helper; else what it said.
pub fn unmount(mount_point: &Path, lazy: bool) -> io::Result<()> {
    let output = match std::env::var_os(VARIABLE) {
        Some(helper) => call(&helper, mount_point, lazy).map_err(|error| {
            let message = format!("{}, which {VARIABLE} names: {error}", helper.display());
            io::Error::new(error.kind(), message)
        })?,
        None => NAMES
            .iter()
            .find_map(|name| call(name.as_ref(), mount_point, lazy).ok())
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "fusermount3 was not found"))?,
    };
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(match said.trim() {
        "" => format!("fusermount failed ({})", output.status),
        said => said.to_owned(),
    }))
}

fn call(helper: &OsStr, mount_point: &Path, lazy: bool) -> io::Result<Output> {
    let mut command = Command::new(helper);
    command.arg("-u");
    if lazy {
        command.arg("-z");
    }
    command.arg("--").arg(mount_point).output()
}
