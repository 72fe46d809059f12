//! Many upgrades in a row, under programs that check their own data.

use std::fs::{self, File};
use std::time::Duration;

use super::{VOLUME, cluster, is_locked, lock_waiter, upgrade};
use crate::support::{Process, short_or_long, tools, wait_for};

const ROUND_MAX: Duration = Duration::from_secs(180);

/// Each of these programs prints a line per round, and ends when the file `$STOP` exists.
const FSX: &str = r#"
for ((round = 1; ; round++)); do
    "$FSX" -q -f "$FSX_CONFIG" -N 100 -S $round -P "${STOP%/*}" fsx-file
    echo round
    [ ! -e "$STOP" ] || exit 0
done"#;

const GIT: &str = r#"
export GIT_CONFIG_GLOBAL=/dev/null
git init -q repository && cd repository
git config user.name test && git config user.email test@example.com
for ((round = 1; ; round++)); do
    seq $round 3000 >file-$((round % 7))
    git add . && git commit -qm $round
    ((round % 20)) || git gc -q
    echo round
    [ ! -e "$STOP" ] || break
done
git fsck --strict --no-dangling
[ "$(git rev-list --count HEAD)" = $round ] && [ -z "$(git status --porcelain)" ]"#;

/// Two of these share a database through different mounts, so it depends on fcntl locks.
const SQLITE: &str = r#"
import os, sqlite3, sys, time
name = os.path.basename(sys.argv[0])
journal = "wal" if name == "sqlite-wal" else "delete"
base = sqlite3.connect(journal + ".db", timeout=170, isolation_level=None)
base.execute("pragma journal_mode = " + journal)
base.execute("create table if not exists rows (name, padding)")
rounds = 0
while rounds == 0 or not os.path.exists(os.environ["STOP"]):
    base.execute("insert into rows values (?, randomblob(3000))", [name])
    rounds += 1
    print("round", flush=True)
    time.sleep(0.02)  # SQLite polls for locks, so the other writer would starve.
assert base.execute("pragma integrity_check").fetchall() == [("ok",)]
assert base.execute("select count(*) from rows where name = ?", [name]).fetchone() == (rounds,)
"#;

/// Keeps one mapping, one fcntl lock and one working directory throughout.
const HOLDER: &str = r#"
import fcntl, mmap, os, time
os.mkdir("home")
os.chdir("home")
file = os.open("mapped", os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 1 << 20)
fcntl.lockf(file, fcntl.LOCK_EX)
mapped, expected, rounds = mmap.mmap(file, 0), bytearray(1 << 20), 0
while not os.path.exists(os.environ["STOP"]):
    rounds += 1
    at = rounds * 40961 % len(mapped)
    mapped[at] = expected[at] = rounds % 256
    if rounds % 10 == 0:
        mapped.flush()
    assert os.listdir() == ["mapped"]
    print("round", flush=True)
    time.sleep(0.05)
mapped.flush()
os.fsync(file)
assert open(os.environ["OTHER"] + "/home/mapped", "rb").read() == expected
"#;

fn has_fcntl_lock(file: &File) -> bool {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    nix::fcntl::fcntl(file, nix::fcntl::FcntlArg::F_GETLK(&mut lock)).unwrap();
    lock.l_type != libc::F_UNLCK as i16
}

#[test]
#[ignore = "needs root, FUSE, fsx, git and Python"]
fn upgrades_under_fsx_git_sqlite_and_lock_holders_cause_no_error() {
    let cluster = cluster();
    let (mount, other) = (cluster.mount(VOLUME), cluster.mount(VOLUME));
    let (stop, fsx) = (
        cluster.directory.join("stop"),
        tools().join("cargo/bin/fsx"),
    );
    assert!(fsx.exists(), "fsx is missing: run scripts/setup test");
    let mut programs = [
        ("fsx", &mount, FSX, "bash -e"),
        ("git", &mount, GIT, "bash -e"),
        ("holder", &mount, HOLDER, "python3"),
        ("sqlite-wal", &mount, SQLITE, "python3"),
        ("sqlite-here", &mount, SQLITE, "python3"),
        ("sqlite-there", &other, SQLITE, "python3"),
    ]
    .map(|(name, at, source, interpreter)| {
        let script = cluster.directory.join(name);
        fs::write(&script, source).unwrap();
        let log = script.with_extension("log");
        Process::start(name, &log, "env".as_ref(), |command| {
            command
                .args(interpreter.split(' '))
                .arg(&script)
                .current_dir(&at.path)
                .envs([("STOP", &stop), ("FSX", &fsx), ("OTHER", &other.path)])
                .env(
                    "FSX_CONFIG",
                    fs::canonicalize("../scripts/fsx.toml").unwrap(),
                );
        })
    });
    let mut assert_running = || {
        for program in &mut programs {
            wait_for("a first round", ROUND_MAX, || {
                assert_eq!(program.ended(), None, "{}", program.log_tail());
                program.log().contains("round").then_some(())
            });
        }
    };
    let [ours, theirs] = [(&mount, "ours"), (&other, "theirs")].map(|(at, name)| {
        let file = File::create_new(at.join(name)).unwrap();
        file.lock().unwrap();
        file
    });
    let mut waiter = lock_waiter(&cluster, &mount.join("theirs"));
    assert_running();
    let mapped = File::open(other.join("home/mapped")).unwrap();

    for _ in 0..short_or_long(2, 100) {
        upgrade(&mount, &[]);
        assert_running();
        assert!(is_locked(&other.join("ours")) && has_fcntl_lock(&mapped));
        assert_eq!(waiter.ended(), None, "{}", waiter.log());
    }

    fs::write(&stop, "").unwrap();
    drop((ours, theirs, mapped));
    for program in programs.iter_mut().chain([&mut waiter]) {
        assert!(program.wait(ROUND_MAX).success(), "{}", program.log_tail());
    }
    assert!(!mount.process.log().contains("ERROR"));
    mount.unmount();
    other.unmount();
    let url = cluster.volume_url(VOLUME);
    cluster.run(&["fsck", &url]).success();
}
