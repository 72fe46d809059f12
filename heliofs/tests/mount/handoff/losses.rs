//! A loss in a crash is neither silent nor permanent.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{SOON, UNFLUSHED, VOLUME, cluster, errno, upgrade};
use crate::support::cluster::{HELIOFS, run};
use crate::support::{Mount, Process, wait_for};

const EIO: Option<i32> = Some(libc::EIO);

pub(super) fn appender(path: &Path) -> File {
    File::options().append(true).open(path).unwrap()
}

/// The path, reason and state of each loss that `heliofs losses` lists.
pub(super) fn losses(path: &Path, flags: &[&str]) -> Value {
    let mut command = Command::new(HELIOFS);
    let ran = run(command.args(["losses", "--json"]).arg(path).args(flags));
    let listed = ran.success().json();
    let listed = listed["losses"].as_array().unwrap().iter();
    listed
        .map(|it| json!([it["path"], it["reason"], it["blocked"]]))
        .collect()
}

/// Commits the files with `content`, and then appends to them without a sync. A crash loses that
/// as long as they stay open.
pub(super) fn unsynced<const N: usize>(
    mount: &Mount,
    names: [&str; N],
    content: &str,
) -> [File; N] {
    let files = names.map(|name| {
        let mut file = File::create(mount.join(name)).unwrap();
        file.write_all(content.as_bytes()).unwrap();
        file.sync_all().unwrap();
        file
    });
    for mut file in &files {
        file.write_all(b"lost").unwrap();
    }
    files
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_lost_data_cannot_be_read_until_the_loss_is_cleared() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    fs::create_dir(mount.join("d")).unwrap();
    let open = unsynced(&mount, ["d/rows", "removed", "updated"], "");
    mount.crash_worker();
    drop(open);

    let rows = mount.join("d/rows");
    assert_eq!(errno(fs::read(&rows)), EIO);
    upgrade(&mount, &[]);
    assert_eq!(errno(fs::read(&rows)), EIO);
    mount.crash_worker();
    assert_eq!(errno(fs::read(&rows)), EIO);
    for _ in 0..2 {
        assert_eq!(errno(fs::rename(mount.join("d"), mount.join("e"))), EIO);
    }
    // The file is empty, so the kernel sends no read.
    let updated = File::options()
        .read(true)
        .write(true)
        .open(mount.join("updated"));
    assert_eq!(errno(updated.unwrap().read(&mut [0; 4])), EIO);
    fs::remove_file(mount.join("removed")).unwrap();

    let both = json!([["/d/rows", "crash", true], ["/updated", "crash", false]]);
    wait_for("the removal", SOON, || {
        (losses(&mount.path, &[]) == both).then_some(())
    });
    assert_eq!(losses(&mount.join("d"), &["--clear"]), json!([both[0]]));
    assert_eq!(fs::read(&rows).unwrap(), b"");
    fs::rename(mount.join("d"), mount.join("e")).unwrap();
    assert_eq!(losses(&mount.path, &["--clear"]), json!([both[1]]));
    cluster
        .run(&["losses", "/proc"])
        .failure(1, "is not in a mount");
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn files_are_ordinary_again_once_their_programs_have_been_told() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let names = ["log", "table", "journal"];
    let [_log, _table, journal] = unsynced(&mount, names, "kept");
    mount.crash_worker();

    // A service continues its log, which logrotate then renames and compresses.
    let mut log = appender(&mount.join("log"));
    assert_eq!(errno(log.write_all(b", more")), EIO);
    log.write_all(b", more").unwrap();
    fs::rename(mount.join("log"), mount.join("log.1")).unwrap();
    assert_eq!(fs::read(mount.join("log.1")).unwrap(), b"kept, more");

    // PostgreSQL syncs every file before its recovery, and only logs the errors.
    let table = appender(&mount.join("table"));
    assert_eq!(
        [errno(table.sync_all()), errno(table.sync_all())],
        [EIO, None]
    );
    assert_eq!(fs::read(mount.join("table")).unwrap(), b"kept");

    assert_eq!(errno(fs::read(mount.join("journal"))), EIO);
    assert_eq!(errno(journal.sync_all()), EIO);
    assert_eq!(fs::read(mount.join("journal")).unwrap(), b"kept");
}

/// Commits a row to two databases, and leaves a transaction unfinished in each.
const INTERRUPTED: &str = r#"
import signal, sqlite3, sys
databases = []
for mode in "delete", "wal":
    db = sqlite3.connect(f"{sys.argv[1]}/{mode}.db", isolation_level=None)
    db.executescript(f"pragma journal_mode={mode}; create table t(x); insert into t values(1)")
    databases.append(db)
for db in databases:
    db.executescript("pragma cache_size=1; begin")
    for _ in range(20):
        db.execute("insert into t values(randomblob(9000))")
print("written", flush=True)
signal.pause()
"#;

const RESTARTED: &str = r#"
import sqlite3, sys
for mode in "delete", "wal":
    db = sqlite3.connect(f"{sys.argv[1]}/{mode}.db", isolation_level=None)
    db.execute("insert into t values(2)")
    assert db.execute("select x from t").fetchall() == [(1,), (2,)]
    assert db.execute("pragma integrity_check").fetchone() == ("ok",)
    db.close()
"#;

#[test]
#[ignore = "needs root and FUSE"]
fn sqlite_recovers_at_its_first_start_after_a_crash() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let (directory, log) = (mount.join("db"), cluster.directory.join("sqlite.log"));
    fs::create_dir(&directory).unwrap();
    let script = cluster.directory.join("interrupted.py");
    fs::write(&script, INTERRUPTED).unwrap();
    let mut first = Process::start("sqlite", &log, "python3".as_ref(), |command| {
        command.args([&script, &directory]);
    });
    first.wait_for_line("written");
    let unrelated = unsynced(&mount, ["db/output"], "");
    mount.crash_worker();
    drop(unrelated);
    mount.crash_worker();
    assert_eq!(errno(fs::read(directory.join("delete.db"))), EIO);
    let joined = File::options()
        .read(true)
        .write(true)
        .open(directory.join("wal.db-wal"));
    assert_eq!(errno(joined), EIO);
    first.kill();

    fs::write(&script, RESTARTED).unwrap();
    run(Command::new("python3").args([&script, &directory])).success();
    assert_eq!(errno(fs::read(directory.join("output"))), EIO);
    fs::write(directory.join("output"), "again").unwrap();
    fs::rename(&directory, mount.join("db.old")).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_holder_learns_that_a_file_which_it_wrote_under_the_lock_is_lost() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let lock = File::create_new(mount.join("lock")).unwrap();
    lock.lock().unwrap();
    let shared = File::create_new(mount.join("shared")).unwrap();
    shared.lock().unwrap();
    shared.lock_shared().unwrap();
    let open = unsynced(&mount, ["balance"], "100");
    mount.crash_worker();
    drop(open);
    // Nothing was lost under this write lock.
    shared.lock().unwrap();
    shared.unlock().unwrap();
    assert_eq!(errno(lock.unlock()), EIO);
    assert!(!super::is_locked(&mount.join("lock")));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lock_file_that_lost_its_content_can_be_locked_again_but_not_read() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &UNFLUSHED);
    let path = mount.join("lock");
    let mut lock = File::create_new(&path).unwrap();
    lock.lock().unwrap();
    lock.write_all(b"4711").unwrap();
    mount.crash_worker();
    drop(lock);
    File::open(&path).unwrap().lock().unwrap();
    assert_eq!(errno(fs::read(&path)), EIO);
}

const DIRTY_MAPPING: &str = "
import mmap, os, signal, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(fd, 32 << 20)
os.fsync(fd)
pages = mmap.mmap(fd, 0)
pages[::4096] = b'x' * (len(pages) // 4096)
print('written', flush=True)
signal.pause()
";

#[test]
#[ignore = "needs root and FUSE"]
fn a_worker_that_is_killed_while_it_drops_dirty_pages_is_replaced() {
    let cluster = cluster();
    let mount = Mount::of(&cluster, VOLUME, &[]);
    let [script, log] = ["mapper.py", "mapper.log"].map(|it| cluster.directory.join(it));
    fs::write(&script, DIRTY_MAPPING).unwrap();
    let mut mapper = Process::start("mapper", &log, "python3".as_ref(), |command| {
        command.arg(&script).arg(mount.join("mapped"));
    });
    mapper.wait_for_line("written");
    // Each new worker drops the pages of open files, and the kernel writes them back one by one.
    for _ in 0..3 {
        mount.crash_worker();
    }
    mapper.kill();
    fs::write(mount.join("next"), "served").unwrap();
    assert_eq!(fs::read(mount.join("next")).unwrap(), b"served");
}
