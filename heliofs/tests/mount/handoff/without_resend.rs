//! Upgrades and crashes on Linux before 6.9, which cannot send a request again.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;

use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::{Signal, kill};

use super::session::assert_lock_calls_in_flight_complete;
use super::unmounted::assert_last_flush_survives;
use super::{
    DEFERRED, SOON, VOLUME, cluster, errno, in_flight, lock_waiter, locked_file, preload, read_at,
    upgrade,
};
use crate::support::{Cluster, Mount, Process, noise, wait_for};

/// Hides FUSE_HAS_RESEND in the kernel's INIT request, as Linux did before 6.9.
const WITHOUT_RESEND: &str = r#"
#define _GNU_SOURCE
#include <stdint.h>
#include <sys/syscall.h>
#include <unistd.h>
ssize_t read(int fd, void *buffer, size_t room) {
    ssize_t length = syscall(SYS_read, fd, buffer, room);
    uint32_t *words = buffer;
    if (length >= 60 && words[0] == length && words[1] == 26 && words[10] == 7)
        words[14] &= ~(1u << 7);
    return length;
}
"#;

fn mount(cluster: &Cluster, flags: &[&str]) -> Mount {
    let preload = preload(&cluster.directory, WITHOUT_RESEND);
    Mount::wrapped(&["env", &preload], cluster, VOLUME, flags)
}

#[test]
#[ignore = "needs root and FUSE"]
fn blocked_lock_calls_survive_upgrades_and_crashes_and_can_still_be_interrupted() {
    let cluster = cluster();
    let (mount, other) = (mount(&cluster, &[]), cluster.mount(VOLUME));
    let theirs = locked_file(&other, "theirs");
    let [mut waiter, mut killed] = [(); 2].map(|()| lock_waiter(&cluster, &mount.join("theirs")));
    upgrade(&mount, &[]);
    mount.crash_worker();
    upgrade(&mount, &[]);
    assert_eq!((waiter.ended(), killed.ended()), (None, None));
    killed.signal(Signal::SIGTERM);
    assert!(!killed.wait(SOON).success());
    drop(theirs);
    assert!(waiter.wait(SOON).success(), "{}", waiter.log());
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_an_unlock_and_a_close_that_were_running_in_a_crash_complete() {
    let cluster = cluster();
    assert_lock_calls_in_flight_complete(&cluster, &mount(&cluster, &["-o", "threads=1"]));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_worker_that_is_killed_while_it_invalidates_a_page_that_is_being_read_is_replaced() {
    assert_stuck_worker_is_replaced(Signal::SIGKILL);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_worker_whose_core_dump_waits_for_an_invalidation_is_replaced() {
    setrlimit(Resource::RLIMIT_CORE, 0, 0).unwrap();
    assert_stuck_worker_is_replaced(Signal::SIGABRT);
}

/// The invalidation waits for the read, so the killed worker cannot exit or close its descriptors.
fn assert_stuck_worker_is_replaced(signal: Signal) {
    let cluster = cluster();
    let mount = mount(&cluster, &["--download-limit", "128K"]);
    let other = cluster.mount(VOLUME);
    let mut theirs = File::create_new(other.join("large")).unwrap();
    theirs.write_all(&noise(8 << 20, 1)).unwrap();
    theirs.sync_all().unwrap();
    drop(theirs);
    fs::write(other.join("small"), "kept").unwrap();
    let bystander = File::open(mount.join("small")).unwrap();
    let log = cluster.directory.join("reader.log");
    let reader = Process::start("reader", &log, "cksum".as_ref(), |command| {
        command.arg(mount.join("large"));
    });
    let has_waiting_thread = |pid| {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
        let mut states = threads.flat_map(|it| fs::read_to_string(it.path().join("stat")));
        states.any(|it| it.contains(") D ") && (it.contains("-tell") || it.contains("cksum")))
    };
    wait_for("the read to block", SOON, || {
        has_waiting_thread(reader.pid()).then_some(())
    });
    let worker = mount.worker();
    let theirs = File::options()
        .write(true)
        .open(other.join("large"))
        .unwrap();
    wait_for("the invalidation to block", SOON, || {
        theirs.write_all_at(b"changed", 0).unwrap();
        theirs.sync_all().unwrap();
        has_waiting_thread(worker).then_some(())
    });
    mount.crash_worker_with(signal);
    assert_eq!(read_at(&bystander, 0, 4).unwrap(), b"kept");
    fs::write(mount.join("later"), "later").unwrap();
    assert_eq!(fs::read(other.join("later")).unwrap(), b"later");
    drop((bystander, mount));
}

#[test]
#[ignore = "needs root and FUSE"]
fn any_other_call_that_was_running_in_a_crash_fails_instead_of_hanging() {
    let cluster = cluster();
    let mount = mount(&cluster, &[]);
    let (log, path) = (
        File::open(mount.join(".accesslog")).unwrap(),
        mount.join("new"),
    );
    let node = cluster.nodes[0].process.as_ref().unwrap();
    node.freeze();
    let call = in_flight(&log, libc::SYS_openat, || File::create_new(path));
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    node.signal(Signal::SIGCONT);
    // The call may have been between two of its requests.
    let failure = errno(call.join().unwrap());
    assert!(
        matches!(failure, None | Some(libc::ECONNABORTED)),
        "{failure:?}"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn closed_data_survives_crashes_during_the_last_flush() {
    let cluster = cluster();
    assert_last_flush_survives(&cluster, mount(&cluster, &DEFERRED));
}
