//! A mount that cannot recover keeps programs from the disk beneath it, until it is replaced.

use std::fs;

use nix::sys::signal::{Signal, kill};

use super::{SOON, VOLUME, cluster, errno};
use crate::support::mount::is_mounted;
use crate::support::{Mount, wait_for};

fn crash_until_it_gives_up(mount: &mut Mount) {
    let mut last = mount.process.pid();
    for _ in 0..5 {
        last = wait_for("another worker", SOON, || {
            mount.process.workers().into_iter().find(|it| *it != last)
        });
        kill(last, Signal::SIGKILL).unwrap();
    }
    assert_eq!(mount.process.wait(SOON).code(), Some(1));
    assert!(mount.process.log().contains("has crashed 5 times"));
}

fn assert_rejects_writes(mount: &Mount) {
    let written = fs::write(mount.join("output"), "lost");
    assert_eq!(errno(written), Some(libc::ENOTCONN));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_has_given_up_fails_until_the_next_mount_succeeds() {
    let cluster = cluster();
    let mut mount = cluster.mount(VOLUME);
    crash_until_it_gives_up(&mut mount);
    assert_rejects_writes(&mount);
    let path = mount.path.to_str().unwrap();
    let options = format!(
        "cache-dir={0}/cache,log-file={0}/log",
        cluster.directory.display()
    );
    let mount_again = |name| {
        cluster.run(&[
            "mount",
            "-d",
            &cluster.volume_url(name),
            path,
            "-o",
            &options,
        ])
    };
    assert_ne!(mount_again("missing").code, 0);
    assert_rejects_writes(&mount);
    mount_again(VOLUME).success();
    fs::write(mount.join("output"), "kept").unwrap();
    cluster.run(&["umount", path]).success();
    assert!(!is_mounted(&mount.path));
    assert_eq!(fs::read_dir(&mount.path).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_has_given_up_can_be_unmounted() {
    let cluster = cluster();
    let mut mount = cluster.mount(VOLUME);
    crash_until_it_gives_up(&mut mount);
    assert_rejects_writes(&mount);
    cluster
        .run(&["umount", mount.path.to_str().unwrap()])
        .success();
    assert!(!is_mounted(&mount.path));
}
