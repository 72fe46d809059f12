//! No copy of a file's data shows it to somebody whom its permissions or its encryption keep out.

mod copies;
mod inline;
mod local_files;
mod small_files;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::run;
use crate::support::{Cluster, Mount, Ran};

const VOLUME: &str = "private";

/// A user and their only group.
type User = (u32, u32);

const ROOT: User = (0, 0);
const OWNER: User = (1001, 1001);
const TEAMMATE: User = (1002, 500);
const STRANGER: User = (1003, 1003);

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// One node, in a directory that does not hide anything by its own mode.
fn cluster(flags: &[&str]) -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, flags);
    chmod(&cluster.directory, 0o755);
    cluster
}

/// A mounted volume that every user can reach.
fn mounted(flags: &[&str]) -> (Cluster, Mount) {
    let cluster = cluster(&[]);
    cluster.format_file(VOLUME, flags);
    let mount = cluster.mount(VOLUME);
    chmod(mount.path.parent().unwrap(), 0o755);
    (cluster, mount)
}

fn shell((uid, gid): User, directory: &Path, script: &str) -> Ran {
    let script = format!("cd \"$0\"; umask 022; {}", script.replace('\n', ";"));
    run(Command::new("setpriv")
        .args([format!("--reuid={uid}"), format!("--regid={gid}")])
        .args(["--clear-groups", "/bin/sh", "-ec", &script])
        .arg(directory))
}

/// Whether `user` can find `text` in any file below `directory`.
fn finds(user: User, directory: &Path, text: &str) -> bool {
    !shell(user, directory, &format!("grep -rals '{text}' ."))
        .out
        .is_empty()
}
