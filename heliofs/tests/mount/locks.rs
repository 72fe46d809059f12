//! fcntl and flock locks within a mount and across two.

use crate::support;

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use support::{Cluster, Mount, wait_for};

/// Leaves room for a slow machine, and is well below the 30 s after which a session ends and frees its locks.
const SOON: Duration = Duration::from_secs(10);

struct Two {
    a: Mount,
    b: Mount,
    _cluster: Cluster,
}

fn two(volume: &str) -> Two {
    two_with(volume, &[], &[])
}

fn two_with(volume: &str, flags: &[&str], node_flags: &[&str]) -> Two {
    let cluster = Cluster::with_dirs(1, |_, _| None, node_flags);
    cluster.format_file(volume, &[]);
    Two {
        a: Mount::of(&cluster, volume, flags),
        b: Mount::of(&cluster, volume, flags),
        _cluster: cluster,
    }
}

/// Python with the lock modules at hand: `f` is the open file.
fn python(script: &str, path: &Path) -> Command {
    let mut command = Command::new("python3");
    let opening = "import fcntl,os,sys,time\nf=os.open(sys.argv[1],os.O_RDWR)\n";
    command
        .args(["-c", &format!("{opening}{script}")])
        .arg(path);
    command.stdin(Stdio::null());
    command
}

fn succeeds(script: &str, path: &Path) {
    let output = python(script, path).output().unwrap();
    assert!(
        output.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// A process that holds a lock until it is killed.
struct Holder(Child);

impl Holder {
    fn of(lock: &str, path: &Path, scratch: &Path) -> Self {
        let mark = scratch.join(format!("held-{}", std::process::id()));
        let _ = fs::remove_file(&mark);
        let script = format!("{lock}\nopen('{}','w')\ntime.sleep(1000)", mark.display());
        let child = python(&script, path).spawn().unwrap();
        wait_for("the lock", Duration::from_secs(30), || {
            mark.exists().then_some(())
        });
        Self(child)
    }

    fn kill(mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

const REFUSED: &str =
    "\ntry:\n\tLOCK\n\tsys.exit('granted')\nexcept OSError as e: assert e.errno==11, e\n";

fn refused(lock: &str, path: &Path) {
    succeeds(&REFUSED.replace("LOCK", lock), path);
}

#[test]
#[ignore = "needs root and FUSE"]
fn locks_exclude_across_mounts_and_end_with_their_holder() {
    let two = two("locks");
    let scratch = support::scratch();
    fs::write(two.a.join("file"), b"x").unwrap();
    let (here, there) = (two.a.join("file"), two.b.join("file"));
    for (lock, try_lock) in [
        (
            "fcntl.flock(f,fcntl.LOCK_EX)",
            "fcntl.flock(f,fcntl.LOCK_EX|fcntl.LOCK_NB)",
        ),
        (
            "fcntl.lockf(f,fcntl.LOCK_EX)",
            "fcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB)",
        ),
    ] {
        let holder = Holder::of(lock, &here, scratch.path());
        refused(try_lock, &here);
        refused(try_lock, &there);
        holder.kill();
        wait_for("the end of the lock", SOON, || {
            python(try_lock, &there)
                .status()
                .unwrap()
                .success()
                .then_some(())
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn flock_and_fcntl_locks_ignore_each_other() {
    let two = two("kinds");
    let scratch = support::scratch();
    fs::write(two.a.join("file"), b"x").unwrap();
    let holder = Holder::of(
        "fcntl.flock(f,fcntl.LOCK_EX)",
        &two.a.join("file"),
        scratch.path(),
    );
    succeeds(
        "fcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB)",
        &two.a.join("file"),
    );
    succeeds(
        "fcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB)",
        &two.b.join("file"),
    );
    // One process may hold both on one file.
    succeeds(
        "fcntl.lockf(f,fcntl.LOCK_EX); fcntl.lockf(f,fcntl.LOCK_UN)",
        &two.b.join("file"),
    );
    holder.kill();
}

#[test]
#[ignore = "needs root and FUSE"]
fn ranges_are_split_and_tested() {
    let two = two("ranges");
    let scratch = support::scratch();
    fs::write(two.a.join("file"), b"x").unwrap();
    let hold = "fcntl.lockf(f,fcntl.LOCK_EX,100,0)\nfcntl.lockf(f,fcntl.LOCK_UN,10,50)\nfcntl.lockf(f,fcntl.LOCK_SH,100,200)";
    let holder = Holder::of(hold, &two.a.join("file"), scratch.path());
    let there = two.b.join("file");
    succeeds("fcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB,10,50)", &there);
    succeeds("fcntl.lockf(f,fcntl.LOCK_SH|fcntl.LOCK_NB,100,200)", &there);
    refused("fcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB,1,49)", &there);
    refused("fcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB,1,60)", &there);
    refused("fcntl.lockf(f,fcntl.LOCK_EX|fcntl.LOCK_NB,1,299)", &there);
    // F_GETLK names the lock in the way.
    let getlk = "import struct\n\
        q=struct.pack('hhqqi4x',fcntl.F_WRLCK,0,0,0,0)\n\
        t,w,s,l,p=struct.unpack('hhqqi4x',fcntl.fcntl(f,fcntl.F_GETLK,q))\n\
        assert (t,s,l)==(fcntl.F_WRLCK,0,50),(t,w,s,l,p)\n";
    succeeds(getlk, &there);
    holder.kill();
}

/// Waits until `child` sleeps in the system call with this number.
fn wait_until_in(call: libc::c_long, child: &mut Child) {
    wait_for("a blocked lock request", Duration::from_secs(60), || {
        assert_eq!(child.try_wait().unwrap(), None, "it did not wait");
        let current = fs::read_to_string(format!("/proc/{}/syscall", child.id())).unwrap();
        current.starts_with(&format!("{call} ")).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_blocked_lock_is_granted_in_time_and_can_be_interrupted() {
    let two = two("blocked");
    let scratch = support::scratch();
    fs::write(two.a.join("file"), b"x").unwrap();
    for (kind, call) in [("flock", libc::SYS_flock), ("lockf", libc::SYS_fcntl)] {
        let lock = format!("fcntl.{kind}(f,fcntl.LOCK_EX)");
        let free = format!("fcntl.{kind}(f,fcntl.LOCK_EX|fcntl.LOCK_NB)");
        let blocked = || {
            let mut child = python(&lock, &two.b.join("file")).spawn().unwrap();
            wait_until_in(call, &mut child);
            // It still waits after a later request of the same mount has had its response.
            refused(&free, &two.b.join("file"));
            wait_until_in(call, &mut child);
            child
        };
        let holder = Holder::of(&lock, &two.a.join("file"), scratch.path());
        let mut waiting = blocked();
        holder.kill();
        assert!(wait_for("the grant", SOON, || waiting.try_wait().unwrap()).success());

        let holder = Holder::of(&lock, &two.a.join("file"), scratch.path());
        for signal in [Signal::SIGINT, Signal::SIGKILL] {
            let mut waiting = blocked();
            kill(Pid::from_raw(waiting.id() as i32), signal).unwrap();
            let ended = wait_for("the interruption", SOON, || waiting.try_wait().unwrap());
            assert!(!ended.success(), "{signal}");
        }
        holder.kill();
        // Neither of them got it after all.
        wait_for("a free lock", SOON, || {
            python(&free, &two.a.join("file"))
                .status()
                .unwrap()
                .success()
                .then_some(())
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_circle_of_waiting_processes_is_a_deadlock() {
    let two = two("deadlock");
    fs::write(two.a.join("file"), b"x").unwrap();
    let scratch = support::scratch();
    let mark = |name: &str| scratch.path().join(name);
    let script = |mine: u32, other: u32, me: &str, they: &str| {
        format!(
            "fcntl.lockf(f,fcntl.LOCK_EX,1,{mine})\nopen('{}','w')\nwhile not os.path.exists('{}'): time.sleep(0.01)\n\
             try: fcntl.lockf(f,fcntl.LOCK_EX,1,{other})\nexcept OSError as e:\n\tsys.exit(e.errno)\n",
            mark(me).display(),
            mark(they).display()
        )
    };
    let mut first = python(&script(0, 1, "a", "b"), &two.a.join("file"))
        .spawn()
        .unwrap();
    let mut second = python(&script(1, 0, "b", "a"), &two.b.join("file"))
        .spawn()
        .unwrap();
    let codes = [first.wait().unwrap().code(), second.wait().unwrap().code()];
    assert!(
        codes.contains(&Some(35)),
        "EDEADLK for one of them: {codes:?}"
    );
    assert!(
        codes.contains(&Some(0)),
        "and the lock for the other: {codes:?}"
    );
}

/// `lock(f)` and `free(f)` by an open-file-description lock; Python has no function for these.
const OF_A_FILE: &str = "import struct\n\
    def setlk(f,kind): fcntl.fcntl(f,37,struct.pack('hhqqi4x',kind,0,0,0,0))\n\
    def lock(f): setlk(f,fcntl.F_WRLCK)\n";

const FLOCK: &str = "def lock(f): fcntl.flock(f,fcntl.LOCK_EX|fcntl.LOCK_NB)\n";

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_that_belongs_to_an_open_file_is_free_once_that_is_closed() {
    let two = two("closed");
    fs::write(two.a.join("image"), b"x").unwrap();
    // `f` stays open.
    let again = "for _ in range(200):\n\
        \tg=os.open(sys.argv[1],os.O_RDWR)\n\
        \tlock(g)\n\
        \tos.close(g)\n";
    for kind in [OF_A_FILE, FLOCK] {
        succeeds(&format!("{kind}{again}"), &two.a.join("image"));
        let there = two.b.join("image");
        wait_for("the end of the last one", SOON, || {
            let locked = python(&format!("{kind}lock(f)"), &there).status();
            locked.unwrap().success().then_some(())
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_that_belongs_to_an_open_file_lasts_until_its_last_descriptor_is_closed() {
    let two = two("descriptors");
    fs::write(two.a.join("image"), b"x").unwrap();
    let script = "g=os.open(sys.argv[1],os.O_RDWR)\n\
        lock(f)\n\
        h=os.dup(f)\n\
        os.close(f)\n\
        for _ in range(3):\n\
        \ttry: lock(g); sys.exit('granted')\n\
        \texcept BlockingIOError: pass\n\
        os.close(h)\n\
        lock(g)\n";
    for kind in [OF_A_FILE, FLOCK] {
        succeeds(&format!("{kind}{script}"), &two.a.join("image"));
    }
}

/// Waits, without a fork, until `path` exists; then goes on.
fn until(path: &Path) -> String {
    format!(
        "while not os.path.exists('{}'): time.sleep(0.01)\n",
        path.display()
    )
}

/// A machine that is moved or swaps stands still for longer than others wait for what it has written.
#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_stands_still_for_a_while_keeps_its_locks_and_its_open_files() {
    let two = two_with("pause", &["--deferred"], &[]);
    let scratch = support::scratch();
    let (here, there) = (two.a.join("guarded"), two.b.join("guarded"));
    fs::write(&here, b"0").unwrap();
    File::open(&here).unwrap().sync_all().unwrap();
    let (goes_on, told) = (scratch.path().join("goes-on"), scratch.path().join("told"));
    let hold = format!(
        "u=os.open(sys.argv[1]+'.tmp',os.O_RDWR|os.O_CREAT)\nos.write(u,b'still here')\nos.fsync(u)\nos.unlink(sys.argv[1]+'.tmp')\n\
         fcntl.flock(f,fcntl.LOCK_EX)\nopen('{}','w')\n{}\
         os.posix_fadvise(u,0,0,os.POSIX_FADV_DONTNEED)\nkept=os.pread(u,99,0)\nos.write(f,b'1')\nos.fsync(f)\n\
         open('{}.part','wb').write(kept)\nos.rename('{}.part','{}')\ntime.sleep(1000)",
        scratch.path().join("held").display(),
        until(&goes_on),
        told.display(),
        told.display(),
        told.display(),
    );
    let holder = Holder(python(&hold, &here).spawn().unwrap());
    wait_for("the lock", Duration::from_secs(30), || {
        scratch.path().join("held").exists().then_some(())
    });

    two.a.process.freeze();
    let try_lock = "fcntl.flock(f,fcntl.LOCK_EX|fcntl.LOCK_NB)";
    // The open alone waits until others are let in past the write lease.
    refused(try_lock, &there);
    assert_eq!(fs::read(&there).unwrap(), b"0");
    two.a.process.signal(Signal::SIGCONT);
    fs::write(&goes_on, b"").unwrap();
    let kept = wait_for("the open file", Duration::from_secs(30), || {
        fs::read(&told).ok()
    });
    assert_eq!(kept, b"still here");
    refused(try_lock, &there);
    assert_eq!(fs::read(&there).unwrap(), b"1");
    holder.kill();
    wait_for("the end of the lock", SOON, || {
        let tried = python(try_lock, &there).stderr(Stdio::null()).status();
        tried.unwrap().success().then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn who_gets_a_lock_finds_what_was_closed_before_it_was_given_up_though_that_mount_is_silent() {
    let cluster = Cluster::start();
    cluster.format_file("handed-on", &[]);
    let flags = ["--flush-age", "60s"];
    let (a, b) = (
        Mount::deferred(&cluster, "handed-on", &flags),
        cluster.mount("handed-on"),
    );
    for name in ["lock", "count"] {
        fs::write(a.join(name), b"0").unwrap();
    }
    let count = "c=os.open(sys.argv[1].replace('lock','count'),os.O_RDWR)\nn=int(os.read(c,9))\n\
                 os.pwrite(c,b'%d'%(n+1),0)\nos.close(c)\n";
    let ways = [
        ("fcntl.flock", "fcntl.flock(f,fcntl.LOCK_UN)"),
        ("fcntl.lockf", "fcntl.lockf(f,fcntl.LOCK_UN)"),
        // Those of flock(2) end a moment after that.
        ("fcntl.lockf", "os.close(f)"),
        ("fcntl.lockf", "os._exit(0)"),
    ];
    for (turn, (lock, unlock)) in ways.iter().enumerate() {
        let script = format!("{lock}(f,fcntl.LOCK_EX)\n{count}{unlock}");
        succeeds(&script, &a.join("lock"));
        a.process.freeze();
        let read = format!(
            "{lock}(f,fcntl.LOCK_EX)\n{count}assert n=={},n",
            2 * turn + 1
        );
        succeeds(&read, &b.join("lock"));
        a.process.signal(Signal::SIGCONT);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn who_has_lost_a_lock_is_told_by_every_call_until_he_closes_the_file() {
    let two = two_with("lost", &[], &["--session-timeout", "3s"]);
    let scratch = support::scratch();
    let (here, there) = (two.a.join("guarded"), two.b.join("guarded"));
    fs::write(&here, b"of nobody").unwrap();
    File::open(&here).unwrap().sync_all().unwrap();
    let (goes_on, told) = (scratch.path().join("goes-on"), scratch.path().join("told"));
    let hold = format!(
        "import errno\nfcntl.flock(f,fcntl.LOCK_EX)\nos.pwrite(f,b'under the lost lock',0)\nopen('{}','w')\n{}\
         def fails(call,*args):\n\ttry: call(*args)\n\texcept OSError as e: return e.errno==errno.EIO\n\treturn False\n\
         assert fails(os.pread,f,9,0) and fails(os.pwrite,f,b'late',0) and fails(os.fsync,f)\n\
         assert fails(os.ftruncate,f,0) and fails(fcntl.flock,f,fcntl.LOCK_EX) and fails(os.close,f)\n\
         f=os.open(sys.argv[1],os.O_RDWR)\nfcntl.flock(f,fcntl.LOCK_EX)\nassert os.pread(f,99,0)==b'of another'\nopen('{}','w')",
        scratch.path().join("held").display(),
        until(&goes_on),
        told.display(),
    );
    let mut holder = Holder(python(&hold, &here).spawn().unwrap());
    wait_for("the lock", Duration::from_secs(30), || {
        scratch.path().join("held").exists().then_some(())
    });
    two.a.process.freeze();
    let write = "fcntl.flock(f,fcntl.LOCK_EX)\nos.pwrite(f,b'of another',0)\nos.fsync(f)";
    succeeds(write, &there);
    two.a.process.signal(Signal::SIGCONT);
    wait_for("another session", Duration::from_secs(30), || {
        let log = two.a.process.log();
        log.contains("resumed with a new session").then_some(())
    });
    fs::write(&goes_on, b"").unwrap();
    assert!(holder.0.wait().unwrap().success());
    assert!(told.exists());
    assert_eq!(fs::read(&there).unwrap(), b"of another");
}

/// Runs `script` until the result is dropped.
fn holding(script: &str, path: &Path) -> Holder {
    Holder::of(script, path, support::scratch().path())
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_that_is_weakened_or_given_up_by_another_descriptor_leaves_nothing_unstored() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("weakened", &[]);
    let a = Mount::deferred(&cluster, "weakened", &["--flush-age", "60s"]);
    let b = cluster.mount("weakened");
    fs::write(b.join("guarded"), b"old").unwrap();
    // Open on both, so that nobody holds it.
    let there = holding("", &b.join("guarded"));
    let weaken =
        "fcntl.lockf(f,fcntl.LOCK_EX)\nos.pwrite(f,b'new',0)\nfcntl.lockf(f,fcntl.LOCK_SH)";
    let reader = holding(weaken, &a.join("guarded"));
    let read = "fcntl.lockf(f,fcntl.LOCK_SH)\nassert os.pread(f,9,0)==b'new'";
    succeeds(read, &b.join("guarded"));
    drop((reader, there));

    let unlock = "g=os.open(sys.argv[1],os.O_RDWR)\nfcntl.lockf(f,fcntl.LOCK_EX)\n\
                  with open(sys.argv[1]+'.data','w') as data: data.write('closed')\nfcntl.lockf(g,fcntl.LOCK_UN)";
    let _writer = holding(unlock, &a.join("guarded"));
    let mut a = a;
    a.process.kill();
    assert_eq!(fs::read(b.join("guarded.data")).unwrap(), b"closed");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_close_that_ends_a_lock_fails_when_the_data_is_not_stored() {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("unstored", &[]);
    let mount = Mount::deferred(&cluster, "unstored", &["--io-timeout", "1s"]);
    fs::write(mount.join("guarded"), b"").unwrap();
    let outage = support::outage::Outage::begin(&cluster.directory.join("bucket"));
    let script = "fcntl.lockf(f,fcntl.LOCK_EX)\nos.write(f,bytes(100000))\n\
                  try: os.close(f); sys.exit('closed')\nexcept OSError as e: assert e.errno==5, e";
    succeeds(script, &mount.join("guarded"));
    outage.end();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_copy_that_began_before_its_lock_was_lost_covers_nothing_of_the_next_holder() {
    let two = two_with("copied", &[], &["--session-timeout", "3s"]);
    let scratch = support::scratch();
    let (held, goes_on) = (scratch.path().join("held"), scratch.path().join("goes-on"));
    for name in ["guarded", "guarded.source"] {
        fs::write(two.a.join(name), [1; 100_000]).unwrap();
        File::open(two.a.join(name)).unwrap().sync_all().unwrap();
    }
    let copy = format!(
        "source=os.open(sys.argv[1]+'.source',os.O_RDONLY)\nfcntl.flock(f,fcntl.LOCK_EX)\nopen('{}','w')\n{}\
         try: os.copy_file_range(source,f,100000); sys.exit('copied')\nexcept OSError as e: assert e.errno==5, e",
        held.display(),
        until(&goes_on),
    );
    let mut holder = Holder(python(&copy, &two.a.join("guarded")).spawn().unwrap());
    wait_for("the lock", Duration::from_secs(30), || {
        held.exists().then_some(())
    });
    two.a.process.freeze();
    fs::write(&goes_on, b"").unwrap();
    let write = "fcntl.flock(f,fcntl.LOCK_EX)\nos.pwrite(f,b'of another',0)\nos.fsync(f)";
    succeeds(write, &two.b.join("guarded"));
    two.a.process.signal(Signal::SIGCONT);
    assert!(holder.0.wait().unwrap().success());
    assert!(
        fs::read(two.b.join("guarded"))
            .unwrap()
            .starts_with(b"of another")
    );
}
