//! `heliofs upgrade`: a new process takes a mount over while programs keep using it.

mod crash;
mod deployments;
mod giving_up;
mod losses;
mod random_crashes;
mod session;
mod soak;
mod survival;
mod unmounted;
mod without_resend;
mod writes;

use crate::support;

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use support::cluster::{HELIOFS, run};
use support::{Cluster, Mount, Process, Ran, free_ports, noise, scratch, wait_for};

const VOLUME: &str = "kept";
const SOON: Duration = Duration::from_secs(30);

/// With these flags, written data stays in memory until something asks for it.
const UNFLUSHED: [&str; 2] = ["--flush-age", "60s"];
/// As [`UNFLUSHED`], and the data stays there after `close`.
const DEFERRED: [&str; 3] = ["--deferred", "--flush-age", "60s"];

fn cluster() -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    cluster
}

fn try_upgrade(mount: &Mount, flags: &[&str]) -> Ran {
    let mut command = Command::new(HELIOFS);
    run(command.arg("upgrade").arg(&mount.path).args(flags))
}

/// Upgrades, and checks that another worker serves under the same keeper.
pub(super) fn upgrade(mount: &Mount, flags: &[&str]) {
    let before = mount.worker();
    let ran = try_upgrade(mount, &[flags, &["--json"]].concat());
    let upgraded = &ran.success().json()["upgraded"][0];
    assert_eq!(upgraded["pid"], mount.process.pid().as_raw());
    assert_eq!(upgraded["worker_pid"], mount.worker().as_raw());
    assert_ne!(mount.worker(), before);
}

fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}

fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

/// Waits until `file` begins with what another mount has written. Only an open or a lock sees that
/// at once, and either would hide an invalidation that never arrives.
fn wait_for_content(file: &File, wanted: &[u8]) {
    wait_for("the invalidation", SOON, || {
        match read_at(file, 0, wanted.len()) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            found => (found.unwrap() == wanted).then_some(()),
        }
    });
}

fn is_locked(path: &Path) -> bool {
    match File::open(path).unwrap().try_lock() {
        Ok(()) => false,
        Err(TryLockError::WouldBlock) => true,
        Err(TryLockError::Error(error)) => panic!("{error}"),
    }
}

/// A program that is blocked in flock(2) on `path`. It exits once it has had the lock.
fn lock_waiter(cluster: &Cluster, path: &Path) -> Process {
    let log = cluster.directory.join("flock.log");
    let waiter = Process::start("flock", &log, "flock".as_ref(), |command| {
        command.arg(path).arg("true");
    });
    let blocked = format!("{} ", libc::SYS_flock);
    wait_for("the call to block", SOON, || {
        let call = fs::read_to_string(format!("/proc/{}/syscall", waiter.pid())).unwrap();
        call.starts_with(&blocked).then_some(())
    });
    // The worker reads requests in order, so it has the call once it has responded to a later one.
    nix::sys::statvfs::statvfs(path).unwrap();
    waiter
}

/// Runs `call` on a thread, and returns when the worker has read its request, which must block in
/// system call `number`. `log` is the mount's access log, for which the worker needs no leader.
fn in_flight<T: Send + 'static>(
    log: &File,
    number: libc::c_long,
    call: impl FnOnce() -> T + Send + 'static,
) -> std::thread::JoinHandle<T> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let thread = std::thread::spawn(move || {
        sender.send(nix::unistd::gettid()).unwrap();
        call()
    });
    let state = format!("/proc/self/task/{}/syscall", receiver.recv().unwrap());
    wait_for("the call to block", SOON, || {
        let state = fs::read_to_string(&state).expect("the call has returned");
        state.starts_with(&format!("{number} ")).then_some(())
    });
    log.metadata().unwrap();
    thread
}

/// A new file that is locked, and has nothing that a crash could lose.
fn locked_file(mount: &Mount, name: &str) -> File {
    let file = File::create_new(mount.join(name)).unwrap();
    file.sync_all().unwrap();
    file.lock().unwrap();
    file
}

fn wait_for_unlock(path: &Path) {
    wait_for("the unlock", SOON, || (!is_locked(path)).then_some(()));
}

/// Puts a shell script in place by a rename, as a package manager would.
fn install_script(path: &Path, script: &str) {
    let part = path.with_extension("part");
    fs::write(&part, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&part, fs::Permissions::from_mode(0o755)).unwrap();
    fs::rename(part, path).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn open_files_listings_and_locks_survive_an_upgrade() {
    let cluster = cluster();
    let (mount, other) = (
        Mount::of(&cluster, VOLUME, &UNFLUSHED),
        cluster.mount(VOLUME),
    );
    let data = noise(300_000, 1);
    let [mut written, removed, locked] = ["written", "removed", "locked"].map(|name| {
        let mut file = File::create_new(mount.join(name)).unwrap();
        file.write_all(&data).unwrap();
        file
    });
    fs::remove_file(mount.join("removed")).unwrap();
    locked.lock().unwrap();
    let theirs = File::create_new(other.join("theirs")).unwrap();
    theirs.lock().unwrap();
    let mut waiter = lock_waiter(&cluster, &mount.join("theirs"));
    // These long names need several requests to list.
    let names: Vec<_> = (0..300).map(|it| format!("{it:0200}")).collect();
    fs::create_dir(mount.join("many")).unwrap();
    for name in &names {
        File::create(mount.join("many").join(name)).unwrap();
    }
    let mut listing = fs::read_dir(mount.join("many")).unwrap();
    let first = listing.next();

    upgrade(&mount, &[]);

    let listed = first.into_iter().chain(listing);
    let mut listed: Vec<_> = listed.map(|it| it.unwrap().file_name()).collect();
    listed.sort();
    assert_eq!(listed, names.iter().map(|it| &**it).collect::<Vec<_>>());
    assert!(read_at(&removed, 0, data.len()).unwrap() == data);
    written.write_all(b"more").unwrap();
    written.sync_all().unwrap();
    assert!(fs::read(other.join("written")).unwrap() == [&data[..], b"more"].concat());
    assert!(is_locked(&other.join("locked")));
    drop(locked);
    wait_for("the unlock", SOON, || {
        (!is_locked(&other.join("locked"))).then_some(())
    });
    assert_eq!(waiter.ended(), None);
    drop(theirs);
    assert!(waiter.wait(SOON).success(), "{}", waiter.log());

    // The new worker keeps the kernel's caches coherent, also for what the old one has loaded.
    fs::write(other.join("written"), "new").unwrap();
    wait_for_content(&written, b"new");
    drop((written, removed));
    mount.unmount();
    let url = cluster.volume_url(VOLUME);
    wait_for("the last release", SOON, || {
        let open = cluster.run(&["lsof", &url]).success().out;
        (!open.contains("written")).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_old_worker_carries_on_if_the_new_one_fails() {
    let cluster = cluster();
    let (mut mount, other) = (cluster.mount(VOLUME), cluster.mount(VOLUME));
    let mut file = File::create_new(mount.join("file")).unwrap();
    file.lock().unwrap();
    let path = |name| cluster.directory.join(name).display().to_string();
    install_script(path("crashes").as_ref(), "kill -SEGV $$");
    install_script(path("hangs").as_ref(), "exec sleep 1000");
    support::token::keep(path("wrong").as_ref(), "fedcba9876543210fedcba9876543210");
    let worker = mount.worker();
    for (flags, code, message) in [
        (format!("--binary {}", path("missing")), 1, "No such file"),
        ("--binary /bin/false".to_owned(), 1, "has ended at once"),
        (format!("--binary {}", path("crashes")), 1, "has crashed"),
        (
            format!("--timeout 1s --binary {}", path("hangs")),
            1,
            "not ready within",
        ),
        (format!("-o token-file={}", path("wrong")), 1, "token"),
        (
            format!("--binary {}/x", mount.path.display()),
            1,
            "on the mount itself",
        ),
        ("-o cache-size=much".to_owned(), 1, "cache-size"),
        ("-o ro".to_owned(), 2, "cannot change this option"),
    ] {
        let flags: Vec<_> = flags.split(' ').collect();
        try_upgrade(&mount, &flags).failure(code, message);
        assert_eq!(mount.worker(), worker);
        file.write_all(b"x").unwrap();
    }
    assert!(is_locked(&other.join("file")));
    // Nothing of the failed attempts is remembered.
    upgrade(&mount, &[]);
    drop(file);
    assert_eq!(fs::read(other.join("file")).unwrap(), b"xxxxxxxx");
    mount.process.signal(Signal::SIGTERM);
    assert!(mount.process.wait(SOON).success());
}

/// Kills a worker that has resumed the session and is about to read from the FUSE device.
const DIES_LATE: &str = r#"
#define _GNU_SOURCE
#include <signal.h>
#include <sys/syscall.h>
#include <unistd.h>
int dup3(int from, int to, int flags) {
    raise(SIGKILL);
    return syscall(SYS_dup3, from, to, flags);
}
"#;

/// Compiles a library, and returns the assignment that preloads it.
fn preload(directory: &Path, source: &str) -> String {
    fs::write(directory.join("shim.c"), source).unwrap();
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o", "shim.so", "shim.c"]);
    run(compile.current_dir(directory)).success();
    format!("LD_PRELOAD={}/shim.so", directory.display())
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_old_worker_takes_its_session_back_from_a_successor_that_dies() {
    let cluster = cluster();
    let (mount, other) = (cluster.mount(VOLUME), cluster.mount(VOLUME));
    let mut file = File::create_new(mount.join("file")).unwrap();
    file.lock().unwrap();
    file.write_all(b"before ").unwrap();
    let theirs = File::create_new(other.join("theirs")).unwrap();
    theirs.lock().unwrap();
    let mut waiter = lock_waiter(&cluster, &mount.join("theirs"));
    let (program, worker) = (cluster.directory.join("dies"), mount.worker());
    let preload = preload(&cluster.directory, DIES_LATE);
    install_script(&program, &format!(r#"{preload} exec {HELIOFS} "$@""#));
    try_upgrade(&mount, &["--binary", program.to_str().unwrap()]).failure(1, "has crashed");
    assert_eq!(mount.worker(), worker);
    file.write_all(b"after").unwrap();
    file.sync_all().unwrap();
    assert!(is_locked(&other.join("file")));
    assert_eq!(fs::read(other.join("file")).unwrap(), b"before after");
    assert_eq!(waiter.ended(), None);
    drop(theirs);
    assert!(waiter.wait(SOON).success(), "{}", waiter.log());
}

#[test]
#[ignore = "needs root and FUSE"]
fn new_options_stay_in_force_after_later_upgrades_and_crashes() {
    let cluster = cluster();
    let mount = cluster.mount(VOLUME);
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let serves_metrics = || {
        wait_for("the metrics", SOON, || {
            std::net::TcpStream::connect(&address).ok()
        });
    };
    upgrade(&mount, &["-o", &format!("metrics={address}")]);
    serves_metrics();
    upgrade(&mount, &["-o", "cache-size=1G,threads=1"]);
    serves_metrics();
    mount.crash_worker();
    serves_metrics();
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_upgrades_itself_when_its_program_is_replaced() {
    let cluster = cluster();
    let installed = scratch();
    let (program, ran) = (
        installed.path().join("heliofs"),
        installed.path().join("ran"),
    );
    symlink(HELIOFS, &program).unwrap();
    let instead = r#"exec "$0" "${@:2}""#;
    let wrapper = ["bash", "-c", instead, program.to_str().unwrap()];
    let mount = Mount::wrapped(&wrapper, &cluster, VOLUME, &["--auto-upgrade"]);
    let mut file = File::create_new(mount.join("file")).unwrap();
    let script = format!(r#"echo >>{}; exec {HELIOFS} "$@""#, ran.display());
    install_script(&program, &script);
    mount.process.wait_for_line("a new worker has taken over");
    file.write_all(b"still open").unwrap();
    // A crash restarts the program that ran, whatever has been installed since.
    file.sync_all().unwrap();
    fs::remove_file(&program).unwrap();
    mount.crash_worker();
    assert_eq!(read_at(&file, 0, 10).unwrap(), b"still open");
    assert_eq!(fs::read_to_string(ran).unwrap(), "\n");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_cannot_be_upgraded_says_why() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &["--no-keeper"]);
    assert_eq!(mount.process.workers(), []);
    try_upgrade(&mount, &[]).failure(1, "it was mounted with --no-keeper");
    // This is how a mount of the first release looks.
    fs::remove_file(format!("/run/heliofs/{}.sock", mount.process.pid())).unwrap();
    try_upgrade(&mount, &[]).failure(1, "it runs an earlier release");
    let elsewhere = ["upgrade", cluster.directory.to_str().unwrap()];
    cluster.run(&elsewhere).failure(1, "is not the mount point");
    mount.unmount();
}
