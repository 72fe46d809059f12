//! The worker that follows a crash continues the session, with its locks and delegations.

use std::fs::{self, File};
use std::io::Write;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{Signal, kill};

use super::{
    SOON, UNFLUSHED, VOLUME, cluster, errno, in_flight, is_locked, lock_waiter, locked_file,
    upgrade, wait_for_unlock,
};
use crate::support::{Cluster, Mount, Process, noise};

fn range(kind: i32, start: i64, length: i64) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: 0,
        l_start: start,
        l_len: length,
        l_pid: 0,
    }
}

/// The kind of lock that others have on one byte.
fn lock_at(file: &File, byte: i64) -> i32 {
    let mut lock = range(libc::F_WRLCK, byte, 1);
    fcntl(file, FcntlArg::F_GETLK(&mut lock)).unwrap();
    lock.l_type.into()
}

#[test]
#[ignore = "needs root and FUSE"]
fn locks_survive_crashes_and_an_upgrade_and_end_with_their_files() {
    let cluster = cluster();
    let (mount, other) = (cluster.mount(VOLUME), cluster.mount(VOLUME));
    let mut whole = locked_file(&mount, "whole");
    let ranges = locked_file(&mount, "ranges");
    ranges.unlock().unwrap();
    let kinds = [libc::F_WRLCK, libc::F_UNLCK, libc::F_RDLCK];
    for (kind, start) in kinds.into_iter().zip([0, 10, 20]) {
        fcntl(&ranges, FcntlArg::F_SETLK(&range(kind, start, 0))).unwrap();
    }
    let mut waiter = lock_waiter(&cluster, &other.join("whole"));
    let mut assert_locked = |step: &str| {
        // A repeated sequence would get the reply to an earlier command.
        fs::create_dir(mount.join(step)).unwrap();
        assert!(other.join(step).is_dir());
        whole.write_all(b"x").unwrap();
        whole.sync_all().unwrap();
        let theirs = File::open(other.join("ranges")).unwrap();
        assert_eq!([9, 10, 20].map(|byte| lock_at(&theirs, byte)), kinds);
        assert!(is_locked(&other.join("whole")) && !is_locked(&other.join("ranges")));
        assert_eq!(waiter.ended(), None, "{step}");
    };
    mount.crash_worker();
    assert_locked("crash");
    upgrade(&mount, &[]);
    mount.crash_worker();
    assert_locked("upgrade and crash");
    cluster
        .run(&["fsck", &cluster.volume_url(VOLUME)])
        .success();

    drop((whole, ranges));
    assert!(waiter.wait(SOON).success(), "{}", waiter.log());
    let theirs = File::open(other.join("ranges")).unwrap();
    assert_eq!(lock_at(&theirs, 0), libc::F_UNLCK);
    assert_eq!(fs::read(other.join("whole")).unwrap(), b"xx");
    mount.unmount();
}

/// Another process has the lock, because starting the node would flush this one's open files.
#[test]
#[ignore = "needs root and FUSE"]
fn a_leader_that_starts_during_a_crash_learns_the_locks_from_the_next_worker() {
    let mut cluster = cluster();
    let mount = cluster.mount(VOLUME);
    drop(locked_file(&mount, "file"));
    let log = cluster.directory.join("holder.log");
    let holder = Process::start("holder", &log, "flock".as_ref(), |command| {
        command.arg("--no-fork").arg(mount.join("file"));
        command.args(["sh", "-c", "echo locked; exec sleep 1000"]);
    });
    holder.wait_for_line("locked");
    cluster.kill_node(0);
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    cluster.start_node(0);
    let other = cluster.mount(VOLUME);
    assert!(is_locked(&other.join("file")));
    drop(holder);
    wait_for_unlock(&other.join("file"));
}

/// The frozen node gets these requests only when their worker is dead.
pub(super) fn assert_lock_calls_in_flight_complete(cluster: &Cluster, mount: &Mount) {
    let other = cluster.mount(VOLUME);
    let [locking, unlocking, closing] =
        ["locking", "unlocking", "closing"].map(|name| locked_file(mount, name));
    locking.unlock().unwrap();
    let log = File::open(mount.join(".accesslog")).unwrap();
    let node = cluster.nodes[0].process.as_ref().unwrap();
    node.freeze();
    drop(closing);
    let calls = [
        in_flight(&log, libc::SYS_flock, || locking.lock().map(|()| locking)),
        in_flight(&log, libc::SYS_flock, || {
            unlocking.unlock().map(|()| unlocking)
        }),
    ];
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    node.signal(Signal::SIGCONT);
    let _open = calls.map(|call| call.join().unwrap().unwrap());
    assert!(is_locked(&other.join("locking")));
    assert!(!is_locked(&other.join("unlocking")));
    wait_for_unlock(&other.join("closing"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_an_unlock_and_a_close_that_were_running_in_a_crash_complete() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &["-o", "threads=1"]);
    assert_lock_calls_in_flight_complete(&cluster, &mount);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_handle_that_lost_data_keeps_its_lock_until_it_is_closed() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let other = cluster.mount(VOLUME);
    let mut file = locked_file(&mount, "file");
    fcntl(&file, FcntlArg::F_SETLK(&range(libc::F_WRLCK, 0, 0))).unwrap();
    file.write_all(b"lost").unwrap();
    super::losses::damage_buffer(&mount);
    mount.crash_worker();
    assert_eq!(errno(file.sync_all()), Some(libc::EIO));
    let theirs = File::open(other.join("file")).unwrap();
    assert_eq!(lock_at(&theirs, 0), libc::F_WRLCK);
    drop(file.try_clone().unwrap());
    assert_eq!(lock_at(&theirs, 0), libc::F_UNLCK);
    assert!(is_locked(&other.join("file")));
    drop(file);
    wait_for_unlock(&other.join("file"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reader_on_another_host_waits_for_the_staged_data_of_a_crashed_worker() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &["--writeback", "--upload-delay", "1h"]);
    let (other, data) = (cluster.mount(VOLUME), noise(300_000, 1));
    let mut file = File::create_new(mount.join("file")).unwrap();
    file.write_all(&data).unwrap();
    file.sync_all().unwrap();
    drop(file);
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    let read = fs::read(other.join("file")).unwrap();
    // On a machine so slow that the recovery takes five seconds, the leader rightly stops waiting.
    let log = cluster.nodes[0].process.as_ref().unwrap().log();
    assert!(read == data || log.contains("no longer wait for its leases"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn locked_files_fail_if_the_session_expires_before_the_recovery() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "5s"]);
    cluster.format_file(VOLUME, &[]);
    let (mount, other) = (cluster.mount(VOLUME), cluster.mount(VOLUME));
    let [mut locked, mut unlocked] = ["locked", "unlocked"].map(|name| locked_file(&mount, name));
    unlocked.unlock().unwrap();
    // A write lock would stop the other file too, as in `fencing`.
    locked.lock_shared().unwrap();
    mount.process.freeze();
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    wait_for_unlock(&other.join("locked"));
    kill(mount.process.pid(), Signal::SIGCONT).unwrap();
    mount.process.wait_for_line("recovered from a crash");
    assert_eq!(errno(locked.write_all(b"x")), Some(libc::EIO));
    unlocked.write_all(b"x").unwrap();
    unlocked.sync_all().unwrap();
}
