//! What a mount may still write after it has lost its session and its locks.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use nix::fcntl::{OFlag, openat};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Uid, setfsuid};

use super::handoff::upgrade;
use super::vanishing::{PATIENCE, without_expiry};
use crate::support::{Cluster, Mount, noise, wait_for};

const LAZY: &[&str] = &["--flush-age", "60s"];
const NOBODY: u32 = 65534;

fn session_of(cluster: &Cluster, mount: &Mount) -> String {
    wait_for("the mount's session", PATIENCE, || {
        let status = cluster.status();
        let mut all = status["mounts"].as_array()?.iter();
        let found = all.find(|it| it["mount_point"].as_str() == mount.path.to_str())?;
        Some(found["session"].as_str()?.to_owned())
    })
}

fn evict(cluster: &Cluster, session: &str) {
    cluster
        .run(&["evict", &cluster.volume_url("vol"), session, "-y"])
        .success();
}

pub(super) fn lose_session(cluster: &Cluster, mount: &Mount) {
    evict(cluster, &session_of(cluster, mount));
    mount.process.wait_for_line("resumed with a new session");
}

fn lose_session_in_a_crash(cluster: &Cluster, mount: &Mount) {
    let session = session_of(cluster, mount);
    kill(mount.worker(), Signal::SIGSTOP).unwrap();
    evict(cluster, &session);
    mount.crash_worker();
}

fn append(mount: &Mount, name: &str, bytes: &[u8]) -> File {
    let mut file = File::options()
        .create(true)
        .append(true)
        .open(mount.join(name))
        .unwrap();
    file.write_all(bytes).unwrap();
    file
}

#[track_caller]
fn assert_fails(result: io::Result<()>) {
    assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EIO));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lost_write_lock_stops_every_writer_of_its_user_and_later_opens_continue() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", LAZY);
    let [lock, mut clean] = ["lock", "clean"].map(|it| append(&mount, it, b""));
    lock.lock().unwrap();
    drop(append(&mount, "log", b"committed "));
    let reader = File::open(mount.join("log")).unwrap();
    let dirty = append(&mount, "log", b"late ");
    lose_session(&cluster, &mount);

    assert_fails(clean.write_all(b"late"));
    assert_fails(clean.set_len(1));
    assert_fails(dirty.sync_all());
    assert_eq!(fs::read(mount.join("log")).unwrap(), b"committed ");
    assert_eq!(io::read_to_string(reader).unwrap(), "committed ");
    assert_fails(fs::rename(mount.join("log"), mount.join("log.1")));

    append(&mount, "log", b"again").sync_all().unwrap();
    assert_fails(dirty.sync_all());
    fs::rename(mount.join("log"), mount.join("log.1")).unwrap();
    let found = fs::read(cluster.mount("vol").join("log.1")).unwrap();
    assert_eq!(found, b"committed again");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_standby_opens_the_file_that_a_fenced_primary_has_mapped() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", LAZY);
    fs::write(mount.join("db"), "old").unwrap();
    let script = "
import fcntl, mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
fcntl.lockf(file, fcntl.LOCK_EX)
mapped = mmap.mmap(file, 0)
mapped[:] = b'new'
os.write(1, b'.')
sys.stdin.read()
";
    let mut primary = Command::new("python3");
    primary.args(["-c", script]).arg(mount.join("db"));
    let primary = primary.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut primary = primary.unwrap();
    primary.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    lose_session(&cluster, &mount);
    assert_eq!(fs::read(cluster.mount("vol").join("db")).unwrap(), b"old");
    primary.wait().unwrap();
}

/// PostgreSQL takes no lock, and each connection has a process that opens the tables itself.
#[test]
#[ignore = "needs root and FUSE"]
fn a_database_does_not_read_older_pages_before_its_fenced_processes_have_ended() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", LAZY);
    let update = |name| {
        File::options()
            .read(true)
            .write(true)
            .open(mount.join(name))
    };
    let [lock, _log] = ["lock", "log"].map(|it| append(&mount, it, b""));
    lock.lock().unwrap();
    let [wal, mut table] = ["wal", "table"].map(|name| {
        fs::write(mount.join(name), "old").unwrap();
        update(name).unwrap()
    });
    table.write_all(b"new").unwrap();
    lose_session(&cluster, &mount);

    drop(table);
    assert_fails(update("table").map(drop));
    upgrade(&mount, &[]);
    assert_fails(update("table").map(drop));
    drop(wal);
    let table = wait_for("the release", PATIENCE, || update("table").ok());
    assert_eq!(io::read_to_string(table).unwrap(), "old");
}

fn as_user<T>(uid: u32, call: impl FnOnce() -> T) -> T {
    let before = setfsuid(Uid::from_raw(uid));
    let result = call();
    setfsuid(before);
    result
}

/// Root loses a write lock, while another user's programs have written data that they have not synced.
fn assert_keeps_the_pages_of_a_bystander(lose: fn(&Cluster, &Mount)) {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", &[LAZY, &["-o", "allow_other"]].concat());
    let lock = append(&mount, "lock", b"");
    lock.lock().unwrap();
    let root = File::open(&mount.path).unwrap();
    let open = |name: &str, flags| File::from(openat(&root, name, flags, Mode::empty()).unwrap());
    // Who opens the file, who writes to it, and what it has afterwards.
    let files = [
        ("table", OFlag::O_RDWR, NOBODY, NOBODY, "new"),
        ("output", OFlag::O_WRONLY, NOBODY, NOBODY, "new"),
        ("of-the-locker", OFlag::O_RDWR, 0, 0, "old"),
        ("of-a-daemon", OFlag::O_RDWR, 0, NOBODY, "old"),
        ("passed-to-the-locker", OFlag::O_RDWR, NOBODY, 0, "old"),
    ];
    let written = files.map(|(name, flags, opener, writer, _)| {
        fs::write(mount.join(name), "old").unwrap();
        fs::set_permissions(mount.join(name), Permissions::from_mode(0o666)).unwrap();
        let mut file = as_user(opener, || open(name, flags));
        as_user(writer, || file.write_all(b"new")).unwrap();
        file
    });
    lose(&cluster, &mount);

    for (mut file, (.., content)) in written.iter().zip(files) {
        if content == "new" {
            file.sync_all().unwrap();
        } else {
            assert_fails(file.write_all(b"late"));
        }
    }
    let table = as_user(NOBODY, || open("table", OFlag::O_RDWR));
    assert_eq!(io::read_to_string(&table).unwrap(), "new");
    table.sync_all().unwrap();
    let other = cluster.mount("vol");
    for (name, .., content) in files {
        assert_eq!(fs::read_to_string(other.join(name)).unwrap(), content);
    }
}

/// Each daemon starts as root, and gets its lock, its user and its data in another order.
fn assert_stops_a_daemon(lose: fn(&Cluster, &Mount)) {
    const DAEMON: &str = "
import errno, fcntl, os, sys
for step in sys.argv[1].split():
    if step == 'lock':
        fcntl.flock(os.open('lock', os.O_RDWR), fcntl.LOCK_EX)
    elif step == 'open':
        data = os.open('data', os.O_RDWR)
    elif step == 'setuid':
        os.setresuid(65534, 65534, 0)
    elif step == 'write':
        os.write(data, b'synced')
        os.fsync(data)
    elif step == 'share':
        if not os.fork():
            os.seteuid(0), os.setuid(65533), os.write(data, b'synced'), os.fsync(data), os._exit(0)
        assert os.wait()[1] == 0
    elif step == 'spawn' and os.fork():
        os.wait(), os._exit(0)
    elif step == 'daemonize':
        gone, alive = os.pipe()
        os.fork() and os._exit(0)
        os.close(alive), os.read(gone, 1)
input('ready')
try:
    os.write(data, b'late')
except OSError as error:
    print(errno.errorcode[error.errno])
";
    for steps in [
        "lock setuid open write",
        "open setuid lock write share",
        "lock spawn setuid open write",
        "lock daemonize setuid open write",
    ] {
        let cluster = without_expiry(1);
        let mount = Mount::of(&cluster, "vol", &["-o", "allow_other"]);
        for name in ["lock", "data"] {
            fs::write(mount.join(name), "").unwrap();
            fs::set_permissions(mount.join(name), Permissions::from_mode(0o666)).unwrap();
        }
        let mut python = Command::new("python3");
        python.args(["-c", DAEMON, steps]).current_dir(&mount.path);
        let mut daemon = python
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        daemon
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut [0; 5])
            .unwrap();
        lose(&cluster, &mount);
        daemon.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        let said = daemon.wait_with_output().unwrap().stdout;
        assert_eq!(String::from_utf8_lossy(&said), "EIO\n", "{steps}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lost_write_lock_stops_a_daemon_that_has_changed_its_user() {
    assert_stops_a_daemon(lose_session);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lost_write_lock_stops_a_daemon_that_has_changed_its_user_in_a_crash() {
    assert_stops_a_daemon(lose_session_in_a_crash);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_database_of_a_user_without_locks_keeps_its_pages() {
    assert_keeps_the_pages_of_a_bystander(lose_session);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_database_of_a_user_without_locks_keeps_its_pages_in_a_crash() {
    assert_keeps_the_pages_of_a_bystander(lose_session_in_a_crash);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lost_read_lock_spares_the_writers_of_other_files() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", LAZY);
    let lock = append(&mount, "lock", b"");
    lock.lock_shared().unwrap();
    let mut log = append(&mount, "log", b"before ");
    lose_session(&cluster, &mount);
    log.write_all(b"after").unwrap();
    log.sync_all().unwrap();
    assert_eq!(
        fs::read(cluster.mount("vol").join("log")).unwrap(),
        b"before after"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_shared_log_needs_no_operator_after_a_lost_session() {
    let cluster = without_expiry(1);
    let (mount, other) = (Mount::of(&cluster, "vol", LAZY), cluster.mount("vol"));
    // A later open would flush the first line.
    let mut theirs = append(&other, "log", b"");
    let log = append(&mount, "log", b"lost ");
    theirs.write_all(b"theirs ").unwrap();
    drop(theirs);
    lose_session(&cluster, &mount);
    assert_fails(log.sync_all());
    append(&mount, "log", b"ours").sync_all().unwrap();
    fs::rename(mount.join("log"), mount.join("log.1")).unwrap();
    assert_eq!(fs::read(other.join("log.1")).unwrap(), b"theirs ours");
}

#[test]
#[ignore = "needs root and FUSE"]
fn synced_staged_data_outlives_the_lock_of_its_file() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", &["--writeback", "--upload-delay", "10m"]);
    let mut file = append(&mount, "db", &noise(300_000, 1));
    file.lock().unwrap();
    file.sync_all().unwrap();
    assert_eq!(cluster.volume("vol")["used_bytes"], 0);
    lose_session(&cluster, &mount);
    assert_fails(file.write_all(b"late"));
    assert!(fs::read(cluster.mount("vol").join("db")).unwrap() == noise(300_000, 1));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_staged_file_that_the_next_holder_has_changed_needs_no_operator() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", &["--writeback", "--upload-delay", "10m"]);
    let other = cluster.mount("vol");
    let file = append(&mount, "db", &noise(300_000, 1));
    file.lock().unwrap();
    file.sync_all().unwrap();
    let session = session_of(&cluster, &mount);
    mount.process.freeze();
    evict(&cluster, &session);
    fs::write(other.join("db"), "theirs").unwrap();
    mount.process.signal(Signal::SIGCONT);
    mount.process.wait_for_line("resumed with a new session");
    assert_fails(file.sync_all());
    assert_eq!(fs::read(mount.join("db")).unwrap(), b"theirs");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_write_lock_that_is_lost_during_a_crash_stops_every_writer() {
    let cluster = without_expiry(1);
    let mount = cluster.mount("vol");
    let [lock, mut log] = ["lock", "log"].map(|it| append(&mount, it, b""));
    lock.lock().unwrap();
    lose_session_in_a_crash(&cluster, &mount);
    assert_fails(log.write_all(b"late"));
    append(&mount, "log", b"again").sync_all().unwrap();
}
