//! The setuid helper of FUSE, by which users other than root mount and unmount.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output};

use crate::descriptors;

/// Names another helper.
const VARIABLE: &str = "FUSERMOUNT_PATH";

/// Where else it is looked for. The first of these is used: FUSE 2 has only the second, and not everybody's PATH has the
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
    call(|command| {
        command.arg("-u").args(lazy.then_some("-z"));
        command.arg("--").arg(mount_point).output()
    })
}

/// Mounts, and returns the device, which the helper sends over a socket.
///
/// Errors: as of [`unmount`].
pub(super) fn mount(mount_point: &Path, options: &str) -> io::Result<OwnedFd> {
    let (ours, theirs) = UnixStream::pair()?;
    call(|command| {
        // As standard input, the socket is inherited by the helper alone.
        command
            .env("_FUSE_COMMFD", "0")
            .stdin(OwnedFd::from(theirs.try_clone()?));
        command
            .args(["-o", options, "--"])
            .arg(mount_point)
            .output()
    })?;
    drop(theirs);
    let (_, mut received) = descriptors::receive(ours.as_fd(), &mut [0])?;
    received
        .pop()
        .ok_or_else(|| io::Error::other("fusermount did not return the device"))
}

/// Has `run` run the first helper that exists.
fn call(run: impl Fn(&mut Command) -> io::Result<Output>) -> io::Result<()> {
    let output = match std::env::var_os(VARIABLE) {
        Some(helper) => run(&mut Command::new(&helper)).map_err(|error| {
            let message = format!("{}, which {VARIABLE} names: {error}", helper.display());
            io::Error::new(error.kind(), message)
        })?,
        None => NAMES
            .iter()
            .find_map(|name| run(&mut Command::new(name)).ok())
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
