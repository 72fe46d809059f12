//! What the next mount finds in a staging folder is all that was promised, and never older than what was stored.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use nix::sys::signal::Signal;
use nix::unistd::{Whence, lseek};
use rand::Rng;

use super::{HELD, SOON, Writeback, content, flush_and_unmount, write_synced};
use crate::support::cluster::{HELIOFS, Ran, run};
use crate::support::{Disk, Mount, wait_for};

const FILES: [(&str, usize); 2] = [("inline", 100), ("large", 100_000)];

fn close_under_a_lock(mount: &Mount) {
    let lock = File::create(mount.join("lock")).unwrap();
    lock.lock().unwrap();
    for (name, length) in FILES {
        fs::write(mount.join(name), content(1, length)).unwrap();
    }
    lock.unlock().unwrap();
}

fn finds_what_was_closed(mount: &Mount) {
    for (name, length) in FILES {
        let found = fs::read(mount.join(name)).unwrap();
        assert!(found == content(1, length), "{} of {name}", found.len());
    }
}

fn crash(mut mount: Mount) {
    mount.process.kill();
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_was_closed_before_an_unlock_survives_sigkill() {
    let set = Writeback::new("unlocked", &[]);
    let mount = set.mount(&[HELD, &["--flush-age", "60s"]].concat());
    close_under_a_lock(&mount);
    crash(mount);
    finds_what_was_closed(&set.mount(HELD));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_only_takes_staged_data_over_stores_before_an_unlock() {
    let set = Writeback::new("taken-over", &[]);
    let mount = set.mount(HELD);
    write_synced(&mount.join("left"), &content(2, 100_000));
    crash(mount);
    let (mount, other) = (
        set.mount(&["--deferred", "--flush-age", "60s"]),
        set.other(),
    );
    close_under_a_lock(&mount);
    mount.process.freeze();
    finds_what_was_closed(&other);
    mount.process.signal(Signal::SIGCONT);
}

fn unmount(mount: &Mount, timeout: &str) -> Ran {
    let arguments = ["umount", "--timeout", timeout];
    run(Command::new(HELIOFS).args(arguments).arg(&mount.path))
}

/// A search for data makes the mount store a file, without staging it first.
fn store(file: &File) -> bool {
    lseek(file, 0, Whence::SeekData).is_ok()
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unmount_leaves_no_record_that_is_older_than_a_stored_part_of_its_file() {
    let set = Writeback::new("partly", &["--compress", "lz4"]);
    // The bucket has room for the first segment, which shrinks, and not for the second.
    let disk = Disk::new(64);
    let bucket = disk.path().join("bucket");
    run(Command::new("mv").arg(set.bucket()).arg(&bucket)).success();
    symlink(&bucket, set.bucket()).unwrap();
    let filler = disk.fill();
    let room = File::options().write(true).open(&filler).unwrap();
    room.set_len(room.metadata().unwrap().len() - (2 << 20))
        .unwrap();
    room.sync_all().unwrap();
    drop(room);
    let mut expected = vec![1; 8 << 20];
    rand::rng().fill_bytes(&mut expected[4 << 20..]);

    let flags = ["--io-timeout", "1s", "--flush-age", "60s"];
    let mount = set.mount(&[HELD, &flags].concat());
    let file = write_synced(&mount.join("file"), &expected);
    expected[..5].copy_from_slice(b"newer");
    file.write_all_at(b"newer", 0).unwrap();
    wait_for("the first segment", SOON, || {
        assert!(!store(&file), "the bucket has taken everything");
        let status = set.cluster.run(&["status", &set.cluster.url(), "--json"]);
        (status.json()["volumes"][0]["used_bytes"].as_u64().unwrap() > 0).then_some(())
    });
    drop(file);

    unmount(&mount, "2s").failure(1, "stays mounted");
    fs::remove_file(filler).unwrap();
    mount.unmount();
    let found = fs::read(set.mount(HELD).join("file")).unwrap();
    assert!(found == expected, "it begins with {:?}", &found[..5]);
}

/// With `+i` the staging folder on a disk takes no changes, as after errors of the disk.
fn chattr(change: &str, disk: &Disk) {
    let volumes = fs::read_dir(disk.path()).unwrap();
    let mut folders = volumes.map(|volume| volume.unwrap().path().join("staging"));
    let folder = folders.find(|folder| folder.exists()).unwrap();
    run(Command::new("chattr").arg(change).arg(folder)).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unmount_waits_for_a_record_that_can_t_be_removed() {
    let (set, disk) = (Writeback::new("waits", &[]), Disk::new(256));
    let mount = || Mount::with_cache(&set.cluster, set.volume, Some(disk.path()), HELD);
    let first = mount();
    let file = write_synced(&first.join("file"), &content(1, 100_000));
    chattr("+i", &disk);
    file.write_all_at(&content(2, 100_000), 0).unwrap();
    store(&file);
    drop(file);
    unmount(&first, "2s").failure(1, "/file");
    chattr("-i", &disk);
    first.unmount();
    assert!(fs::read(mount().join("file")).unwrap() == content(2, 100_000));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_record_that_can_t_be_removed_covers_nothing_that_fsync_confirmed() {
    let (set, disk) = (Writeback::new("stuck", &[]), Disk::new(256));
    let mount = || Mount::with_cache(&set.cluster, set.volume, Some(disk.path()), HELD);
    let first = mount();
    let file = write_synced(&first.join("file"), &content(1, 100_000));
    chattr("+i", &disk);
    store(&file);
    file.write_all_at(&content(2, 100_000), 0).unwrap();
    let synced = file.sync_all();
    write_synced(&first.join("other"), &content(3, 100_000));
    chattr("-i", &disk);
    synced.or_else(|_| file.sync_all()).unwrap();
    crash(first);
    drop(file);
    let next = mount();
    assert!(fs::read(next.join("file")).unwrap() == content(2, 100_000));
    assert!(fs::read(next.join("other")).unwrap() == content(3, 100_000));
}

#[test]
#[ignore = "needs root and FUSE"]
fn staged_data_has_the_time_of_its_write_unless_another_was_set_later() {
    let set = Writeback::new("times", &[]);
    let mount = set.mount(HELD);
    let old = UNIX_EPOCH + Duration::from_secs(1_000_000);
    let [changed, dated] = ["changed", "dated"].map(|name| {
        let file = write_synced(&mount.join(name), &content(1, 100_000));
        assert!(store(&file));
        file.set_modified(old).unwrap();
        file.write_all_at(b"newer", 0).unwrap();
        file.sync_all().unwrap();
        file
    });
    changed
        .set_permissions(Permissions::from_mode(0o600))
        .unwrap();
    dated
        .set_modified(UNIX_EPOCH + Duration::from_secs(7))
        .unwrap();
    assert_eq!(set.staged("").len(), 2);
    crash(mount);
    flush_and_unmount(set.mount(HELD));
    let other = set.other();
    let time = |name| fs::metadata(other.join(name)).unwrap().mtime();
    assert!(time("changed") > 1_000_000);
    assert_eq!(time("dated"), 7);
}
