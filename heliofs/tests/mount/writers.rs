//! What other hosts get of a file whose writer has not committed everything yet.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::process::{Command, Stdio};

use nix::errno::Errno;

use super::vanishing::{PATIENCE, without_expiry};
use crate::support::{Cluster, Lan, Mount, Outage, free_ports, metric, noise, wait_for};

/// No flush happens by itself, and one that nobody waits for comes too late.
const SLOW: &[&str] = &["-o", "flush-age=60s,upload-limit=1M"];

/// Python's `mmap` would keep a descriptor of its own.
const PRELUDE: &str = "
import ctypes, errno, fcntl, os, signal, subprocess, sys, threading
here, there = sys.argv[1:]
os.chdir(here)
libc, SIZE = ctypes.CDLL(None), 256 << 10
libc.mmap.restype = ctypes.POINTER(ctypes.c_char)
def mapped(fd):
    return libc.mmap(None, ctypes.c_size_t(SIZE), 3, 1, fd, ctypes.c_long(0))
def write_mapped(name, resize=True):
    fd = os.open(name, os.O_RDWR | os.O_CREAT)
    if resize:
        os.ftruncate(fd, SIZE)
    pages = mapped(fd)
    os.close(fd)
    ctypes.memset(pages, ord('x'), SIZE)
def read(path):
    with open(path, 'rb') as file:
        return file.read()
def fails(number, call, *arguments):
    try:
        call(*arguments)
    except OSError as error:
        return error.errno == number
";

fn run(script: &str, here: &Mount, there: &Mount) {
    let mut python = Command::new("python3");
    python.args(["-c", &format!("{PRELUDE}{script}")]);
    python.arg(&here.path).arg(&there.path);
    assert!(python.status().unwrap().success());
}

fn on_two_hosts(script: &str) {
    let cluster = without_expiry(1);
    let there = cluster.mount("vol");
    run(script, &Mount::of(&cluster, "vol", SLOW), &there);
}

/// Every way in which a reader could do without the leader, and every way of becoming a writer.
const OPENS: &str = "
def check(name, data):
    assert read(f'{there}/{name}') == data, name
new = os.open('new', os.O_WRONLY | os.O_CREAT)
os.write(new, b'first')
check('new', b'first')
os.write(new, b' second')
check('new', b'first second')
os.mkdir('own')
for name in 'leased', 'shared', 'reopened', 'own/covered':
    with open(name, 'w') as file:
        file.write('old')
covered = os.open('own/covered', os.O_WRONLY)
os.write(covered, b'new')
check('own/covered', b'new')
reader, earlier = os.open(f'{there}/shared', os.O_RDONLY), os.open('reopened', os.O_RDONLY)
for name in 'leased', 'shared', 'reopened':
    check(name, b'old')
    os.write(os.open(name, os.O_WRONLY), b'new')
    check(name, b'new')
write_mapped('mapped')
check('mapped', b'x' * SIZE)
";

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_gets_what_another_host_has_written() {
    on_two_hosts(OPENS);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_gets_what_a_deferring_host_has_written_without_a_delegation() {
    let cluster = without_expiry(1);
    let here = Mount::deferred(&cluster, "vol", SLOW);
    run(OPENS, &here, &cluster.mount("vol"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_writer_is_still_asked_after_a_new_leader_a_new_worker_and_a_new_session() {
    let mut cluster = without_expiry(1);
    let (here, there) = (Mount::of(&cluster, "vol", SLOW), cluster.mount("vol"));
    let (mut file, mut written) = (File::create(here.join("log")).unwrap(), Vec::<u8>::new());
    let mut check = |line: &str| {
        file.write_all(line.as_bytes()).unwrap();
        written.extend(line.as_bytes());
        assert_eq!(fs::read(there.join("log")).unwrap(), written, "{line}");
    };
    cluster.kill_node(0);
    cluster.start_node(0);
    fs::create_dir(here.join("in contact")).unwrap();
    check("leader");
    super::handoff::upgrade(&here, &[]);
    check("upgrade");
    here.crash_worker();
    check("crash");
    super::fencing::lose_session(&cluster, &here);
    check("session");
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_standby_of_a_killed_service_finds_its_writes() {
    on_two_hosts(
        "
for how in 'lockf', 'flock':
    subprocess.run(['sh', '-c', f'touch {how}.lock; head -c {SIZE} /dev/zero >{how}'], check=True)
    primary = subprocess.Popen([sys.executable, '-c', f'''
import fcntl, os
lock = os.open('{how}.lock', os.O_RDWR)
fcntl.{how}(lock, fcntl.LOCK_EX)
os.write(os.open('{how}', os.O_RDWR), b'1' * {SIZE})
input('written')'''], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert primary.stdout.read(7) == b'written'
    primary.kill()
    with open(f'{there}/{how}.lock', 'r+') as lock:
        getattr(fcntl, how)(lock, fcntl.LOCK_EX)
        with open(f'{there}/{how}', 'r+b', 0) as data:
            assert data.read(1) == b'1', how
            os.pwrite(data.fileno(), b'2', 0)
    primary.wait()
    assert read(how)[:2] == b'21', how
",
    );
}

/// The services take their lock as root. One keeps that user, and one writes in a second thread.
#[test]
#[ignore = "needs root and FUSE"]
fn a_killed_service_does_not_overwrite_a_standby_that_had_the_file_open() {
    let cluster = without_expiry(1);
    let here = Mount::of(&cluster, "vol", &[SLOW, &["-o", "allow_other"]].concat());
    let script = "
for user, threaded in (0, False), (65534, False), (65534, True):
    subprocess.run(['sh', '-c', 'touch lock; printf 0 >data; chmod 666 data'], check=True)
    primary = subprocess.Popen([sys.executable, '-c', f'''
import fcntl, os, threading
fcntl.lockf(os.open('lock', os.O_RDWR), fcntl.LOCK_EX)
os.setuid({user})
def work():
    data = os.open('data', os.O_RDWR)
    input('locked')
    os.write(data, b'1' * {4 * SIZE})
    input('written')
threading.Thread(target=work).start() if {threaded} else work()'''], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert primary.stdout.read(6) == b'locked'
    lock, data = (os.open(f'{there}/{name}', os.O_RDWR) for name in ('lock', 'data'))
    os.write(primary.stdin.fileno(), os.linesep.encode())
    assert primary.stdout.read(7) == b'written'
    primary.kill()
    fcntl.lockf(lock, fcntl.LOCK_EX)
    os.pwrite(data, b'2', 0)
    os.fsync(data)
    primary.wait()
    assert read('data') == b'2' + b'1' * (4 * SIZE - 1), (user, threaded)
    os.close(data), os.close(lock)
";
    run(script, &here, &cluster.mount("vol"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_close_that_ends_a_lock_flushes_a_mapping_whoever_has_opened_its_file() {
    on_two_hosts(
        "
subprocess.run(['truncate', '-s', str(SIZE), 'lock', 'inherited', 'of-a-thread'], check=True)
opened = {'inherited': os.open('inherited', os.O_RDWR)}
thread = threading.Thread(target=lambda: opened.update({'of-a-thread': os.open('of-a-thread', os.O_RDWR)}))
thread.start(), thread.join()
child = subprocess.Popen([sys.executable, '-c', f'''
import fcntl, mmap, os
lock = os.open('lock', os.O_RDWR)
fcntl.lockf(lock, fcntl.LOCK_EX)
mappings = [mmap.mmap(fd, 0) for fd in {list(opened.values())}]
input('locked')
for pages in mappings:
    pages[0:1] = b'x'
os.close(lock)
input('closed')'''], stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=opened.values())
assert child.stdout.read(6) == b'locked'
readers = {name: os.open(f'{there}/{name}', os.O_RDONLY) for name in opened}
os.write(child.stdin.fileno(), os.linesep.encode())
assert child.stdout.read(6) == b'closed'
for name, fd in readers.items():
    os.fsync(fd)
    assert os.pread(fd, 1, 0) == b'x', name
child.communicate(os.linesep.encode())
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_close_that_ends_a_lock_leaves_the_files_of_other_processes_alone() {
    on_two_hosts(
        "
subprocess.run(['touch', 'lock', 'unflushed'], check=True)
other = subprocess.Popen([sys.executable, '-c', f'''
import fcntl, os
leased = os.open('leased', os.O_RDWR | os.O_CREAT)
os.write(leased, b'x')
os.fsync(leased)
fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_WRLCK)
os.write(os.open('unflushed', os.O_WRONLY), b'x')
input('ready')
assert fcntl.fcntl(leased, fcntl.F_GETLEASE) == fcntl.F_WRLCK'''], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
assert other.stdout.read(5) == b'ready'
lock = os.open('lock', os.O_RDWR)
fcntl.lockf(lock, fcntl.LOCK_EX)
os.close(lock)
size = os.stat(f'{there}/unflushed').st_size
other.communicate(os.linesep.encode())
assert (size, other.returncode) == (0, 0), (size, other.returncode)
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_does_not_fail_beside_a_writer_that_is_at_work_and_cannot_flush() {
    let cluster = without_expiry(1);
    let (mount, other) = (cluster.mount("vol"), cluster.mount("vol"));
    fs::write(mount.join("out"), "old").unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let mut file = File::options().write(true).open(mount.join("out")).unwrap();
    file.write_all(&noise(300_000, 1)).unwrap();
    assert_eq!(fs::read(other.join("out")).unwrap(), b"old");
    outage.end();
    nix::unistd::close(file).unwrap();
    assert!(fs::read(other.join("out")).unwrap() == noise(300_000, 1));
}

#[test]
#[ignore = "needs root and FUSE"]
fn opens_wait_only_once_for_a_writer_that_is_at_work_and_cannot_flush() {
    let cluster = without_expiry(1);
    let (mount, other) = (cluster.mount("vol"), cluster.mount("vol"));
    fs::write(mount.join("out"), "old").unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let mut file = File::options().write(true).open(mount.join("out")).unwrap();
    file.write_all(&noise(300_000, 1)).unwrap();
    // One wait for each would outlast the test's patience.
    let mut opens = 0;
    wait_for("the opens", PATIENCE, || {
        assert_eq!(fs::read(other.join("out")).unwrap(), b"old");
        opens += 1;
        (opens == 100).then_some(())
    });
    outage.end();
    nix::unistd::close(file).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn stat_shows_that_a_finished_job_has_changed_a_file_through_a_mapping() {
    on_two_hosts(
        "
with open('data', 'wb') as file:
    file.write(b'0' * SIZE)
before = os.stat(f'{there}/data').st_mtime_ns
if not (job := os.fork()):
    write_mapped('data', resize=False)
    os._exit(0)
os.waitpid(job, 0)
# The invalidation comes before the reply to a later request.
os.mkdir(f'{there}/barrier')
assert os.stat(f'{there}/data').st_mtime_ns > before
assert read(f'{there}/data') == b'x' * SIZE
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_killed_helper_does_not_reject_what_its_parent_writes_beside_another_host() {
    let cluster = without_expiry(1);
    let here = Mount::of(&cluster, "vol", &["-o", "flush-age=60s,io-timeout=1s"]);
    let there = cluster.mount("vol");
    fs::write(there.join("out"), "").unwrap();
    let open = |mount: &Mount| File::options().write(true).open(mount.join("out")).unwrap();
    let (mut ours, theirs) = (open(&here), open(&there));
    let mut helper = Command::new("sleep");
    let helper = helper.arg("1000").stdout(ours.try_clone().unwrap());
    let mut helper = helper.spawn().unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let data = noise(300_000, 1);
    ours.write_all(&data[..10]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| ours.write_all(&data[10..]).unwrap());
    });
    helper.kill().unwrap();
    helper.wait().unwrap();
    // A delegation for the helper would keep this waiting for the bucket.
    theirs.write_all_at(b"end", 300_000).unwrap();
    theirs.sync_all().unwrap();
    outage.end();
    ours.sync_all().unwrap();
    let expected = [&data[..], b"end"].concat();
    assert!(fs::read(there.join("out")).unwrap() == expected);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unlock_leaves_the_write_lease_of_another_file_alone() {
    on_two_hosts(
        "
signal.signal(signal.SIGIO, signal.SIG_IGN)
leased, lock = (os.open(name, os.O_RDWR | os.O_CREAT) for name in ('leased', 'lock'))
os.write(leased, b'x')
fcntl.fcntl(leased, fcntl.F_SETLEASE, fcntl.F_WRLCK)
fcntl.lockf(lock, fcntl.LOCK_EX)
os.close(os.dup(leased))
fcntl.lockf(lock, fcntl.LOCK_UN)
assert fcntl.fcntl(leased, fcntl.F_GETLEASE) == fcntl.F_WRLCK
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_can_be_linked_by_the_name_that_another_host_has_given_it() {
    on_two_hosts(
        "
for lists in False, True:
    os.mkdir(top := str(lists))
    held = os.open(f'{top}/first', os.O_RDWR | os.O_CREAT)
    os.write(held, b'x'), os.fsync(held)
    with open(f'{there}/{top}/first', 'a') as file:
        file.write('y')
    os.link(f'{there}/{top}/first', f'{there}/{top}/second')
    if lists:
        os.listdir(top)
    os.unlink(f'{top}/first')
    os.link(f'{top}/second', f'{top}/third')
    assert os.fstat(held).st_nlink == 2
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_log_is_rotated_beside_a_writer_that_is_at_work_and_cannot_flush() {
    let cluster = without_expiry(1);
    let (mount, other) = (cluster.mount("vol"), cluster.mount("vol"));
    fs::create_dir(mount.join("logs")).unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let mut file = File::create(mount.join("logs/out")).unwrap();
    file.write_all(&noise(300_000, 1)).unwrap();
    fs::rename(other.join("logs/out"), other.join("logs/out.1")).unwrap();
    fs::rename(other.join("logs"), other.join("old")).unwrap();
    outage.end();
    nix::unistd::close(file).unwrap();
    assert!(fs::read(other.join("old/out.1")).unwrap() == noise(300_000, 1));
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_during_the_writers_upgrade_or_recovery_gets_its_mapped_pages() {
    let cluster = without_expiry(1);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    let script = "
fd = os.open('mapped', os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, SIZE)
pages, count = mapped(fd), 0
while not os.path.exists(f'{there}/done'):
    count += 1
    ctypes.memmove(pages, b'%08d' % count, 8)
    assert read(f'{there}/mapped')[:8] == b'%08d' % count
";
    std::thread::scope(|scope| {
        let checks = scope.spawn(|| run(script, &here, &there));
        let count = || fs::read(there.join("mapped")).ok();
        let advance = || {
            let before = count();
            wait_for("another round", PATIENCE, || {
                (checks.is_finished() || count() != before).then_some(())
            });
        };
        for _ in 0..2 {
            advance();
            super::handoff::upgrade(&here, &[]);
            advance();
            here.crash_worker();
        }
        advance();
        File::create(there.join("done")).unwrap();
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_output_of_a_killed_job_has_its_size_and_can_be_replaced() {
    on_two_hosts(
        "
job = subprocess.Popen([sys.executable, '-c', f'''
import os
os.write(os.open('out', os.O_WRONLY | os.O_CREAT), b'x' * {4 * SIZE})
input('written')'''], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
assert job.stdout.read(7) == b'written'
job.terminate()
job.wait()
assert os.stat(f'{there}/out').st_size == 4 * SIZE
with open(f'{there}/out', 'w') as again:
    again.write('result')
assert read('out') == b'result'
os.fsync(os.open('.', os.O_RDONLY))
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_job_that_is_killed_on_two_hosts_keeps_both_parts_of_its_file() {
    let cluster = without_expiry(1);
    let [here, there] = [(); 2].map(|()| Mount::of(&cluster, "vol", SLOW));
    let script = "
open('out', 'w').close()
jobs = [subprocess.Popen([sys.executable, '-c', f'''
import os
os.pwrite(os.open('{host}/out', os.O_WRONLY), b'{rank}' * {4 * SIZE}, {rank * 4 * SIZE})
input('written')'''], stdin=subprocess.PIPE, stdout=subprocess.PIPE) for rank, host in enumerate((here, there))]
for job in jobs:
    assert job.stdout.read(7) == b'written'
for job in jobs:
    job.kill()
for job in jobs:
    job.wait()
for host in here, there:
    os.fsync(os.open(f'{host}/out', os.O_WRONLY))
assert read('out') == b'0' * 4 * SIZE + b'1' * 4 * SIZE
";
    run(script, &here, &there);
}

#[test]
#[ignore = "needs root and FUSE"]
fn other_hosts_wait_for_data_whose_close_has_failed() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", &["--io-timeout", "1s"]);
    let other = cluster.mount("vol");
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let mut file = File::create(mount.join("out")).unwrap();
    file.write_all(&noise(300_000, 1)).unwrap();
    assert_eq!(nix::unistd::close(file), Err(Errno::EIO));
    assert_eq!(fs::metadata(other.join("out")).unwrap().len(), 300_000);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| fs::read(other.join("out")).unwrap());
        wait_for("the reader's open", PATIENCE, || {
            (reader.is_finished() || opens(&cluster) == 2).then_some(())
        });
        outage.end();
        assert!(reader.join().unwrap() == noise(300_000, 1));
    });
}

fn opens(cluster: &Cluster) -> u64 {
    let status = cluster.status();
    let mounts = status["mounts"].as_array().unwrap().iter();
    mounts.map(|it| it["opens"].as_u64().unwrap()).sum()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_failed_background_flush_fails_nobody() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", &["-o", "io-timeout=1s,flush-age=100ms"]);
    let other = cluster.mount("vol");
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let [mut large, mut small] = ["large", "small"].map(|it| File::create(mount.join(it)).unwrap());
    large.write_all(&noise(300_000, 1)).unwrap();
    mount.process.wait_for_line("cannot flush a file");
    large.write_all(b"more").unwrap();
    assert_eq!(fs::read(mount.join("large")).unwrap().len(), 300_004);

    small.write_all(&noise(20_000, 2)).unwrap();
    wait_for("an inline commit", PATIENCE, || {
        (fs::metadata(other.join("small")).unwrap().len() == 20_000).then_some(())
    });
    outage.end();
    large.sync_all().unwrap();
    assert_eq!(fs::read(other.join("large")).unwrap().len(), 300_004);
}

#[test]
#[ignore = "needs root and FUSE"]
fn with_the_option_sync_every_write_survives_the_mount() {
    let cluster = without_expiry(1);
    let mut mount = Mount::of(&cluster, "vol", &["-o", "flush-age=60s,sync"]);
    let mut log = File::create(mount.join("log")).unwrap();
    log.write_all(b"record").unwrap();
    mount.process.kill();
    let reader = cluster.mount("vol");
    assert_eq!(fs::metadata(reader.join("log")).unwrap().size(), 6);
}

#[test]
#[ignore = "needs root and FUSE"]
fn synchronous_writes_survive_the_mount_however_the_file_was_opened() {
    let cluster = without_expiry(1);
    let mut mount = Mount::of(&cluster, "vol", SLOW);
    let mut logs = Vec::new();
    for sync in [libc::O_SYNC, libc::O_DSYNC] {
        for ways in 0..8 {
            let (name, [reads, appends, exists]) =
                (format!("{sync}-{ways}"), [1, 2, 4].map(|it| ways & it != 0));
            if exists {
                fs::write(mount.join(&name), "").unwrap();
            }
            let mut options = File::options();
            options.read(reads).write(true).append(appends).create(true);
            let mut log = options.custom_flags(sync).open(mount.join(&name)).unwrap();
            log.write_all(b"record").unwrap();
            logs.push((name, log));
        }
    }
    mount.process.kill();
    let reader = cluster.mount("vol");
    for (name, _) in &logs {
        assert_eq!(fs::metadata(reader.join(name)).unwrap().size(), 6, "{name}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_later_change_of_attributes_wins() {
    on_two_hosts(
        "
def check(name, buffered, later, holds):
    fd = os.open(name, os.O_WRONLY | os.O_CREAT, 0o600)
    former = os.fstat(fd)
    buffered(fd)
    later(f'{there}/{name}', former)
    os.close(fd)
    assert holds(os.stat(f'{there}/{name}'), former), name
def set_times(path, former):
    os.utime(path, ns=(former.st_atime_ns, former.st_mtime_ns))
check('mode', lambda fd: os.fchmod(fd, 0o644), lambda path, _: os.chmod(path, 0o600),
      lambda now, _: now.st_mode & 0o777 == 0o600)
check('owner', lambda fd: os.fchown(fd, 7, 8), lambda path, _: os.chown(path, 0, -1),
      lambda now, _: (now.st_uid, now.st_gid) == (0, 8))
check('times', lambda fd: os.utime(fd, (1, 2)), set_times,
      lambda now, former: (now.st_atime, now.st_mtime) == (former.st_atime, former.st_mtime))
check('written', lambda fd: os.write(fd, b'x'), lambda path, _: os.utime(path, (1, 2)),
      lambda now, _: (now.st_size, now.st_mtime) == (1, 2))
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn two_writers_that_set_attributes_and_open_at_once_do_not_wait_for_each_other() {
    on_two_hosts(
        "
open('shared', 'w').close()
def work(path, offset, done):
    fd = os.open(path, os.O_RDWR)
    for _ in range(50):
        os.pwrite(fd, b'x', offset)
        os.utime(fd, (1, 2))
        os.pwrite(fd, b'y', offset)
        os.fchmod(fd, 0o644)
        os.ftruncate(fd, 2)
        os.close(os.open(path, os.O_RDONLY))
    os.close(fd)
    done.append(path)
done = []
hosts = [threading.Thread(target=work, args=(f'{it}/shared', n, done)) for n, it in enumerate(sys.argv[1:])]
[host.start() for host in hosts]
[host.join() for host in hosts]
assert len(done) == 2 and read('shared') == b'yy'
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn fsync_shows_what_another_host_has_synced() {
    on_two_hosts(
        "
HALF, barrier, stale = 5000, threading.Barrier(2), []
open('shared', 'w').close()
def rank(number, directory):
    fd, count = os.open(f'{directory}/shared', os.O_RDWR), 0
    for step in range(1, 201):
        if step == 100:
            fcntl.lockf(fd, fcntl.LOCK_EX, 1, number * HALF)
        os.pwrite(fd, bytes([step]) * HALF, number * HALF)
        os.fsync(fd)
        barrier.wait(60)
        os.fsync(fd)
        count += os.pread(fd, 2 * HALF, 0) != bytes([step]) * 2 * HALF
        barrier.wait(60)
    stale.append(count)
ranks = [threading.Thread(target=rank, args=it) for it in enumerate(sys.argv[1:])]
[it.start() for it in ranks]
[it.join() for it in ranks]
assert stale == [0, 0], stale

for mode in os.O_RDONLY, os.O_RDWR:
    fd, theirs = os.open('shared', mode), os.open(f'{there}/shared', os.O_WRONLY)
    for _ in range(20):
        size = os.lseek(theirs, 0, os.SEEK_END) + os.write(theirs, bytes(HALF))
        os.fsync(theirs)
        os.fsync(fd)
        assert os.sendfile(os.memfd_create('copy'), fd, 0, 1 << 20) == size
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_may_be_mapped_has_no_holes() {
    on_two_hosts(
        "
write_mapped('new')
with open('sparse', 'w') as file:
    file.truncate(SIZE)
assert os.stat('sparse').st_blocks == 0
ctypes.memset(mapped(os.open('sparse', os.O_RDWR)), ord('x'), SIZE)
for name in 'sparse', 'new':
    assert os.stat(name).st_blocks * 512 == SIZE, name
    fd = os.open(name, os.O_RDONLY)
    assert [os.lseek(fd, 5, it) for it in (os.SEEK_DATA, os.SEEK_HOLE)] == [5, SIZE], name
    assert fails(errno.ENXIO, os.lseek, fd, SIZE, os.SEEK_DATA)
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_snapshot_has_the_mapped_pages_of_a_closed_file() {
    let cluster = without_expiry(1);
    let (here, there) = (Mount::of(&cluster, "vol", SLOW), cluster.mount("vol"));
    let script = format!(
        "
os.mkdir('job')
os.listdir(f'{{there}}/job')
write_mapped('job/out')
subprocess.run([{:?}, 'snapshot', 'create', f'{{there}}/job', '--name', 'now'], check=True)
assert read(f'{{there}}/.snapshots/now/out') == b'x' * SIZE
",
        crate::HELIOFS
    );
    run(&script, &here, &there);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unlock_writes_mapped_pages_back_without_breaking_its_own_lease() {
    on_two_hosts(
        "
broken = []
signal.signal(signal.SIGIO, lambda *_: broken.append(True))
fd = os.open('document', os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, SIZE)
fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
fcntl.lockf(fd, fcntl.LOCK_EX)
ctypes.memset(mapped(fd), ord('x'), SIZE)
fcntl.lockf(fd, fcntl.LOCK_UN)
assert not broken and fcntl.fcntl(fd, fcntl.F_GETLEASE) == fcntl.F_WRLCK
assert os.stat(f'{there}/document').st_blocks * 512 == SIZE
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn fallocate_fails_if_the_holes_cannot_fit_and_rejected_pages_fail_opens() {
    let cluster = without_expiry(1);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    fs::create_dir(here.join("q")).unwrap();
    let path = here.join("q");
    cluster
        .run(&["quota", "set", path.to_str().unwrap(), "--capacity", "200K"])
        .success();
    let script = "
K = 1 << 10
fd = os.open('q/file', os.O_RDWR | os.O_CREAT)
assert fails(errno.EDQUOT, os.posix_fallocate, fd, 0, SIZE) and os.fstat(fd).st_size == 0
os.posix_fallocate(fd, 0, 150 * K)
os.write(fd, b'x' * 150 * K)
os.posix_fallocate(fd, 0, 180 * K)
assert fails(errno.EDQUOT, os.posix_fallocate, fd, 0, SIZE)
os.ftruncate(fd, 0)
os.posix_fallocate(fd, 0, 180 * K)

write_mapped('q/mapped')
assert fails(errno.EDQUOT, read, f'{there}/q/mapped')
with open(f'{there}/q/mapped', 'w') as again:
    again.write('fits')
assert read(f'{there}/q/mapped') == b'fits'
";
    run(script, &here, &there);
}

#[test]
#[ignore = "needs root and FUSE"]
fn fallocate_fails_if_the_volume_is_too_small() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--capacity", "2M"]);
    let mount = cluster.mount("vol");
    let file = File::create(mount.join("file")).unwrap();
    let allocate = |bytes| nix::fcntl::posix_fallocate(&file, 0, bytes);
    assert_eq!(allocate(3 << 20), Err(Errno::ENOSPC));
    assert_eq!(allocate(1 << 20), Ok(()));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_failed_direct_write_does_not_truncate_what_another_host_has_added() {
    let cluster = without_expiry(1);
    let script = "
fd = os.open('out', os.O_WRONLY | os.O_CREAT | os.O_DIRECT)
with open(f'{there}/out', 'r+b') as other:
    other.write(b'x' * SIZE)
assert libc.pwrite(fd, ctypes.c_void_p(4096), 4096, ctypes.c_long(SIZE)) < 0
assert read(f'{there}/out') == b'x' * SIZE
os.ftruncate(fd, 0)
assert read(f'{there}/out') == b''
";
    run(script, &cluster.mount("vol"), &cluster.mount("vol"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_failed_asynchronous_append_does_not_truncate_what_another_host_has_added() {
    let cluster = without_expiry(1);
    let (setup, submit, wait) = (
        libc::SYS_io_setup,
        libc::SYS_io_submit,
        libc::SYS_io_getevents,
    );
    let script = format!(
        "
import struct
theirs = os.open(f'{{there}}/log', os.O_WRONLY | os.O_CREAT | os.O_APPEND)
ours = os.open('log', os.O_WRONLY | os.O_APPEND)
os.write(theirs, b'x' * SIZE)
os.close(theirs)
context, one, event = ctypes.c_long(), ctypes.c_long(1), ctypes.create_string_buffer(32)
assert libc.syscall({setup}, one, ctypes.byref(context)) == 0
# IOCB_CMD_PWRITE from an address that is not mapped.
request = ctypes.c_char_p(struct.pack('QIiHhIQQqQII', 0, 0, 0, 1, 0, ours, 4096, 4096, 0, 0, 0, 0))
assert libc.syscall({submit}, context, one, ctypes.byref(request)) == 1
assert libc.syscall({wait}, context, one, one, event, None) == 1
assert struct.unpack_from('q', event, 16)[0] == -errno.EFAULT
assert read(f'{{there}}/log') == b'x' * SIZE
os.ftruncate(ours, 0)
assert read(f'{{there}}/log') == b''
"
    );
    run(&script, &cluster.mount("vol"), &cluster.mount("vol"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_next_holder_of_a_lock_file_sees_the_size_of_another_file() {
    let cluster = without_expiry(1);
    let script = "
open('data', 'w').close()
locks = [os.open(f'{host}/lock', os.O_RDWR | os.O_CREAT) for host in (here, there)]
for size in range(1, 300):
    fcntl.flock(locks[0], fcntl.LOCK_EX)
    seen = []
    def look():
        fcntl.flock(locks[1], fcntl.LOCK_EX)
        seen.append(os.stat(f'{there}/data').st_size)
        fcntl.flock(locks[1], fcntl.LOCK_UN)
    (reader := threading.Thread(target=look)).start()
    with open('data', 'ab') as data:
        data.write(b'x')
    fcntl.flock(locks[0], fcntl.LOCK_UN)
    reader.join()
    assert seen == [size]
";
    run(script, &cluster.mount("vol"), &cluster.mount("vol"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_is_told_to_stop_stores_the_pages_of_a_live_mapping() {
    let cluster = without_expiry(1);
    let (mut here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    let script = "
import mmap, sys
file = open(sys.argv[1], 'r+b')
pages = mmap.mmap(file.fileno(), 0)
pages[:] = b'new'
print(flush=True)
input()
";
    fs::write(here.join("file"), "old").unwrap();
    let mut python = Command::new("python3");
    python.args(["-c", script]).arg(here.join("file"));
    python.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut job = python.spawn().unwrap();
    job.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    here.process.signal(nix::sys::signal::Signal::SIGTERM);
    let status = here.process.wait(PATIENCE);
    job.kill().unwrap();
    job.wait().unwrap();
    assert!(status.success());
    assert_eq!(fs::read(there.join("file")).unwrap(), b"new");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_stops_without_the_pages_of_a_mapping_names_the_file() {
    let cluster = without_expiry(1);
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let flags = ["--buffer-size", "32M", "--metrics", &address];
    let mut mount = Mount::of(&cluster, "vol", &flags);
    let script = "
import mmap, os, sys, threading
file = open(f'{sys.argv[1]}/weights', 'r+b')
pages = mmap.mmap(file.fileno(), 0)
pages[:] = b'new'
# This fills the buffer, so that the page finds no room.
filler = os.open(f'{sys.argv[1]}/filler', os.O_WRONLY | os.O_CREAT)
threading.Thread(target=os.write, args=(filler, bytes(128 << 20))).start()
input()
";
    fs::write(mount.join("weights"), "old").unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let mut python = Command::new("python3");
    python.args(["-c", script]).arg(&mount.path);
    let mut job = python.stdin(Stdio::piped()).spawn().unwrap();
    wait_for("a full buffer", PATIENCE, || {
        (metric(&address, "heliofs_fuse_buffered_bytes") >= 32 << 20).then_some(())
    });
    mount.process.signal(nix::sys::signal::Signal::SIGTERM);
    wait_for("the mount to give up the pages", PATIENCE, || {
        let log = mount.process.log();
        log.contains("memory mappings may be lost").then_some(())
    });
    // What the mount has received can still be stored.
    outage.end();
    let status = mount.process.wait(PATIENCE);
    job.kill().unwrap();
    job.wait().unwrap();
    let log = mount.process.log_tail();
    assert!(!status.success() && log.contains("weights"), "{log}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn killed_programs_of_a_partitioned_host_do_not_change_the_files_of_their_successors() {
    const JOB: &str = "
import os, sys
name = sys.argv[1]
fd = os.open(name, os.O_RDWR)
print(flush=True), input()
if name == 'closed':
    os.write(fd, b'OLD'), os.close(fd)
else:
    os.ftruncate(fd, 0)
";
    let lan = Lan::new(3);
    let cluster = Cluster::in_lan(&lan, &["--session-timeout", "1h"]);
    cluster.format_file("vol", &[]);
    let host = cluster.follower();
    let far = lan.host(host).runs(|| cluster.mount("vol"));
    let (near, names) = (cluster.mount("vol"), ["closed", "truncated"]);
    let mut jobs = names.map(|name| {
        fs::write(far.join(name), "first").unwrap();
        let mut job = Command::new("python3");
        job.args(["-c", JOB, name]).current_dir(&far.path);
        let mut job = job
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        job.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        job
    });
    lan.isolate(host);
    for job in &mut jobs {
        job.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    }
    for (job, call) in jobs.iter_mut().zip([libc::SYS_close, libc::SYS_ftruncate]) {
        wait_for("the job's call", PATIENCE, || {
            let now = fs::read_to_string(format!("/proc/{}/syscall", job.id())).unwrap();
            now.starts_with(&format!("{call} ")).then_some(())
        });
    }
    wait_for("the partition", PATIENCE, || {
        far.process.log().contains("lease expired").then_some(())
    });
    for (mut job, name) in jobs.into_iter().zip(names) {
        job.kill().unwrap();
        job.wait().unwrap();
        fs::write(near.join(name), "newer").unwrap();
    }
    lan.heal();
    // It is committed after all that the mount had to send before.
    wait_for("the mount's return", PATIENCE, || {
        fs::create_dir(far.join("back")).ok()
    });
    for name in names {
        assert_eq!(fs::read(near.join(name)).unwrap(), b"newer", "{name}");
    }
}
