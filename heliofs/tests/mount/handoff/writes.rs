//! A worker crash loses no successful `write`, whether or not its file was closed or synced.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;

use nix::sys::signal::{Signal, kill};
use serde_json::json;

use super::losses::{appender, losses, unsynced};
use super::{
    SOON, UNFLUSHED, VOLUME, cluster, errno, in_flight, locked_file, read_at, wait_for_unlock,
};
use crate::support::{Cluster, Mount, Outage, Process, noise, wait_for};

fn assert_open_files_survive(flags: &[&str]) {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &[&UNFLUSHED[..], flags].concat());
    let mut expected = noise(300_000, 1).to_vec();
    let names = ["table", "removed"];
    let files = names.map(|name| {
        let mut file = File::create_new(mount.join(name)).unwrap();
        file.write_all(&expected).unwrap();
        file.sync_all().unwrap();
        file
    });
    fs::remove_file(mount.join("removed")).unwrap();
    let outage = Outage::begin(&cluster.directory.join("bucket").join(VOLUME));
    // The second write fills a segment, whose upload cannot end.
    for (offset, length) in [(1000, 9000), (299_000, 5 << 20), (5000, 100)] {
        let data = noise(length, offset as u64);
        expected.resize(expected.len().max(offset + length), 0);
        expected[offset..offset + length].copy_from_slice(&data);
        for file in &files {
            file.write_all_at(&data, offset as u64).unwrap();
        }
        mount.crash_worker();
    }
    outage.end();
    for file in &files {
        assert!(read_at(file, 0, expected.len()).unwrap() == expected);
        file.sync_all().unwrap();
    }
    drop(files);
    assert!(fs::read(cluster.mount(VOLUME).join("table")).unwrap() == expected);
    assert_eq!(losses(&mount.path, &[]), json!([]));
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn unsynced_writes_survive_crashes() {
    assert_open_files_survive(&[]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn unsynced_writes_survive_crashes_over_staged_data() {
    assert_open_files_survive(&["--writeback", "--upload-delay", "1h"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn recovered_data_commits_beside_that_of_another_host() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let other = cluster.mount(VOLUME);
    for name in ["log", "records"] {
        fs::write(mount.join(name), "....").unwrap();
    }
    let writer = |mount: &Mount| {
        File::options()
            .write(true)
            .open(mount.join("records"))
            .unwrap()
    };
    let (mut log, records) = (appender(&mount.join("log")), writer(&mount));
    // A later open would flush this host's data.
    let (mut their_log, their_records) = (appender(&other.join("log")), writer(&other));
    log.write_all(b"ours").unwrap();
    records.write_all_at(b"A", 0).unwrap();
    for (line, offset) in [("before", 1), ("after", 2)] {
        their_log.write_all(line.as_bytes()).unwrap();
        their_records.write_all_at(b"B", offset).unwrap();
        their_log.sync_all().unwrap();
        their_records.sync_all().unwrap();
        if offset == 1 {
            mount.crash_worker();
        }
    }
    log.sync_all().unwrap();
    records.sync_all().unwrap();
    assert_eq!(fs::read(other.join("log")).unwrap(), b"....beforeafterours");
    assert_eq!(fs::read(other.join("records")).unwrap(), b"ABB.");
}

/// Makes `call` on new files until the cluster has applied it while the worker could not hear of
/// that, as `is_applied` tells from another host. Then it crashes the worker, and returns the file.
fn crash_before_reply(
    (cluster, mount): (&Cluster, &Mount),
    (number, call): (libc::c_long, fn(&File) -> io::Result<()>),
    is_applied: impl Fn(&str) -> bool,
) -> (String, File) {
    let node = cluster.nodes[0].process.as_ref().unwrap();
    let log = File::open(mount.join(".accesslog")).unwrap();
    let mut attempt = 0;
    wait_for("a request without a reply", 4 * SOON, || {
        attempt += 1;
        let name = format!("{number}-{attempt}");
        fs::write(mount.join(&name), "first ").unwrap();
        let mut file = appender(&mount.join(&name));
        file.sync_all().unwrap();
        file.write_all(b"ours ").unwrap();
        node.freeze();
        let running = in_flight(&log, number, move || (call(&file), file));
        mount.process.freeze();
        node.signal(Signal::SIGCONT);
        let is_applied = is_applied(&name);
        if is_applied {
            kill(mount.process.pid(), Signal::SIGCONT).unwrap();
            mount.crash_worker();
        } else {
            mount.process.signal(Signal::SIGCONT);
        }
        let (_, file) = running.join().unwrap();
        is_applied.then_some((name, file))
    })
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reader_during_the_recovery_does_not_make_delegated_appends_repeat() {
    let cluster = cluster();
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let other = cluster.mount(VOLUME);
    let used = || cluster.volume(VOLUME)["used_bytes"].as_u64().unwrap();
    std::thread::scope(|scope| {
        let sync = (libc::SYS_fsync, File::sync_all as _);
        let (name, file) = crash_before_reply((&cluster, &mount), sync, |name| {
            // Each attempt leaves 11 bytes.
            let is_applied = used() % 11 == 0;
            let path = other.join(name);
            scope.spawn(move || fs::read(path).unwrap());
            is_applied
        });
        file.sync_all().unwrap();
        assert_eq!(fs::read(other.join(name)).unwrap(), b"first ours ");
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn appends_whose_commit_was_in_flight_are_stored_once() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let other = cluster.mount(VOLUME);
    for theirs in ["", "theirs "] {
        let expected = format!("first ours {theirs}");
        let sync = (libc::SYS_fsync, File::sync_all as _);
        let (name, mut file) = crash_before_reply((&cluster, &mount), sync, |name| {
            appender(&other.join(name))
                .write_all(theirs.as_bytes())
                .unwrap();
            fs::read_to_string(other.join(name)).unwrap() == expected
        });
        file.write_all(b"last").unwrap();
        file.sync_all().unwrap();
        assert_eq!(
            fs::read_to_string(other.join(name)).unwrap(),
            expected + "last"
        );
    }
    assert_eq!(losses(&mount.path, &[]), json!([]));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_truncation_that_was_in_flight_also_cuts_the_recovered_data() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let other = cluster.mount(VOLUME);
    let truncate = (libc::SYS_ftruncate, (|file: &File| file.set_len(2)) as _);
    let (name, file) = crash_before_reply((&cluster, &mount), truncate, |name| {
        fs::read(other.join(name)).unwrap() == b"fi"
    });
    file.sync_all().unwrap();
    assert_eq!(fs::read(other.join(name)).unwrap(), b"fi");
}

#[test]
#[ignore = "needs root and FUSE"]
fn emptying_a_staged_file_during_a_crash_is_no_conflict() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &["--writeback", "--upload-delay", "1h"]);
    let (node, path) = (
        cluster.nodes[0].process.as_ref().unwrap(),
        mount.join("file"),
    );
    let log = File::open(mount.join(".accesslog")).unwrap();
    wait_for("a truncation without a reply", 4 * SOON, || {
        fs::write(&path, "committed").unwrap();
        let mut file = appender(&path);
        file.sync_all().unwrap();
        file.write_all(&noise(300_000, 1)).unwrap();
        file.sync_all().unwrap();
        node.freeze();
        let running = in_flight(&log, libc::SYS_ftruncate, move || file.set_len(0));
        mount.process.freeze();
        node.signal(Signal::SIGCONT);
        let is_applied = cluster.volume(VOLUME)["used_bytes"] == 0;
        if is_applied {
            kill(mount.process.pid(), Signal::SIGCONT).unwrap();
            mount.crash_worker();
        } else {
            mount.process.signal(Signal::SIGCONT);
        }
        assert_eq!(running.join().unwrap().is_err(), is_applied);
        is_applied.then_some(())
    });
    assert_eq!(fs::read(&path).unwrap(), b"");
    assert_eq!(losses(&mount.path, &[]), json!([]));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_holder_keeps_its_writes_unless_its_session_ends_in_the_crash() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "10s"]);
    cluster.format_file(VOLUME, &[]);
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let other = cluster.mount(VOLUME);
    let _lock = locked_file(&mount, "lock");
    let [mut balance] = unsynced(&mount, ["balance"], "100 ");
    mount.crash_worker();
    balance.sync_all().unwrap();
    balance.write_all(b"late").unwrap();
    mount.process.freeze();
    wait_for_unlock(&other.join("lock"));
    kill(mount.process.pid(), Signal::SIGCONT).unwrap();
    mount.crash_worker();
    assert_eq!(errno(balance.sync_all()), Some(libc::EIO));
    assert_eq!(fs::read(mount.join("balance")).unwrap(), b"100 more");
    assert_eq!(
        losses(&mount.path, &[]),
        json!([["/balance", "lock_lost", true]])
    );
}

/// Leaves a transaction unfinished in two databases, and commits it when it is told to.
const TRANSACTIONS: &str = r#"
import signal, sqlite3, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
databases = []
for mode in "delete", "wal":
    db = sqlite3.connect(f"{sys.argv[1]}/{mode}.db", isolation_level=None)
    db.executescript(f"pragma journal_mode={mode}; create table t(x); pragma cache_size=1; begin")
    for _ in range(20):
        db.execute("insert into t values(randomblob(9000))")
    databases.append(db)
print("written", flush=True)
signal.sigwait([signal.SIGUSR1])
for db in databases:
    db.execute("commit")
    db.close()
for mode in "delete", "wal":
    db = sqlite3.connect(f"{sys.argv[2]}/{mode}.db")
    assert db.execute("select count(*) from t").fetchone() == (20,)
    assert db.execute("pragma integrity_check").fetchone() == ("ok",)
"#;

#[test]
#[ignore = "needs root and FUSE"]
fn sqlite_commits_a_transaction_that_spans_a_crash() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let (other, log) = (cluster.mount(VOLUME), cluster.directory.join("sqlite.log"));
    let script = cluster.directory.join("transactions.py");
    fs::write(&script, TRANSACTIONS).unwrap();
    let mut sqlite = Process::start("sqlite", &log, "python3".as_ref(), |command| {
        command.args([&script, &mount.path, &other.path]);
    });
    sqlite.wait_for_line("written");
    mount.crash_worker();
    sqlite.signal(Signal::SIGUSR1);
    assert!(sqlite.wait(SOON).success(), "{}", sqlite.log());
}
