//! Data that is written through a mapping counts after the `close` of its descriptor, too.

use std::process::Command;
use std::time::Duration;

use super::appends::encrypted_cluster;
use super::vanishing::without_expiry;
use crate::support::{Cluster, Mount, Relay};

/// Python's `mmap` would keep a descriptor of its own. The upload limit makes a flush that nobody
/// waits for come too late.
const PRELUDE: &str = "
import ctypes, fcntl, os, sys
here, there = sys.argv[1:]
os.chdir(here)
libc, SIZE = ctypes.CDLL(None), 256 << 10
libc.mmap.restype = ctypes.POINTER(ctypes.c_char)
def write_mapped(name):
    fd = os.open(name, os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, SIZE)
    pages = libc.mmap(None, ctypes.c_size_t(SIZE), 3, 1, fd, ctypes.c_long(0))
    os.close(fd)
    ctypes.memset(pages, ord('x'), SIZE)
    return pages
def unmap(pages):
    assert libc.munmap(pages, ctypes.c_size_t(SIZE)) == 0
def check(name):
    assert open(f'{there}/{name}', 'rb').read() == b'x' * SIZE, name
";

pub(super) fn on_two_hosts(script: &str) {
    with_options("flush-age=60s,upload-limit=1M", script);
}

fn with_options(options: &str, script: &str) {
    let cluster = without_expiry(1);
    let here = Mount::of(&cluster, "vol", &["-o", options]);
    let there = cluster.mount("vol");
    let mut python = Command::new("python3");
    python.args(["-c", &format!("{PRELUDE}{script}")]);
    python.arg(&here.path).arg(&there.path);
    python.env("HELIOFS", crate::support::cluster::HELIOFS);
    assert!(python.status().unwrap().success());
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_next_holder_of_a_lock_file_sees_mapped_data() {
    on_two_hosts(
        "
lock = open('lock', 'w+')
fcntl.flock(lock, fcntl.LOCK_EX)
unmap(write_mapped('unmapped'))
fcntl.flock(lock, fcntl.LOCK_UN)
check('unmapped')
fcntl.lockf(lock, fcntl.LOCK_EX)
write_mapped('downgraded')
fcntl.lockf(lock, fcntl.LOCK_SH)
check('downgraded')
fcntl.lockf(lock, fcntl.LOCK_EX)
write_mapped('closed')
lock.close()
check('closed')
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn renames_and_links_publish_mapped_data() {
    on_two_hosts(
        "
write_mapped('a')
os.rename('a', 'renamed')
check('renamed')
write_mapped('b')
os.link('b', 'linked')
check('linked')
os.makedirs('tree/deep')
write_mapped('tree/deep/c')
os.rename('tree', 'moved')
check('moved/deep/c')
",
    );
}

/// On earlier kernels, `munmap` does not wait until the mount has the pages.
#[test]
#[ignore = "needs root, FUSE and Linux 6.18"]
fn a_directory_sync_covers_unmapped_data() {
    on_two_hosts(
        "
unmap(write_mapped('unmapped'))
os.fsync(os.open('.', os.O_RDONLY))
check('unmapped')
",
    );
}

#[test]
#[ignore = "needs root, FUSE and Linux 6.18"]
fn renames_links_and_truncations_of_another_host_wait_for_unmapped_data() {
    on_two_hosts(
        "
def unmapped(name):
    unmap(write_mapped(name))
    return f'{there}/{name}'
def is_committed(name):
    return os.stat(f'{there}/{name}').st_blocks * 512 == SIZE
os.rename(unmapped('a'), f'{there}/renamed')
assert is_committed('renamed')
os.link(unmapped('b'), f'{there}/linked')
assert is_committed('linked')
os.makedirs('tree/deep')
unmapped('tree/deep/c')
os.rename(f'{there}/tree', f'{there}/moved')
assert is_committed('moved/deep/c')
os.setxattr(unmapped('program'), 'security.capability', bytes([1, 0, 0, 2, 1]) + bytes(15))
assert is_committed('program') and os.getxattr(f'{there}/program', 'security.capability')
os.truncate(unmapped('cut'), 1)
assert open(f'{there}/cut', 'rb').read() == b'x'
",
    );
}

#[test]
#[ignore = "needs root, FUSE and Linux 6.18"]
fn another_host_cannot_publish_data_that_does_not_fit_but_can_replace_it() {
    on_two_hosts(
        "
import errno, subprocess
os.mkdir('team')
subprocess.run([os.environ['HELIOFS'], 'quota', 'set', 'team', '--capacity', '128K'], check=True)
with open('team/final', 'w') as final:
    final.write('good')
unmap(write_mapped('team/next'))
for publish, name in (os.rename, 'final'), (os.link, 'linked'):
    try:
        publish(f'{there}/team/next', f'{there}/team/{name}')
        sys.exit(f'{publish} has succeeded')
    except OSError as error:
        assert error.errno == errno.EDQUOT, error
assert open(f'{there}/team/final').read() == 'good'
with open(f'{there}/team/next', 'w') as again:
    again.write('small')
assert open(f'{there}/team/next').read() == 'small'
assert open('team/next').read() == 'small'
",
    );
}

/// Each flush outlasts the 3 seconds after which the leader postpones a command.
#[test]
#[ignore = "needs root, FUSE and Linux 6.18"]
fn a_rename_succeeds_beside_another_hosts_mappings_that_never_stop_coming() {
    on_two_hosts(
        "
import threading, time
fd, done = os.open('out', os.O_RDWR | os.O_CREAT), threading.Event()
os.ftruncate(fd, 1 << 30)
def store(offset, size):
    pages = libc.mmap(None, ctypes.c_size_t(size), 3, 1, fd, ctypes.c_long(offset))
    ctypes.memset(pages, ord('x'), size)
    assert libc.munmap(pages, ctypes.c_size_t(size)) == 0
def keep_storing(offset):
    while not done.wait(0.2):
        store(offset, SIZE)
        offset += SIZE
store(0, 20 * SIZE)
threading.Thread(target=keep_storing, args=(20 * SIZE,), daemon=True).start()
os.rename(f'{there}/out', f'{there}/renamed')
done.set()
assert os.stat(f'{there}/renamed').st_blocks * 512 >= 20 * SIZE
",
    );
}

#[test]
#[ignore = "needs root, FUSE and Linux 6.18"]
fn a_time_and_a_capability_that_are_set_after_mapped_stores_stay() {
    on_two_hosts(
        "
CAPABILITY = bytes([1, 0, 0, 2, 0, 32]) + bytes(14)
pages = write_mapped('dated')
os.utime('dated', (1000, 1000))
unmap(pages)
check('dated')
assert os.stat(f'{there}/dated').st_mtime == 1000
pages = write_mapped('capable')
os.setxattr('capable', 'security.capability', CAPABILITY)
unmap(pages)
check('capable')
assert os.getxattr(f'{there}/capable', 'security.capability') == CAPABILITY
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn unlocks_share_one_process_and_commit_only_the_changed_sectors() {
    const SCRIPT: &str = "
import fcntl, glob, mmap, os, random, sys
here, there, worker, hosts = sys.argv[1:]
files = [open(f'{it}/index', 'r+b', 0) for it in (here, there)[:int(hosts)]]
pages = [mmap.mmap(it.fileno(), 0) for it in files]
expected, children = bytearray(pages[0]), set()
for turn in range(200):
    # The first host also has to write what it has written before, over the second one's change.
    host = int(hosts == '2' and turn % 10 == 9)
    fcntl.lockf(files[host], fcntl.LOCK_EX)
    assert pages[host][:] == expected, turn
    for at in (0, random.randrange(len(expected))):
        pages[host][at] = expected[at] = host
    pages[host][9000] = expected[9000] = turn
    fcntl.lockf(files[host], fcntl.LOCK_UN)
    for path in glob.glob(f'/proc/{worker}/task/*/children'):
        try: children.update(open(path).read().split())
        except OSError: pass
assert open(f'{there}/index', 'rb').read() == expected
assert 0 < len(children) < 10, children
";
    let (cluster, key) = encrypted_cluster("secret");
    cluster.format_file("plain", &[]);
    for (volume, flags) in [("plain", &[][..]), ("secret", &["--passphrase-file", &key])] {
        let link = Relay::start(&cluster.nodes[0].address(), Duration::ZERO);
        let url = format!("helio://{}/{volume}", link.address());
        let here = Mount::at(&url, &cluster.token_file, None, flags);
        let there = Mount::of(&cluster, volume, flags);
        std::fs::write(here.join("index"), [7; 32 << 10]).unwrap();
        let traffic = ["1", "2"].map(|hosts| {
            let (before, mut python) = (link.passed(), Command::new("python3"));
            python.args(["-c", SCRIPT]).arg(&here.path).arg(&there.path);
            python.args([&here.worker().to_string(), hosts]);
            assert!(python.status().unwrap().success());
            link.passed() - before
        });
        // Whole pages would be over 2 MiB.
        assert!((100 << 10..1 << 20).contains(&traffic[0]), "{traffic:?}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mapped_store_of_the_former_bytes_replaces_a_change_that_its_host_has_not_heard_of() {
    const SCRIPT: &str = "
import fcntl, mmap, os, sys
far, near = (open(f'{it}/state', 'r+b', 0) for it in sys.argv[1:])
pages = mmap.mmap(far.fileno(), 0)
for turn in range(3):
    fcntl.lockf(far, fcntl.LOCK_EX, 1, 2048)
    assert pages[:4] == b'idle'
    os.pwrite(near.fileno(), b'busy', 0)
    os.fsync(near)
    pages[:4] = b'idle'
    fcntl.lockf(far, fcntl.LOCK_UN, 1, 2048)
    assert open(near.name, 'rb').read(4) == b'idle', turn
";
    let cluster = without_expiry(1);
    let link = Relay::start(&cluster.nodes[0].address(), Duration::from_millis(40));
    let url = format!("helio://{}/vol", link.address());
    let (far, near) = (
        Mount::at(&url, &cluster.token_file, None, &[]),
        cluster.mount("vol"),
    );
    std::fs::write(near.join("state"), "idle".repeat(1024)).unwrap();
    let mut python = Command::new("python3");
    python.args(["-c", SCRIPT]).arg(&far.path).arg(&near.path);
    assert!(python.status().unwrap().success());
}

/// Each rename drops the pages of the files below it that may be mapped.
#[test]
#[ignore = "needs root and FUSE"]
fn a_program_reads_its_own_writes_while_their_pages_are_dropped() {
    on_two_hosts(
        "
import threading
os.mkdir('0')
fd, done = os.open('0/file', os.O_RDWR | os.O_CREAT), threading.Event()
def read():
    while not done.is_set():
        os.pread(fd, 64, 0)
def rename():
    for n in range(300):
        os.rename(str(n), str(n + 1))
    done.set()
for work in read, read, rename:
    threading.Thread(target=work, daemon=True).start()
n = 0
while not done.is_set():
    n += 1
    data = n.to_bytes(8, 'big') * 4096
    os.pwrite(fd, data, 0)
    assert os.pread(fd, len(data), 0) == data, n
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unlock_stores_the_mapped_pages_although_its_probe_is_killed() {
    const SCRIPT: &str = "
import concurrent.futures, fcntl, glob, mmap, os, signal, sys, time
here, there, worker, receive = sys.argv[1:]
file = open(f'{here}/index', 'r+b', 0)
pages = mmap.mmap(file.fileno(), 0)
def change(value):
    fcntl.lockf(file, fcntl.LOCK_EX)
    pages[0] = value
def unlock(): fcntl.lockf(file, fcntl.LOCK_UN)
def read(path):
    try: return open(path).read()
    except OSError: return ''
def freeze_probes():
    lists = glob.glob(f'/proc/{worker}/task/*/children')
    for pid in map(int, ' '.join(map(read, lists)).split()):
        try: os.kill(pid, signal.SIGSTOP)
        except ProcessLookupError: continue
        yield pid
def is_waiting():
    threads = glob.glob(f'/proc/{worker}/task/*/syscall')
    return any(read(it).startswith(f'{receive} ') for it in threads)
# A probe exits when it is idle, so there may be none.
probes = []
while not probes:
    change(1), unlock(), change(2)
    probes = list(freeze_probes())
unlocked = concurrent.futures.ThreadPoolExecutor().submit(unlock)
while not (unlocked.done() or is_waiting()): time.sleep(0.01)
for pid in probes: os.kill(pid, signal.SIGKILL)
unlocked.result()
assert open(f'{there}/index', 'rb').read(1) == bytes([2])
";
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("probes", &[]);
    let [here, there] = [(); 2].map(|()| cluster.mount("probes"));
    std::fs::write(here.join("index"), [0; 4096]).unwrap();
    let mut python = Command::new("python3");
    python.args(["-c", SCRIPT]).arg(&here.path).arg(&there.path);
    python.args([here.worker().to_string(), libc::SYS_recvfrom.to_string()]);
    assert!(python.status().unwrap().success());
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_that_truncates_discards_the_changes_of_a_mapping() {
    on_two_hosts(
        "
import mmap
with open('file', 'wb') as file:
    file.write(bytes(40000))
file = open('file', 'r+b')
pages = mmap.mmap(file.fileno(), 0)
with open(f'{there}/file', 'r+b') as theirs:
    theirs.write(b'zz')
os.stat('file')
pages[:] = b'D' * 40000
with open('file', 'wb') as again:
    again.write(b'new')
pages.close()
file.close()
for place in here, there:
    assert open(f'{place}/file', 'rb').read() == b'new', place
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mapped_page_that_is_rejected_blocks_its_file() {
    with_options(
        "buffer-size=32M",
        "
import errno, json, mmap, subprocess
heliofs = lambda *words: subprocess.check_output([os.environ['HELIOFS'], *words])
os.mkdir('team')
heliofs('quota', 'set', 'team', '--capacity', '1M')
file = open('team/out', 'w+b')
file.truncate(64 << 20)
pages = mmap.mmap(file.fileno(), 0)
for start in range(0, len(pages), 1 << 20):
    pages[start : start + (1 << 20)] = b'x' * (1 << 20)
    try:
        pages.flush()
    except OSError as error:
        assert error.errno in (errno.EDQUOT, errno.EIO), error
    losses = json.loads(heliofs('losses', '.', '--json'))['losses']
    if losses:
        break
assert [(it['path'], it['reason'], it['blocked']) for it in losses] == [('/team/out', 'no_space', True)]
os.unlink('team/out')
",
    );
}

#[test]
#[ignore = "needs root, FUSE and Linux 6.18"]
fn an_unmount_names_mapped_data_that_does_not_fit() {
    on_two_hosts(
        "
import subprocess
heliofs = lambda *words: subprocess.run([os.environ['HELIOFS'], *words], capture_output=True, text=True)
os.mkdir('team')
assert heliofs('quota', 'set', 'team', '--capacity', '128K').returncode == 0
unmap(write_mapped('team/out'))
# The release has tried to flush the pages once they make an open fail. No program got that error.
import contextlib, time
deadline = time.time() + 60
with contextlib.suppress(OSError):
    while time.time() < deadline:
        open('team/out').close()
os.chdir('/')
said = heliofs('umount', here, '--timeout', '3s')
assert said.returncode == 1 and 'team/out' in said.stderr, said
# As the CSI driver ends a mount.
said = heliofs('umount', here, '--flush', '--force')
assert said.returncode == 1 and 'team/out' in said.stderr and not os.path.ismount(here), said
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mapping_reaches_what_another_host_has_appended() {
    on_two_hosts(
        "
import time
with open('file', 'wb') as file:
    file.write(bytes(100))
fd = os.open('file', os.O_RDWR)
pages = libc.mmap(None, ctypes.c_size_t(4096), 3, 1, fd, ctypes.c_long(0))
with open(f'{there}/file', 'ab') as theirs:
    theirs.write(b'x' * 2900)
def cached_size():
    found = ctypes.create_string_buffer(256)
    assert libc.statx(fd, b'', 0x1000 | 0x4000, 0x200, found) == 0  # EMPTY_PATH, DONT_SYNC, SIZE
    return int.from_bytes(found[40:48], sys.byteorder)
deadline = time.time() + 60
while cached_size() != 3000:
    assert time.time() < deadline
    time.sleep(0.01)
pages[2000] = b'!'
assert libc.msync(pages, ctypes.c_size_t(4096), 4) == 0
assert open(f'{there}/file', 'rb').read()[1999:2002] == b'x!x'
",
    );
}
