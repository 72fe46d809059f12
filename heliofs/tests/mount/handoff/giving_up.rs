//! A mount that cannot recover keeps programs from the disk beneath it, until it is replaced.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};

use super::{SOON, UNFLUSHED, VOLUME, cluster, errno};
use crate::support::cluster::run;
use crate::support::mount::is_mounted;
use crate::support::{Cluster, Mount, Outage, Ran, noise, wait_for};

fn crash_workers(mount: &Mount, count: usize) {
    let mut last = mount.process.pid();
    for _ in 0..count {
        last = wait_for("another worker", SOON, || {
            mount.process.workers().into_iter().find(|it| *it != last)
        });
        kill(last, Signal::SIGKILL).unwrap();
    }
}

fn assert_gives_up(mount: &mut Mount, saying: &str) {
    assert_eq!(mount.process.wait(6 * SOON).code(), Some(1));
    let log = mount.process.log();
    assert!(
        log.contains("has crashed 5 times") && log.contains(saying),
        "{log}"
    );
}

fn crash_until_it_gives_up(mount: &mut Mount) {
    crash_workers(mount, 5);
    assert_gives_up(mount, "its changes were flushed");
}

/// Closes a file that the outage keeps from being stored. Returns its inode, too.
fn close_unflushed(cluster: &Cluster, mount: &Mount) -> (u64, Outage) {
    let mut file = File::create_new(mount.join("closed")).unwrap();
    file.sync_all().unwrap();
    let ino = file.metadata().unwrap().ino();
    file.write_all(&noise(200_000, 1)).unwrap();
    drop(file);
    (
        ino,
        Outage::begin(&cluster.directory.join("bucket").join(VOLUME)),
    )
}

fn assert_flushes(cluster: &Cluster, mut mount: Mount) {
    assert_gives_up(&mut mount, "its changes were flushed");
    assert!(fs::read(cluster.mount(VOLUME).join("closed")).unwrap() == noise(200_000, 1));
}

fn mount_again(cluster: &Cluster, mount: &Mount, volume: &str, flags: &[&str]) -> Ran {
    let (url, path) = (cluster.volume_url(volume), mount.path.to_str().unwrap());
    let options = format!(
        "cache-dir={0}/cache,log-file={0}/log",
        cluster.directory.display()
    );
    cluster.run(&[&["mount", "-d", &url, path, "-o", &options], flags].concat())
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
    assert_ne!(mount_again(&cluster, &mount, "missing", &[]).code, 0);
    assert_rejects_writes(&mount);
    let cache = cluster.directory.join("cache");
    let has_the_staging_directory =
        Mount::with_cache(&cluster, VOLUME, Some(&cache), &["--writeback"]);
    let rejected = mount_again(&cluster, &mount, VOLUME, &["--writeback"]);
    assert!(
        rejected.err.contains("a cache directory of its own"),
        "{}",
        rejected.err
    );
    assert_rejects_writes(&mount);
    has_the_staging_directory.unmount();
    mount_again(&cluster, &mount, VOLUME, &[]).success();
    fs::write(mount.join("output"), "kept").unwrap();
    cluster.run(&["umount", path]).success();
    assert!(!is_mounted(&mount.path));
    assert_eq!(fs::read_dir(&mount.path).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_whose_log_is_damaged_does_not_continue_after_a_crash() {
    let cluster = cluster();
    let mount = cluster.mount(VOLUME);
    super::losses::damage(&mount, *b"HELIOL01");
    crash_workers(&mount, 1);
    mount.process.wait_for_line("log is damaged");
    assert!(!mount.process.log().contains("recovered from a crash"));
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

#[test]
#[ignore = "needs root and FUSE"]
fn files_beneath_a_dead_mount_do_not_keep_the_next_one_from_covering_them() {
    let cluster = cluster();
    let mut mount = cluster.mount(VOLUME);
    crash_until_it_gives_up(&mut mount);
    let path = mount.path.to_str().unwrap();
    let beneath = r#"umount --lazy --internal-only --no-canonicalize "$0" && touch "$0/stray""#;
    run(Command::new("unshare").args(["--mount", "sh", "-c", beneath, path])).success();
    mount_again(&cluster, &mount, VOLUME, &[]).success();
    cluster.run(&["umount", path]).success();
    assert!(mount.join("stray").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_gives_up_flushes_its_closed_files_and_an_unmount_waits_for_that() {
    let cluster = cluster();
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let (_, outage) = close_unflushed(&cluster, &mount);
    crash_workers(&mount, 5);
    let state = format!("/run/heliofs/{}.json", mount.process.pid());
    wait_for("the last worker", 6 * SOON, || {
        fs::read_to_string(&state)
            .ok()?
            .contains(r#""0:0""#)
            .then_some(())
    });
    assert_rejects_writes(&mount);
    let waited = cluster.run(&["umount", "--timeout", "1s", mount.path.to_str().unwrap()]);
    waited.failure(1, "has not exited");
    outage.end();
    assert_flushes(&cluster, mount);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_gives_up_flushes_even_if_it_cannot_abort_its_connection() {
    let cluster = cluster();
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let _in_use = File::open(&mount.path).unwrap();
    let (_, outage) = close_unflushed(&cluster, &mount);
    umount2(&mount.path, MntFlags::MNT_DETACH).unwrap();
    crash_workers(&mount, 5);
    outage.end();
    assert_flushes(&cluster, mount);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_whose_last_worker_crashes_too_names_the_lost_inodes() {
    let cluster = cluster();
    let mut mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let (ino, _outage) = close_unflushed(&cluster, &mount);
    crash_workers(&mount, 6);
    assert_gives_up(&mut mount, &format!("closed files: inodes {ino}\n"));
    assert_rejects_writes(&mount);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_stages_data_and_gives_up_says_that_its_cache_directory_is_needed() {
    let cluster = cluster();
    let mut mount = Mount::of(&cluster, VOLUME, &["--writeback"]);
    crash_workers(&mount, 5);
    assert_gives_up(&mut mount, "mount again with the same cache directory");
}
