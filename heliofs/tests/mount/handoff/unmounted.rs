//! A worker that crashes before its last flush is replaced, although nothing is mounted any more.

use std::fs::{self, File};
use std::io::Write;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};

use super::{SOON, UNFLUSHED, VOLUME, cluster};
use crate::support::{Cluster, Mount, Outage, noise};

/// Leaves the mount in its last flush, which the outage keeps from storing the file `closed`.
fn unmount_unflushed(cluster: &Cluster, mount: &Mount) -> Outage {
    let mut file = File::create_new(mount.join("closed")).unwrap();
    file.sync_all().unwrap();
    file.write_all(&noise(200_000, 1)).unwrap();
    drop(file);
    let outage = Outage::begin(&cluster.directory.join("bucket").join(VOLUME));
    umount2(&mount.path, MntFlags::MNT_DETACH).unwrap();
    mount.process.wait_for_line("this process keeps running");
    outage
}

pub(super) fn assert_last_flush_survives(cluster: &Cluster, mut mount: Mount) {
    let outage = unmount_unflushed(cluster, &mount);
    mount.crash_worker();
    let path = mount.path.to_str().unwrap();
    let waited = cluster.run(&["umount", "--timeout", "1s", path]);
    waited.failure(1, "has not exited");
    // The next worker finishes as soon as it has started.
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    outage.end();
    let status = mount.process.wait(6 * SOON);
    assert!(status.success(), "{}", mount.process.log());
    assert!(fs::read(cluster.mount(VOLUME).join("closed")).unwrap() == noise(200_000, 1));
}

#[test]
#[ignore = "needs root and FUSE"]
fn closed_data_survives_crashes_during_the_last_flush() {
    let cluster = cluster();
    assert_last_flush_survives(&cluster, Mount::deferred(&cluster, VOLUME, &UNFLUSHED));
}

#[test]
#[ignore = "needs root and FUSE"]
fn closed_data_that_the_recovery_finds_in_conflict_fails_the_unmount() {
    let cluster = cluster();
    let mut mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let outage = unmount_unflushed(&cluster, &mount);
    mount.process.freeze();
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    outage.end();
    let other = cluster.mount(VOLUME);
    // This waits until the stopped mount has lost its delegation.
    let mut theirs = File::create(other.join("closed")).unwrap();
    theirs.write_all(b"theirs").unwrap();
    theirs.sync_all().unwrap();
    drop(theirs);
    mount.process.signal(Signal::SIGCONT);
    assert_eq!(mount.process.wait(6 * SOON).code(), Some(1));
    let log = mount.process.log();
    assert!(log.contains("changes are lost: /closed"), "{log}");
    assert_eq!(fs::read(other.join("closed")).unwrap(), b"theirs");
}

fn assert_force_ends_recovery(mut cluster: Cluster, mut mount: Mount) {
    cluster.kill_node(0);
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    mount.process.wait_for_line("has crashed");
    let forced = cluster.run(&["umount", "--force", mount.path.to_str().unwrap()]);
    forced.failure(1, "had not recovered");
    assert!(!mount.process.wait(SOON).success());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_forced_unmount_ends_a_recovery_that_cannot_finish_however_the_mount_point_was_typed() {
    let cluster = cluster();
    let with_slash = ["bash", "-c", r#"exec "$0" "$1" "$2" "$3/" "${@:4}""#];
    let mount = Mount::wrapped(&with_slash, &cluster, VOLUME, &[]);
    assert_force_ends_recovery(cluster, mount);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_forced_unmount_ends_a_recovery_whose_socket_is_gone() {
    let cluster = cluster();
    let mount = cluster.mount(VOLUME);
    // A mount in another PID namespace does this if it gets the device number after the unmount.
    fs::remove_file(format!("/run/heliofs/{}.sock", mount.process.pid())).unwrap();
    assert_force_ends_recovery(cluster, mount);
}
