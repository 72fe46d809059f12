//! The keeper restarts a worker that has crashed, and programs learn of everything that was lost.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc;
use std::thread::{Scope, ScopedJoinHandle};

use nix::fcntl::{FallocateFlags, PosixFadviseAdvice, fallocate, posix_fadvise};
use nix::sys::signal::{Signal, kill};
use nix::unistd::gettid;

use super::losses::{damage_buffer, losses, unsynced};
use super::survival::defer_after;
use super::{SOON, UNFLUSHED, VOLUME, cluster, errno, is_locked, lock_waiter, read_at, upgrade};
use crate::support::disk::Disk;
use crate::support::mirror::{catch_up, mirror_of};
use crate::support::{Mount, Process, noise, wait_for};

const EIO: Option<i32> = Some(libc::EIO);

/// Does what `echo line >> PATH` does.
fn append(path: &Path) -> io::Result<()> {
    let mut file = File::options().append(true).create(true).open(path)?;
    file.write_all(b"line\n")
}

#[test]
#[ignore = "needs root and FUSE"]
fn readers_continue_after_a_crash_and_handles_that_lost_something_fail() {
    let cluster = cluster();
    let (mount, other) = (
        Mount::of(&cluster, VOLUME, &UNFLUSHED),
        cluster.mount(VOLUME),
    );
    let data = noise(300_000, 1);
    let names = ["synced", "removed", "dirty", "locked"];
    let [mut synced, removed, mut dirty, locked] = names.map(|name| {
        let mut file = File::create_new(mount.join(name)).unwrap();
        file.write_all(&data).unwrap();
        file.sync_all().unwrap();
        file
    });
    fs::remove_file(mount.join("removed")).unwrap();
    File::open(&mount.path).unwrap().sync_all().unwrap();
    locked.lock().unwrap();
    let reader = File::open(mount.join("dirty")).unwrap();
    dirty.write_all_at(b"lost", 0).unwrap();
    assert_eq!(read_at(&reader, 0, 4).unwrap(), b"lost");
    let mut ignored = File::create_new(mount.join("ignored")).unwrap();
    ignored.sync_all().unwrap();
    ignored.write_all(b"lost").unwrap();
    let theirs = File::create_new(other.join("theirs")).unwrap();
    theirs.lock().unwrap();
    let mut waiter = lock_waiter(&cluster, &mount.join("theirs"));

    damage_buffer(&mount);
    mount.crash_worker();

    // A shell ignores the error of `close`.
    drop(ignored);
    assert_eq!(errno(append(&mount.join("ignored"))), EIO);

    for file in [&synced, &removed] {
        posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
        assert!(read_at(file, 0, data.len()).unwrap() == data);
    }
    synced.write_all(b"more").unwrap();
    synced.sync_all().unwrap();
    assert!(fs::read(other.join("synced")).unwrap() == [&data[..], b"more"].concat());
    // The kernel must not keep showing data that no longer exists.
    wait_for("the lost pages to go", SOON, || {
        (errno(read_at(&reader, 0, 4)) == EIO).then_some(())
    });
    locked.write_all_at(b"x", 0).unwrap();
    assert!(is_locked(&other.join("locked")));
    drop(theirs);
    assert!(waiter.wait(SOON).success(), "{}", waiter.log());

    // The error is neither cleared by reporting it nor by a new worker.
    let mut assert_broken = || {
        assert_eq!(errno(dirty.sync_all()), EIO);
        assert_eq!(errno(dirty.write_all(b"x")), EIO);
        assert_eq!(errno(reader.sync_all()), EIO);
    };
    assert_broken();
    upgrade(&mount, &[]);
    assert_broken();
    mount.crash_worker();
    assert_broken();

    drop((dirty, reader));
    let mut again = File::create(mount.join("dirty")).unwrap();
    again.write_all(b"again").unwrap();
    again.sync_all().unwrap();
    assert_eq!(fs::read(other.join("dirty")).unwrap(), b"again");
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_worker_restarts_although_its_cache_disk_has_failed_or_hangs() {
    let cluster = cluster();
    let other = cluster.mount(VOLUME);
    for (name, fail) in [
        ("failed", Disk::lose_power as fn(&Disk)),
        ("hung", Disk::hang),
    ] {
        let disk = Disk::new(32);
        let mount = Mount::with_cache(&cluster, VOLUME, Some(disk.path()), &UNFLUSHED);
        let (mut file, data) = (
            File::create_new(mount.join(name)).unwrap(),
            noise(300_000, 1),
        );
        fail(&disk);
        // The second worker passes on a slot that it has never had.
        for half in data.chunks(data.len() / 2) {
            file.write_all(half).unwrap();
            mount.crash_worker();
        }
        nix::unistd::close(file).unwrap();
        assert!(fs::read(other.join(name)).unwrap() == data, "{name}");
        if name == "hung" {
            disk.thaw();
        }
        mount.unmount();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_lost_data_is_not_silently_synced_continued_or_published() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    fs::write(mount.join("good"), "old").unwrap();
    let open = unsynced(&mount, ["synced", "renamed", "log"], "old");
    damage_buffer(&mount);
    mount.crash_worker();
    assert_eq!(errno(open[0].sync_all()), EIO);
    drop(open);

    for name in ["synced", "log", "log"] {
        assert_eq!(errno(append(&mount.join(name))), EIO);
    }
    // git falls back from one of these calls to the other.
    let (renamed, good) = (mount.join("renamed"), mount.join("good"));
    assert_eq!(errno(fs::hard_link(&renamed, mount.join("link"))), EIO);
    assert_eq!(errno(fs::rename(&renamed, &good)), EIO);
    mount.crash_worker();
    assert_eq!(errno(fs::rename(&renamed, &good)), EIO);
    assert_eq!(fs::read(mount.join("good")).unwrap(), b"old");
    assert!(mount.process.log().contains(r#"path="/synced""#));

    fs::write(&renamed, "new").unwrap();
    fs::rename(&renamed, &good).unwrap();
    let unmounted = cluster.run(&["umount", mount.path.to_str().unwrap()]);
    assert!(
        unmounted.code == 1 && unmounted.err.contains("/synced"),
        "{unmounted:?}"
    );
    assert!(!unmounted.err.contains("/good"), "{unmounted:?}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_append_does_not_silently_start_a_file_again_whose_creation_was_lost() {
    let mut cluster = cluster();
    let mirror = mirror_of(&cluster, &cluster.url(), 1, &[]);
    let replicate = || drop(catch_up(&cluster, &mirror, VOLUME));
    replicate();
    // Otherwise `source` could lose an update of its access time.
    let flags = ["--deferred", "-o", "noatime"];
    let mount = Mount::of_all(&[(&cluster, VOLUME), (&mirror, VOLUME)], &flags);
    let directory = mount.join(defer_after(&cluster, &mount, replicate, |directory| {
        fs::create_dir_all(directory.join("sub/deep")).unwrap();
        for name in ["log", "rewritten", "sub/deep/nested"] {
            File::create_new(directory.join(name)).unwrap();
        }
    }));
    // No operation is recovered across a forced promotion.
    kill(mount.worker(), Signal::SIGSTOP).unwrap();
    cluster.kill_node(0);
    mirror
        .run(&[
            "mirror",
            "promote",
            &mirror.volume_url(VOLUME),
            "--force",
            "--i-know-the-source-is-dead",
        ])
        .success();
    mount.crash_worker();
    assert!(!directory.join("log").exists());
    // The loss stays known to later workers.
    mount.crash_worker();
    upgrade(&mount, &[]);

    append(&directory.join("source")).unwrap();
    append(&directory.join("unrelated")).unwrap();
    fs::write(directory.join("rewritten"), "whole").unwrap();
    assert_eq!(errno(append(&directory.join("log"))), EIO);
    assert_eq!(errno(append(&directory.join("log"))), EIO);
    losses(&directory.join("log"), &["--clear"]);
    append(&directory.join("log")).unwrap();
    assert_eq!(fs::read(directory.join("log")).unwrap(), b"line\n");
    fs::create_dir_all(directory.join("sub/deep")).unwrap();
    append(&directory.join("sub/deep/unrelated")).unwrap();
    assert_eq!(errno(append(&directory.join("sub/deep/nested"))), EIO);
}

/// Runs `call` on a thread, and returns when that waits for the mount in system call `number`.
fn blocked<'scope, T: Send + 'scope>(
    scope: &'scope Scope<'scope, '_>,
    number: libc::c_long,
    call: impl FnOnce() -> T + Send + 'scope,
) -> ScopedJoinHandle<'scope, T> {
    let (sender, receiver) = mpsc::channel();
    let thread = scope.spawn(move || {
        sender.send(gettid()).unwrap();
        call()
    });
    let state = format!("/proc/self/task/{}/syscall", receiver.recv().unwrap());
    wait_for("the call to block", SOON, || {
        let state = fs::read_to_string(&state).expect("the call has returned");
        state.starts_with(&format!("{number} ")).then_some(())
    });
    thread
}

/// The frozen node gets the request later, so a repetition would apply it twice.
#[test]
#[ignore = "needs root and FUSE"]
fn a_change_that_was_running_in_a_crash_fails_instead_of_being_repeated() {
    let cluster = cluster();
    let mount = cluster.mount(VOLUME);
    let file = File::create_new(mount.join("file")).unwrap();
    let log = File::open(mount.join(".accesslog")).unwrap();
    let node = cluster.nodes[0].process.as_ref().unwrap();
    let crash_in_fallocate = |_| {
        file.sync_all().unwrap();
        node.freeze();
        std::thread::scope(|scope| {
            let allocate = || fallocate(&file, FallocateFlags::empty(), 0, 4096);
            let allocated = blocked(scope, libc::SYS_fallocate, allocate);
            // The worker reads requests in order, and answers this one by itself.
            log.metadata().unwrap();
            kill(mount.worker(), Signal::SIGKILL).unwrap();
            node.signal(Signal::SIGCONT);
            allocated.join().unwrap()
        })
    };
    // The call may still be asking for the file's capabilities, and then rightly succeeds.
    let failure = (0..4).map(crash_in_fallocate).find_map(Result::err);
    // The second error is that of Linux before 6.9.
    let failure = failure.map(|errno| errno as i32);
    assert!(
        matches!(failure, Some(libc::EIO | libc::ECONNABORTED)),
        "{failure:?}"
    );
    file.write_all_at(b"still usable", 0).unwrap();
    file.sync_all().unwrap();
}

/// While a write extends a file, the kernel does not take a short read for the file's end.
#[test]
#[ignore = "needs root and FUSE"]
fn a_read_of_data_that_a_crash_loses_does_not_return_zeros() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let (path, data) = (mount.join("file"), noise(200_000, 1));
    let mut writer = File::create_new(&path).unwrap();
    writer.write_all(&data[..100_000]).unwrap();
    writer.sync_all().unwrap();
    writer.write_all(&data[100_000..]).unwrap();
    let reader = File::open(&path).unwrap();
    posix_fadvise(&reader, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    damage_buffer(&mount);
    mount.process.freeze();
    let mut found = [0; 4096];
    let read = std::thread::scope(|scope| {
        let read = blocked(scope, libc::SYS_pread64, || {
            reader.read_at(&mut found, 150_000)
        });
        let write = blocked(scope, libc::SYS_write, || writer.write_all(b"more"));
        kill(mount.worker(), Signal::SIGKILL).unwrap();
        mount.process.signal(Signal::SIGCONT);
        assert_eq!(errno(write.join().unwrap()), EIO);
        read.join().unwrap().map_err(|error| error.raw_os_error())
    });
    assert_eq!(read, Err(EIO));
    losses(&path, &["--clear"]);
    let reader = File::open(&path).unwrap();
    wait_for("the rest of the file", SOON, || {
        (read_at(&reader, 99_000, 1000).ok()? == data[99_000..100_000]).then_some(())
    });
}

/// Leaves unsynced data, and then appends from a mapping whose page it has to wait for.
const SLOW_WRITER: &str = r#"
import mmap, os, sys, time
path, source, go = sys.argv[1:]
source = os.open(source, os.O_RDONLY)
os.posix_fadvise(source, 0, 0, os.POSIX_FADV_DONTNEED)
pages = mmap.mmap(source, 4096, prot=mmap.PROT_READ)
file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
os.write(file, b"a" * 100)
os.fsync(file)
os.write(file, b"b" * 5000)
print("written", flush=True)
while not os.path.exists(go):
    time.sleep(0.01)
os.write(file, pages)
"#;

/// The kernel ignores every size that it is told while a write is under way.
#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_is_opened_after_a_crash_has_no_zeros_in_place_of_lost_data() {
    let cluster = cluster();
    let (mount, other) = (
        Mount::of(&cluster, VOLUME, &UNFLUSHED),
        cluster.mount(VOLUME),
    );
    fs::write(other.join("source"), noise(4096, 1)).unwrap();
    let (path, go) = (mount.join("file"), cluster.directory.join("go"));
    let [script, log] = ["writer.py", "writer.log"].map(|name| cluster.directory.join(name));
    fs::write(&script, SLOW_WRITER).unwrap();
    let mut writer = Process::start("writer", &log, "python3".as_ref(), |command| {
        command.args([&script, &path, &other.join("source"), &go]);
    });
    writer.wait_for_line("written");
    other.process.freeze();
    fs::write(&go, "").unwrap();
    wait_for("the write to block", SOON, || {
        let call = fs::read_to_string(format!("/proc/{}/syscall", writer.pid())).unwrap();
        call.starts_with(&format!("{} ", libc::SYS_write))
            .then_some(())
    });
    damage_buffer(&mount);
    mount.crash_worker();
    // The read waits for the next worker, which has to know of the first crash.
    mount.process.freeze();
    let read = std::thread::scope(|scope| {
        let read = blocked(scope, libc::SYS_openat, || fs::read(&path));
        kill(mount.worker(), Signal::SIGKILL).unwrap();
        mount.process.signal(Signal::SIGCONT);
        read.join().unwrap().map(|bytes| bytes.len())
    });
    other.process.signal(Signal::SIGCONT);
    let read = read.map_err(|error| error.raw_os_error());
    assert_eq!(read, Err(EIO));
    assert!(!writer.wait(SOON).success());
    losses(&path, &["--clear"]);
    let left = wait_for("the rest of the file", SOON, || fs::read(&path).ok());
    assert_eq!(left, [b'a'; 100]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_log_that_is_continued_or_replaced_after_a_crash_can_be_read_while_it_is_open() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let _broken = ["continued", "replaced"].map(|name| {
        let mut file = File::create_new(mount.join(name)).unwrap();
        file.write_all(b"kept\n").unwrap();
        file.sync_all().unwrap();
        file.write_all(b"lost, and longer\n").unwrap();
        file
    });
    damage_buffer(&mount);
    mount.crash_worker();
    losses(&mount.join("continued"), &["--clear"]);
    append(&mount.join("continued")).unwrap();
    assert_eq!(fs::read(mount.join("continued")).unwrap(), b"kept\nline\n");
    fs::write(mount.join("replaced"), "new").unwrap();
    let replaced = File::open(mount.join("replaced")).unwrap();
    replaced.sync_all().unwrap();
    posix_fadvise(&replaced, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    assert_eq!(read_at(&replaced, 0, 3).unwrap(), b"new");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_crash_without_a_leader_is_recovered_from_once_there_is_one() {
    let mut cluster = cluster();
    let mount = cluster.mount(VOLUME);
    let mut file = File::create_new(mount.join("file")).unwrap();
    file.write_all(b"data").unwrap();
    file.sync_all().unwrap();
    cluster.kill_node(0);
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    mount.process.wait_for_line("has crashed");
    cluster.start_node(0);
    file.write_all(b" and more").unwrap();
    drop(file);
    assert_eq!(fs::read(mount.join("file")).unwrap(), b"data and more");
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_worker_restarts_although_its_log_file_cannot_be_opened() {
    let cluster = cluster();
    let log = cluster.directory.join("mount.log");
    let mount = Mount::of(&cluster, VOLUME, &["--log-file", log.to_str().unwrap()]);
    let mut file = File::create_new(mount.join("file")).unwrap();
    file.write_all(b"written").unwrap();
    fs::remove_file(&log).unwrap();
    fs::create_dir(&log).unwrap();
    mount.crash_worker();
    nix::unistd::close(file).unwrap();
    let other = cluster.mount(VOLUME);
    assert_eq!(fs::read(other.join("file")).unwrap(), b"written");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_restarted_worker_stores_nothing_at_an_address_that_leads_to_another_bucket() {
    let cluster = cluster();
    let [own, alias, other] = ["bucket", "alias", "other"].map(|it| cluster.directory.join(it));
    std::os::unix::fs::symlink(own, &alias).unwrap();
    let flags = ["--bucket", alias.to_str().unwrap(), "-o", "io-timeout=1s"];
    let mount = Mount::of(&cluster, VOLUME, &flags);
    fs::create_dir(&other).unwrap();
    fs::remove_file(&alias).unwrap();
    std::os::unix::fs::symlink(&other, alias).unwrap();
    mount.crash_worker();
    let mut file = File::create_new(mount.join("file")).unwrap();
    let stored = file
        .write_all(&noise(300_000, 1))
        .and_then(|()| file.sync_all());
    assert!(stored.is_err());
    assert_eq!(fs::read_dir(other).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_worker_looks_for_no_library_on_its_mount() {
    let cluster = cluster();
    // The mount point is the argument after the address.
    let wrapper = ["sh", "-c", r#"LD_LIBRARY_PATH="$3/lib" exec "$0" "$@""#];
    let mount = Mount::wrapped(&wrapper, &cluster, VOLUME, &[]);
    let environment = fs::read(format!("/proc/{}/environ", mount.worker())).unwrap();
    let library = format!("{}/lib", mount.path.display());
    assert!(!String::from_utf8_lossy(&environment).contains(&library));
    mount.crash_worker();
    append(&mount.join("after")).unwrap();
}
