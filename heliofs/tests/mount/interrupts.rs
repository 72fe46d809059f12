//! Signals end calls that wait for the cluster, the bucket or a lock, and nothing is lost by it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;

use crate::support::outage::Outage;
use crate::support::{Cluster, Mount, Process, scratch, wait_for};

/// Shorter than every timeout of the mount, so only an interrupt can end a call within it.
const PATIENCE: Duration = Duration::from_secs(20);

/// `c` calls libc directly, because Python hides EINTR by retrying.
const PRELUDE: &str = "
import ctypes, errno, fcntl, mmap, os, signal, sys, termios, time
libc = ctypes.CDLL(None, use_errno=True)
def c(name, *args): return ctypes.get_errno() if getattr(libc, name)(*args) < 0 else 0
def handle(number): signal.signal(number, lambda *_: None)
def dirty(name):
    f = os.open(name, os.O_RDWR | os.O_CREAT)
    os.write(f, b'x' * 100000)
    return f
signal.signal(signal.SIGINT, signal.default_int_handler)
# Only in the foreground of a terminal is SIGINT taken for Ctrl-C.
if os.getpgrp() == os.getpid():
    os.setpgid(0, os.getpgid(os.getppid()))
os.setsid()
terminal = os.openpty()[1]
fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
os.chdir(sys.argv[1])
";

/// A Python program that works in a mount.
struct Program {
    process: Process,
    scratch: tempfile::TempDir,
}

impl Program {
    /// Runs `setup`, and stops before `calls`.
    fn prepare(mount: &Mount, setup: &str, calls: &str) -> Self {
        let scratch = scratch();
        let (script, log) = (scratch.path().join("run.py"), scratch.path().join("log"));
        let pause = "print('ready')\nwhile not os.path.exists(sys.argv[2]): time.sleep(.01)";
        fs::write(&script, [PRELUDE, setup, pause, calls].join("\n")).unwrap();
        let process = Process::start(calls, &log, Path::new("python3"), |command| {
            command
                .arg("-u")
                .args([&script, &mount.path, &scratch.path().join("go")]);
        });
        process.wait_for_line("ready");
        Self { process, scratch }
    }

    fn blocked(mount: &Mount, setup: &str, calls: &str) -> Self {
        let mut program = Self::prepare(mount, setup, calls);
        program.block();
        program
    }

    /// Lets it go on until it stays in one request to the mount.
    fn block(&mut self) {
        fs::write(self.scratch.path().join("go"), "").unwrap();
        let pid = self.process.pid();
        let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
        let (mut last, mut unchanged) = (String::new(), 0);
        wait_for("a blocked call", PATIENCE, || {
            assert!(self.process.ended().is_none(), "{}", self.process.log());
            let status = read("status");
            let switches = status.split_once("voluntary_ctxt")?.1;
            let waits = ["request_wait", "fuse", "folio_wait"]
                .iter()
                .any(|it| read("wchan").contains(it));
            unchanged = if waits && switches == last {
                unchanged + 1
            } else {
                0
            };
            switches.clone_into(&mut last);
            (unchanged >= 10).then_some(())
        });
    }

    fn dies_of(mut self, signal: Signal) {
        self.process.signal(signal);
        let ended = self.process.wait(PATIENCE);
        assert_eq!(ended.code(), None, "{}", self.process.log());
    }

    /// Sends Ctrl-C, and waits until the program says that its call has failed.
    fn interrupt(&self) {
        self.process.signal(Signal::SIGINT);
        self.process.wait_for_line("interrupted");
    }

    fn succeeds(mut self) {
        let ended = self.process.wait(PATIENCE * 3);
        assert!(ended.success(), "{}", self.process.log());
    }
}

fn start(flags: &[&str]) -> (Cluster, Mount) {
    crate::support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("signals", &[]);
    let flags = [&["--io-timeout", "300s"], flags].concat();
    let mount = Mount::of(&cluster, "signals", &flags);
    (cluster, mount)
}

fn outage(cluster: &Cluster) -> Outage {
    Outage::begin(&cluster.directory.join("bucket/signals"))
}

fn node(cluster: &Cluster) -> &Process {
    cluster.nodes[0].process.as_ref().unwrap()
}

#[test]
#[ignore = "needs root and FUSE"]
fn calls_that_wait_for_the_cluster_end_on_sigkill_and_ctrl_c() {
    let (cluster, writer) = start(&[]);
    fs::write(writer.join("file"), [7; 100_000]).unwrap();
    let mount = cluster.mount("signals");
    let setup = "f = os.open('file', os.O_RDWR | os.O_DIRECT); d = os.open('.', 0)";
    let calls = [
        ("os.fchmod(f, 0o600)", Signal::SIGKILL),
        ("os.stat('missing')", Signal::SIGINT),
        ("os.statvfs(f)", Signal::SIGTERM),
        (
            "fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB)",
            Signal::SIGINT,
        ),
        ("os.fstat(f)", Signal::SIGKILL),
        ("os.listdir(d)", Signal::SIGKILL),
        ("os.readv(f, [mmap.mmap(-1, 4096)])", Signal::SIGINT),
        ("open('file')", Signal::SIGINT),
    ];
    let programs = calls.map(|(call, signal)| (Program::prepare(&mount, setup, call), signal));
    node(&cluster).freeze();
    for (mut program, signal) in programs {
        program.block();
        program.dies_of(signal);
    }
    node(&cluster).signal(Signal::SIGCONT);
    assert_eq!(fs::read(mount.join("file")).unwrap(), [7; 100_000]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn many_reads_that_wait_for_the_bucket_do_not_delay_the_end_of_a_lock() {
    let (cluster, writer) = start(&[]);
    for name in 0..200 {
        fs::write(writer.join(name.to_string()), [7; 300 << 10]).unwrap();
    }
    let mount = cluster.mount("signals");
    let outage = outage(&cluster);
    let setup = "
import threading
lock = os.open('lock', os.O_RDWR | os.O_CREAT)
fcntl.flock(lock, fcntl.LOCK_EX)
files = [os.open(str(name), os.O_RDONLY) for name in range(200)]
readers = [threading.Thread(target=os.read, args=(it, 128 << 10)) for it in files]
[it.start() for it in readers]
def waits(reader):
    channel = open(f'/proc/self/task/{reader.native_id}/wchan').read()
    return any(it in channel for it in ('folio', 'fuse', 'request_wait', 'wait_on_page'))
while not all(map(waits, readers)): time.sleep(.01)
os.close(lock)";
    let mut readers = Program::prepare(&mount, setup, "");
    Program::prepare(
        &writer,
        "fcntl.flock(os.open('lock', 0), fcntl.LOCK_EX)",
        "",
    );
    outage.end();
    fs::write(readers.scratch.path().join("go"), "").unwrap();
    assert!(readers.process.wait(PATIENCE * 3).success());
}

#[test]
#[ignore = "needs root and FUSE"]
fn harmless_signals_cause_no_eintr_and_do_not_hide_a_later_sigkill() {
    let (cluster, mount) = start(&[]);
    let outage = outage(&cluster);
    let setup = "
for name in 'URG', 'CHLD', 'ALRM', 'PROF', 'TERM', 'QUIT': handle(getattr(signal, 'SIG' + name))
f = dirty(str(os.getpid()))";
    let [patient, killed, stopped] = [(); 3].map(|()| {
        let program = Program::blocked(&mount, setup, "assert c('fsync', f) == 0");
        for signal in [
            Signal::SIGURG,
            Signal::SIGCHLD,
            Signal::SIGALRM,
            Signal::SIGPROF,
            Signal::SIGTERM,
            Signal::SIGQUIT,
        ] {
            program.process.signal(signal);
        }
        program
    });
    // This one came last, so the grace periods of the others are over when it ends.
    stopped.dies_of(Signal::SIGINT);
    killed.dies_of(Signal::SIGKILL);
    outage.end();
    patient.succeeds();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_killed_close_stores_the_data_and_then_releases_the_locks() {
    let (cluster, mount) = start(&[]);
    let other = cluster.mount("signals");
    fs::write(mount.join("file"), "").unwrap();
    let open = "f = os.open('file', os.O_RDWR)";
    let lock = "fcntl.lockf(f, fcntl.LOCK_EX); fcntl.flock(f, fcntl.LOCK_EX)";
    let read = format!("{lock}; assert os.read(f, 200000) == b'x' * 100000");
    let mut next = Program::prepare(&other, open, &read);
    let outage = outage(&cluster);
    let write = format!("{open}; {lock}; os.write(f, b'x' * 100000)");
    Program::blocked(&mount, &write, "os.close(f)").dies_of(Signal::SIGKILL);
    next.block();
    outage.end();
    next.succeeds();
}

#[test]
#[ignore = "needs root and FUSE"]
fn ctrl_c_does_not_fail_the_write_of_a_program_that_handles_it() {
    let (cluster, mount) = start(&["--buffer-size", "4M"]);
    let outage = outage(&cluster);
    let sync = "assert c('fsync', f) == errno.EINTR; print('interrupted')";
    let mut later = Program::prepare(&mount, "handle(signal.SIGINT); f = dirty('other')", sync);
    let setup = "handle(signal.SIGINT); f = os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND)";
    let append = "
for n in range(100):
    assert c('write', f, bytes([n]) * 65536, 65536) == 0
os.fsync(f)";
    let program = Program::blocked(&mount, setup, append);
    program.process.signal(Signal::SIGINT);
    later.block();
    later.interrupt();
    outage.end();
    program.succeeds();
    let expected: Vec<u8> = (0..100).flat_map(|n| [n; 65536]).collect();
    assert!(fs::read(cluster.mount("signals").join("log")).unwrap() == expected);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_interrupted_rename_that_waits_for_another_host_has_no_effect() {
    let (cluster, mount) = start(&[]);
    fs::create_dir(mount.join("elsewhere")).unwrap();
    let other = Mount::deferred(&cluster, "signals", &["--io-timeout", "300s"]);
    fs::write(mount.join("part"), [b'p'; 100_000]).unwrap();
    fs::File::open(&mount.path).unwrap().sync_all().unwrap();
    let outage = outage(&cluster);
    // The rename reaches the leader, where it waits for this writer.
    let writer = Program::blocked(&other, "f = dirty('file')", "os.fsync(f)");
    let calls = "
assert c('rename', b'part', b'file') == errno.EINTR
print('interrupted')
os.mkdir('elsewhere/done')
assert open('file').read(1) == 'x'";
    let mut program = Program::blocked(&mount, "handle(signal.SIGINT)", calls);
    program.interrupt();
    program.block();
    outage.end();
    program.succeeds();
    writer.succeeds();
    assert_eq!(fs::read(mount.join("file")).unwrap(), [b'x'; 100_000]);
    assert_eq!(fs::read(mount.join("part")).unwrap(), [b'p'; 100_000]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rename_that_is_killed_before_its_upload_has_no_effect() {
    let (cluster, mount) = start(&[]);
    fs::create_dir(mount.join("work")).unwrap();
    let outage = outage(&cluster);
    let calls = "assert os.getcwd().endswith('/work'); os.fsync(f)";
    let mut writer = Program::prepare(&mount, "os.chdir('work'); f = dirty('part')", calls);
    for call in [
        "os.rename('work/part', 'file')",
        "os.link('work/part', 'file')",
        "os.rename('work', 'done')",
    ] {
        Program::blocked(&mount, "", call).dies_of(Signal::SIGKILL);
    }
    writer.block();
    assert_eq!(fs::read_dir(&mount.path).unwrap().count(), 1);
    outage.end();
    writer.succeeds();
    assert_eq!(fs::read(mount.join("work/part")).unwrap(), [b'x'; 100_000]);
    assert!(!mount.join("file").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_handled_signal_does_not_repeat_a_synchronous_append() {
    let (cluster, mount) = start(&[]);
    let outage = outage(&cluster);
    let sync = "assert c('fsync', f) == errno.EINTR; print('interrupted')";
    let mut later = Program::prepare(&mount, "handle(signal.SIGINT); f = dirty('other')", sync);
    let setup = "
handle(signal.SIGINT)
f = os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_SYNC)";
    let program = Program::blocked(&mount, setup, "os.write(f, b'x' * 10000)");
    program.process.signal(Signal::SIGINT);
    // It begins later, so the grace period of the append is over when it is interrupted.
    later.block();
    later.interrupt();
    outage.end();
    program.succeeds();
    later.succeeds();
    assert_eq!(fs::read(mount.join("log")).unwrap().len(), 10_000);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_daemon_that_handles_sigint_gets_no_eintr() {
    let (cluster, mount) = start(&[]);
    let outage = outage(&cluster);
    let dirty = |name| format!("handle(signal.SIGINT); f = dirty('{name}')");
    let detach = "handle(signal.SIGHUP); fcntl.ioctl(terminal, termios.TIOCNOTTY)";
    let sync = "assert c('fsync', f) == 0";
    let mut daemon = Program::prepare(&mount, &format!("{detach}; {}", dirty("log")), sync);
    let mut later = Program::prepare(
        &mount,
        &dirty("other"),
        "c('fsync', f); print('interrupted')",
    );
    daemon.block();
    daemon.process.signal(Signal::SIGINT);
    later.block();
    later.interrupt();
    outage.end();
    daemon.succeeds();
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_exchange_that_a_retry_would_undo_ignores_a_handled_signal() {
    let (cluster, mount) = start(&[]);
    fs::write(mount.join("old"), "old").unwrap();
    let outage = outage(&cluster);
    let mut later = Program::prepare(&mount, "f = dirty('other')", "os.fsync(f)");
    let exchange = "assert c('renameat2', -100, b'new', -100, b'old', 2) == 0";
    let program = Program::blocked(&mount, "handle(signal.SIGINT); dirty('new')", exchange);
    program.process.signal(Signal::SIGINT);
    later.block();
    later.dies_of(Signal::SIGINT);
    outage.end();
    program.succeeds();
    assert_eq!(fs::read(mount.join("new")).unwrap(), b"old");
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_interrupted_change_that_waits_for_an_upload_has_no_effect() {
    let (cluster, mount) = start(&[]);
    let outage = outage(&cluster);
    let setup =
        "handle(signal.SIGINT); f = dirty('file'); pages = mmap.mmap(f, 4096, prot=mmap.PROT_READ)";
    let punch = "
assert pages[0] != 0
assert c('fallocate', f, 3, ctypes.c_long(0), ctypes.c_long(4096)) == errno.EINTR
print('interrupted')
os.fsync(f)
os.fchmod(f, 0o600)
assert pages[0] != 0 and os.pread(f, 1, 0) == b'x'";
    let program = Program::blocked(&mount, setup, punch);
    program.interrupt();
    outage.end();
    program.succeeds();
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_abandoned_open_neither_truncates_nor_keeps_a_file() {
    let (cluster, mount) = start(&["--deferred"]);
    let other = cluster.mount("signals");
    let free = || statvfs(&other.path).unwrap().files_free();
    let before = free();
    let outage = outage(&cluster);
    let writer = Program::blocked(&mount, "f = dirty('file')", "os.fsync(f)");
    Program::blocked(&other, "", "open('file')").dies_of(Signal::SIGKILL);
    Program::blocked(&other, "", "open('file', 'w')").dies_of(Signal::SIGKILL);
    outage.end();
    writer.succeeds();
    assert_eq!(fs::read(other.join("file")).unwrap().len(), 100_000);
    fs::remove_file(other.join("file")).unwrap();
    wait_for("the reaper", PATIENCE, || (free() == before).then_some(()));
}

#[test]
#[ignore = "needs root and FUSE"]
fn callers_outside_the_pid_namespace_of_the_mount_are_interrupted_only_in_lock_waits() {
    let (cluster, mount) = start(&[]);
    let unshare = ["unshare", "--pid", "--fork", "--kill-child"];
    let hidden = Mount::wrapped(&unshare, &cluster, "signals", &[]);
    let open = "f = os.open('file', os.O_RDWR | os.O_CREAT); handle(signal.SIGALRM)";
    let lock = "assert c('flock', f, fcntl.LOCK_EX) == 0";
    let holder = Program::prepare(&mount, &format!("{open}; {lock}"), "");
    let restart = format!("{open}; signal.siginterrupt(signal.SIGALRM, False)");
    let restarted = Program::blocked(&hidden, &restart, lock);
    restarted.process.signal(Signal::SIGALRM);
    Program::blocked(&hidden, open, lock).dies_of(Signal::SIGKILL);
    let timed = Program::blocked(
        &hidden,
        open,
        "assert c('flock', f, fcntl.LOCK_EX) == errno.EINTR",
    );
    timed.process.signal(Signal::SIGALRM);
    timed.succeeds();
    holder.dies_of(Signal::SIGKILL);
    restarted.succeeds();
    // No interrupted request has left a lock behind.
    Program::prepare(&mount, &format!("{open}; {lock}"), "").dies_of(Signal::SIGKILL);

    let outage = outage(&cluster);
    let setup = "handle(signal.SIGCHLD); f = dirty('checkpoint')";
    let mut sync = Program::blocked(&hidden, setup, "assert c('fsync', f) == 0");
    sync.process.signal(Signal::SIGCHLD);
    // The outage lasts much longer than any grace period.
    std::thread::sleep(Duration::from_secs(6));
    sync.block();
    outage.end();
    sync.succeeds();
}
