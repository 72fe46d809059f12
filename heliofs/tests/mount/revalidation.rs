//! What the kernel has of a file after an open or a lock grant, without any help from `fstat`.

use std::process::Command;

use crate::support::cluster::run;
use crate::support::{self, Cluster, Mount};

const PRELUDE: &str = "
import ctypes, errno, fcntl, mmap, os, subprocess, sys, threading
a, b = (path + '/file' for path in sys.argv[1:3])
with open(a, 'wb') as f: f.write(b'1' * 100)
def lock(fd): fcntl.flock(fd, fcntl.LOCK_EX)
def unlock(fd): fcntl.flock(fd, fcntl.LOCK_UN)
def content(path):
    with open(path, 'rb') as f: return f.read()
";

fn python(script: &str, mounts: [&Mount; 2]) {
    let mut python = Command::new("python3");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, [PRELUDE, script].concat()).unwrap();
    python.arg(file.path());
    run(python.args(mounts.map(|it| &it.path))).success();
}

fn cluster() -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    cluster
}

/// Runs `script`, in which `a` and `b` are the paths of one file of 100 bytes on two mounts.
fn on_two_mounts(script: &str) {
    let cluster = cluster();
    python(script, [&cluster.mount("vol"), &cluster.mount("vol")]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_grant_gives_the_kernel_the_size_even_of_a_removed_file() {
    on_two_mounts(
        "
there, here = os.open(a, os.O_RDWR), os.open(b, os.O_RDWR | os.O_APPEND)
os.unlink(a)
for size in 10000, 50, 9000, 0, 4096:
    os.ftruncate(there, size)
    lock(here)
    assert os.sendfile(os.memfd_create('copy'), here, 0, 1 << 20) == size
    os.write(here, bytes(10) + b'end')
    assert os.lseek(here, 0, os.SEEK_CUR) == size + 13
    assert os.pread(here, 100, size) == bytes(10) + b'end'
    unlock(here)
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unlock_flushes_a_mapping_that_stays_mapped() {
    let cluster = cluster();
    python(
        "
users = []
for turn in range(20):
    # The first turn runs under a write delegation.
    if turn < 2:
        fd = os.open([a, b][turn], os.O_RDWR)
        users.append((fd, mmap.mmap(fd, 100)))
    fd, pages = users[turn % 2]
    fcntl.lockf(fd, fcntl.LOCK_EX, 1)
    assert pages[0] == ord('1') + turn, turn
    pages[0] += 1
    fcntl.lockf(fd, fcntl.LOCK_UN, 1)
",
        [&cluster.mount_deferred("vol"), &cluster.mount("vol")],
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_write_of_zeros_after_a_truncation_and_a_stat_is_accepted() {
    on_two_mounts(
        "
here, libc = os.open(b, os.O_RDWR), ctypes.CDLL(None)
for _ in range(5):
    os.truncate(a, 50)
    lock(here)
    onlooker = threading.Thread(target=os.fstat, args=[here])
    onlooker.start(), onlooker.join()
    # Python would repeat the call after EINTR.
    assert libc.pwrite(here, bytes(50), 50, 50) == 50
    unlock(here)
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_refresh_changes_nothing_about_the_file() {
    on_two_mounts(
        "
here, capability = os.open(b, os.O_RDWR), bytes([0, 0, 0, 2, 1] + [0] * 15)
os.truncate(a, 10)
os.chmod(a, 0o6755)
os.setxattr(a, 'security.capability', capability)
before = os.stat(a)
lock(here), unlock(here)
after = os.stat(b)
assert (after.st_mode, after.st_ctime_ns) == (before.st_mode, before.st_ctime_ns)
assert os.getxattr(b, 'security.capability') == capability
assert not os.path.exists(f'{sys.argv[2]}/{chr(126) * 256}/{after.st_ino}.0')
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_mode_takes_effect_beside_a_local_writer() {
    on_two_mounts(
        "
writer = subprocess.Popen(['sh', '-c', 'while echo; do :; done'], stdout=open(b, 'ab'))
os.chdir(sys.argv[2])
try:
    for _ in range(10):
        os.chmod(b, 0o666)
        os.chmod(a, 0o600)
        os.close(os.open(b, os.O_RDONLY))
        os.seteuid(65534)
        assert not os.access('file', os.R_OK, effective_ids=True)
        os.seteuid(0)
finally:
    writer.kill(), writer.wait()
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_root_and_an_open_directory_show_an_acl_that_was_set_without_a_session() {
    let cluster = cluster();
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    std::fs::create_dir(there.join("open")).unwrap();
    let open = std::fs::File::open(here.join("open")).unwrap();
    let have_acls = || {
        let (name, none) = ("system.posix_acl_access", &mut [0_u8; 0][..]);
        let of_root = rustix::fs::getxattr(&here.path, name, &mut *none);
        [of_root, rustix::fs::fgetxattr(&open, name, none)].map(|it| it.is_ok())
    };
    assert_eq!(have_acls(), [false; 2]);
    // The mount remembers for two seconds which attributes it has given to the kernel.
    std::thread::sleep(std::time::Duration::from_secs(2));
    super::fencing::lose_session(&cluster, &here);
    let mut setfacl = Command::new("setfacl");
    setfacl.args(["-m", "u:7:r", ".", "open"]);
    run(setfacl.current_dir(&there.path)).success();
    support::wait_for("both ACLs", super::vanishing::PATIENCE, || {
        (have_acls() == [true; 2]).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_was_renamed_without_a_session_shows_its_new_acl() {
    let cluster = cluster();
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    std::fs::write(there.join("before"), "").unwrap();
    let has_acl = |name| {
        let none = &mut [0_u8; 0][..];
        rustix::fs::getxattr(here.join(name), "system.posix_acl_access", none).is_ok()
    };
    assert!(!has_acl("before"));
    // The mount remembers for two seconds which attributes it has given to the kernel.
    std::thread::sleep(std::time::Duration::from_secs(2));
    super::fencing::lose_session(&cluster, &here);
    let mut change = Command::new("sh");
    change.args(["-c", "setfacl -m u:7:r before . && mv before after"]);
    run(change.current_dir(&there.path)).success();
    support::wait_for("the root's ACL", super::vanishing::PATIENCE, || {
        has_acl("").then_some(())
    });
    assert!(has_acl("after"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reader_sees_unlocked_appends_where_they_are_stored() {
    on_two_mounts(
        "
logs = [os.open(path, os.O_WRONLY | os.O_APPEND) for path in (a, b)]
reader, expected = os.open(b, os.O_RDONLY), content(b)
for turn in range(100):
    line = b'line %d;' % turn
    os.write(logs[turn % 2], line)
    os.fsync(logs[turn % 2])
    expected += line
    assert expected.startswith(os.pread(reader, 4096, 0)), turn
assert content(b) == expected
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_hidden_mount_follows_growth_and_rejects_a_lock_that_it_cannot_revalidate() {
    on_two_mounts(
        "
here = os.open(b, os.O_RDWR | os.O_APPEND)
subprocess.run(['mount', '-t', 'tmpfs', 'cover', sys.argv[2]], check=True)
try:
    os.truncate(a, 5000)
    lock(here)
    os.write(here, b'x')
    assert os.lseek(here, 0, os.SEEK_CUR) == 5001
    unlock(here)
    os.truncate(a, 10)
    try: lock(here)
    except OSError as error: assert error.errno == errno.ESTALE
    else: assert False, 'the lock was granted with the old size'
    fcntl.flock(os.open(a, os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
finally:
    subprocess.run(['umount', sys.argv[2]], check=True)
",
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_one_host_has_to_itself_keeps_its_pages_and_needs_no_probe() {
    let (cluster, address) = (
        cluster(),
        format!("127.0.0.1:{}", support::free_ports(1)[0]),
    );
    let mount = Mount::deferred(&cluster, "vol", &["--metrics", &address]);
    let script = "
# Beside a local reader, a writer may get no delegation.
reader = os.open(a, os.O_RDONLY)
for turn in range(200):
    with open(a, 'ab', 0) as f:
        lock(f), f.write(bytes(1000)), unlock(f)
    assert len(content(a)) == os.stat(a).st_size == 1100 + 1000 * turn
";
    python(script, [&mount, &mount]);
    // A busy machine may let the lease run out a few times.
    assert!(support::metric(&address, "heliofs_fuse_probes_total") < 20);
    assert!(support::metric(&address, "heliofs_fuse_read_bytes_total") < 5_000_000);
}

/// Runs its arguments under a seccomp filter that fails `close_range`, number 436, with EPERM.
const WITHOUT_CLOSE_RANGE: &str = "
import ctypes, errno, os, struct, sys
LOAD, IF_EQUAL, RETURN, FAIL, ALLOW = 0x20, 0x15, 6, 0x50000, 0x7fff0000
PR_SET_SECCOMP, FILTER = 22, 2
steps = (LOAD, 0, 0, 0), (IF_EQUAL, 0, 1, 436), (RETURN, 0, 0, FAIL | errno.EPERM), (RETURN, 0, 0, ALLOW)
code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *step) for step in steps))
program = struct.pack('HP', len(steps), ctypes.addressof(code))
assert ctypes.CDLL(None).prctl(PR_SET_SECCOMP, ctypes.c_ulong(FILTER), program) == 0
os.execv(sys.argv[1], sys.argv[1:])
";

#[test]
#[ignore = "needs root and FUSE"]
fn locks_revalidate_and_flush_in_a_sandbox_that_forbids_close_range() {
    let cluster = cluster();
    let sandbox = cluster.directory.join("sandbox.py");
    std::fs::write(&sandbox, WITHOUT_CLOSE_RANGE).unwrap();
    let confined = Mount::wrapped(
        &["python3", sandbox.to_str().unwrap()],
        &cluster,
        "vol",
        &[],
    );
    python(
        "
here = os.open(b, os.O_RDWR)
os.truncate(a, 50)
lock(here)
pages = mmap.mmap(here, 50)
pages[0] += 1
unlock(here)
assert content(a) == b'2' + b'1' * 49
",
        [&cluster.mount("vol"), &confined],
    );
    assert!(!confined.process.log().contains("cannot reach a file"));
}
