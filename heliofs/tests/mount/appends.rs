//! Small synced writes are committed inline, and reach the bucket later.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::support::{Cluster, Mount, Outage, noise, wait_for};

const VOLUME: &str = "logs";

fn cluster(flags: &[&str]) -> Cluster {
    // Dumps and snapshots wait until the session of a crashed mount has expired.
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "3s"]);
    cluster.format_file(VOLUME, flags);
    cluster
}

/// A cluster with an encrypted volume, and the path of the passphrase.
pub(crate) fn encrypted_cluster(volume: &str) -> (Cluster, String) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "3s"]);
    let passphrase = cluster.directory.join("passphrase");
    fs::write(&passphrase, "open sesame").unwrap();
    fs::set_permissions(&passphrase, Permissions::from_mode(0o600)).unwrap();
    let key = passphrase.to_str().unwrap().to_owned();
    cluster.format_file(volume, &["--encrypt", "--passphrase-file", &key]);
    (cluster, key)
}

/// The segment and the frame of each extent of a file. The segment of an inline extent is 0.
pub(crate) fn places(cluster: &Cluster, volume: &str, path: &str) -> Vec<(u64, u64)> {
    let info = cluster.run(&["info", &cluster.volume_url(volume), path, "--json"]);
    let info = info.success().json();
    let place = |it: &Value| {
        (
            it["segment"].as_u64().unwrap(),
            it["frame"].as_u64().unwrap(),
        )
    };
    let extents = info[0]["extents"].as_array().unwrap();
    extents.iter().map(place).collect()
}

/// The dump's records of one kind.
fn records(cluster: &Cluster, kind: &str) -> Vec<Value> {
    let dump = cluster
        .run(&["dump", &cluster.volume_url(VOLUME)])
        .success()
        .out;
    let record = |line: &str| {
        serde_json::from_str::<Value>(line)
            .unwrap()
            .get(kind)
            .cloned()
    };
    dump.lines().filter_map(record).collect()
}

fn bytes_below(path: &Path) -> u64 {
    if path.is_file() {
        return path.metadata().unwrap().len();
    }
    let entries = fs::read_dir(path).unwrap();
    entries.map(|it| bytes_below(&it.unwrap().path())).sum()
}

/// Runs `work` while every request to the bucket fails, so that nothing can be uploaded or moved.
pub(crate) fn without_bucket<T>(cluster: &Cluster, work: impl FnOnce() -> T) -> T {
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let result = work();
    outage.end();
    result
}

/// Writes `/db/log` through a mount that is killed before it has moved anything.
fn log_and_crash(cluster: &Cluster, data: &[u8]) {
    let writer = cluster.mount(VOLUME);
    fs::create_dir(writer.join("db")).unwrap();
    without_bucket(cluster, || {
        drop(log(&writer.join("db/log"), data, 500));
        drop(writer);
    });
}

/// Writes `data` to a new file with a sync after every `each` bytes.
fn log(path: &Path, data: &[u8], each: usize) -> File {
    let mut options = OpenOptions::new();
    let mut file = options.append(true).create(true).open(path).unwrap();
    for record in data.chunks(each) {
        file.write_all(record).unwrap();
        file.sync_data().unwrap();
    }
    file
}

/// Counts the inline extents that end after the first 4 KiB of their file.
fn inline_appends(cluster: &Cluster) -> usize {
    let url = cluster.volume_url(VOLUME);
    let dump = cluster.run(&["dump", &url]).success().out;
    let is_append = |line: &&str| {
        let inline = &serde_json::from_str::<Value>(line).unwrap()["inline"];
        let (offset, hex) = (inline["offset"].as_u64(), inline["hex"].as_str());
        let end = offset.zip(hex).map(|(at, hex)| at + hex.len() as u64 / 2);
        end > Some(4096)
    };
    dump.lines().filter(is_append).count()
}

/// Waits for a running mount, because the move at an unmount gives up on a slow machine.
fn wait_until_moved(cluster: &Cluster) {
    wait_for("the move", Duration::from_secs(120), || {
        records(cluster, "inline").is_empty().then_some(())
    });
}

/// Repeats a scenario until its last move finishes, which gives up on a slow machine.
pub(crate) fn until_last_move_finishes(mut has_moved: impl FnMut() -> bool) {
    assert!((0..4).any(|_| has_moved()), "the data has stayed inline");
}

fn check(cluster: &Cluster) {
    let url = cluster.volume_url(VOLUME);
    cluster.run(&["fsck", &url]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn another_mount_moves_the_appends_of_a_crashed_writer_and_their_snapshot() {
    let cluster = cluster(&["--trash-days", "1"]);
    let data = noise(30_000, 1);
    log_and_crash(&cluster, &data);
    let url = cluster.volume_url(VOLUME);
    let snapshot = ["snapshot", "create", &url, "/db", "--name", "before"];
    cluster.run(&snapshot).success();
    assert!(inline_appends(&cluster) > 0);
    check(&cluster);

    let sweeper = Mount::of(&cluster, VOLUME, &["--compact-interval", "1s"]);
    wait_for("the move", Duration::from_secs(60), || {
        (inline_appends(&cluster) == 0).then_some(())
    });
    assert!(fs::read(sweeper.join("db/log")).unwrap() == data);
    assert!(fs::read(sweeper.join(".snapshots/before/log")).unwrap() == data);
    check(&cluster);
}

#[test]
#[ignore = "needs root and FUSE"]
fn without_a_bucket_syncs_succeed_up_to_the_limit_and_then_fail() {
    let cluster = cluster(&[]);
    let mount = Mount::of(&cluster, VOLUME, &["--io-timeout", "1s"]);
    let data = noise(9 << 20, 2);
    let mut records = data.chunks(32 << 10);
    let mut file = log(&mount.join("log"), records.next().unwrap(), usize::MAX);
    let fails = |record: &[u8]| {
        file.write_all(record).unwrap();
        file.sync_data().is_err()
    };
    let failed = without_bucket(&cluster, || records.position(fails));
    // Each record is charged 33 KiB, of 8 MiB. The mount stops early by its own estimate.
    assert!(matches!(failed, Some(128..=248)), "{failed:?}");

    file.sync_data().unwrap();
    for record in records {
        file.write_all(record).unwrap();
        file.sync_data().unwrap();
    }
    drop(file);
    wait_until_moved(&cluster);
    mount.unmount();
    assert!(fs::read(cluster.mount(VOLUME).join("log")).unwrap() == data);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_with_a_directory_token_and_a_quota_moves_its_own_appends() {
    let cluster = cluster(&[]);
    let create = format!("create token {VOLUME} --directory /ann");
    let token = cluster.directory.join("ann.token");
    fs::write(&token, cluster.admin(&create).success().out).unwrap();
    fs::set_permissions(&token, Permissions::from_mode(0o600)).unwrap();
    let whole = Mount::of(&cluster, VOLUME, &["--no-bgjob"]);
    let home = whole.join("ann");
    let quota = ["quota", "set", home.to_str().unwrap(), "--capacity", "1M"];
    cluster.run(&quota).success();
    let (mount, data) = (
        Mount::with_token(&cluster, VOLUME, &token, &[]),
        noise(20_000, 3),
    );
    without_bucket(&cluster, || drop(log(&mount.join("log"), &data, 1_000)));
    wait_until_moved(&cluster);
    mount.unmount();
    assert!(fs::read(home.join("log")).unwrap() == data);
    check(&cluster);
}

#[test]
#[ignore = "needs root and FUSE"]
fn appends_survive_a_dump_and_are_moved_by_the_cluster_that_loads_it() {
    let mut source = cluster(&[]);
    let data = noise(20_000, 4);
    log_and_crash(&source, &data);
    let dump = source.directory.join("dump.json");
    let dump = dump.to_str().unwrap();
    source
        .run(&["dump", &source.volume_url(VOLUME), dump])
        .success();
    source.stop_node(0);

    let target = Cluster::with_dirs(1, |_, _| None, &[]);
    let url = target.volume_url(VOLUME);
    target.run(&["load", &url, dump]).success();
    assert!(inline_appends(&target) > 0);
    check(&target);
    target.run(&["compact", &url]).success();
    assert_eq!(inline_appends(&target), 0);
    assert!(fs::read(target.mount(VOLUME).join("db/log")).unwrap() == data);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_writer_moves_many_files_whole_into_few_segments() {
    let cluster = cluster(&[]);
    let mount = Mount::of(&cluster, VOLUME, &["--no-bgjob"]);
    // More than one request lists, one response carries and one command moves.
    let files = 1100;
    for seed in 0..files {
        log(
            &mount.join(seed.to_string()),
            &noise(4200, seed),
            usize::MAX,
        );
    }
    wait_until_moved(&cluster);
    mount.unmount();
    assert!(records(&cluster, "segment").len() < 50);
    let reader = cluster.mount(VOLUME);
    for seed in 0..files {
        assert!(fs::read(reader.join(seed.to_string())).unwrap() == noise(4200, seed));
    }
    check(&cluster);
}

#[test]
#[ignore = "needs root and FUSE"]
fn compaction_keeps_the_files_of_a_directory_together() {
    let cluster = cluster(&[]);
    let writer = cluster.mount(VOLUME);
    fs::create_dir(writer.join("a")).unwrap();
    fs::create_dir(writer.join("b")).unwrap();
    let mut paths = ["/a/1", "/b/1", "/a/2", "/b/2"];
    without_bucket(&cluster, || {
        for (seed, path) in (0..).zip(paths) {
            log(&writer.join(&path[1..]), &noise(9000, seed), usize::MAX);
        }
        drop(writer);
    });
    cluster
        .run(&["compact", &cluster.volume_url(VOLUME)])
        .success();
    assert!(records(&cluster, "inline").is_empty());
    assert_eq!(records(&cluster, "segment").len(), 1);
    paths.sort_by_cached_key(|path| places(&cluster, VOLUME, path));
    assert_eq!(paths[0][..2], paths[1][..2], "{paths:?}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn overwritten_pages_and_removed_journals_do_not_reach_the_bucket() {
    let cluster = cluster(&[]);
    let mount = Mount::of(&cluster, VOLUME, &["--no-bgjob"]);
    let table = File::create(mount.join("table")).unwrap();
    for seed in 0..300 {
        let pages = noise(16 << 10, seed);
        log(&mount.join("journal"), &pages, usize::MAX);
        table.write_all_at(&pages, 0).unwrap();
        table.sync_data().unwrap();
        fs::remove_file(mount.join("journal")).unwrap();
    }
    drop(table);
    mount.unmount();
    let bytes = bytes_below(&cluster.directory.join("bucket"));
    assert!(bytes < 1 << 20, "{bytes} bytes of more than 9 MiB");
    assert!(fs::read(cluster.mount(VOLUME).join("table")).unwrap() == noise(16 << 10, 299));
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_upgrade_moves_everything_but_small_files() {
    until_last_move_finishes(|| {
        let cluster = cluster(&[]);
        let mount = Mount::of(&cluster, VOLUME, &["--no-bgjob"]);
        log(&mount.join("small"), b"stays", usize::MAX);
        log(&mount.join("log"), &noise(9000, 1), 3000);
        log(&mount.join("grown"), b"header", usize::MAX);
        log(&mount.join("grown"), &noise(300_000, 2), usize::MAX);
        cluster
            .run(&["upgrade", mount.path.to_str().unwrap()])
            .success();
        assert_eq!(places(&cluster, VOLUME, "/small"), [(0, 0)]);
        records(&cluster, "inline").len() == 1
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unmount_moves_inline_data() {
    until_last_move_finishes(|| {
        let cluster = cluster(&[]);
        let mount = Mount::of(&cluster, VOLUME, &["--no-bgjob"]);
        without_bucket(&cluster, || {
            drop(log(&mount.join("log"), &noise(9000, 1), 3000))
        });
        mount.unmount();
        records(&cluster, "inline").is_empty()
    });
}

/// Changes the tag of the first encrypted block in a dump, and corrects the dump's checksum.
fn damage_a_block(dump: &str) -> String {
    let (mut damaged, mut is_done) = (String::new(), false);
    for line in dump.lines() {
        let mut record: Value = serde_json::from_str(line).unwrap();
        if !is_done && let Some(block) = record.get_mut("encrypted_inline") {
            let hex = block["hex"].as_str().unwrap().to_owned();
            block["hex"] = format!("{}{:032}", &hex[..hex.len() - 32], 0).into();
            is_done = true;
        } else if let Some(end) = record.get_mut("end") {
            end["crc32"] = crc32fast::hash(damaged.as_bytes()).into();
        } else {
            damaged.extend([line, "\n"]);
            continue;
        }
        damaged.extend([record.to_string().as_str(), "\n"]);
    }
    damaged
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_damaged_encrypted_block_does_not_keep_the_others_from_moving() {
    let (mut source, key) = encrypted_cluster(VOLUME);
    let key = ["--passphrase-file", key.as_str()];
    let (writer, data) = (Mount::of(&source, VOLUME, &key), noise(10_000, 5));
    without_bucket(&source, || {
        log(&writer.join("a"), &data, 3000);
        log(&writer.join("b"), &data, 3000);
        drop(writer);
    });
    let dump = source.directory.join("dump.json");
    let dump = dump.to_str().unwrap();
    source
        .run(&["dump", &source.volume_url(VOLUME), dump])
        .success();
    source.stop_node(0);
    fs::write(dump, damage_a_block(&fs::read_to_string(dump).unwrap())).unwrap();

    let target = Cluster::with_dirs(1, |_, _| None, &[]);
    let url = target.volume_url(VOLUME);
    target.run(&["load", &url, dump]).success();
    let compacted = target.run(&["compact", &url, key[0], key[1]]);
    compacted.failure(1, "1 extent could not be read");
    assert_eq!(records(&target, "encrypted_inline").len(), 1);
    let reader = Mount::of(&target, VOLUME, &key);
    let read = ["a", "b"].map(|name| fs::read(reader.join(name)).ok());
    assert!(BTreeSet::from(read) == BTreeSet::from([None, Some(data.to_vec())]));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_stops_with_staged_data_does_not_say_that_it_is_stored() {
    let cluster = cluster(&[]);
    let mut mount = Mount::of(&cluster, VOLUME, &["--writeback", "--io-timeout", "1s"]);
    without_bucket(&cluster, || {
        log(&mount.join("large"), &noise(300_000, 1), usize::MAX);
        mount.process.signal(nix::sys::signal::Signal::SIGTERM);
        mount.process.wait(Duration::from_secs(120));
    });
    let log = mount.process.log();
    assert!(log.contains("only staged on this host"), "{log}");
    assert!(!log.contains("everything is stored"), "{log}");
}

/// musl's `pwrite` sets this flag.
#[test]
#[ignore = "needs root, FUSE and Linux 6.18"]
fn a_write_that_asks_not_to_append_keeps_its_offset() {
    let cluster = super::vanishing::without_expiry(1);
    let (mount, other) = (cluster.mount("vol"), cluster.mount("vol"));
    let script = "
import os, sys
RWF_NOAPPEND = 0x20
here, there = sys.argv[1:]
for name, flags in ('plain', 0), ('direct', os.O_DIRECT), ('shared', 0):
    fd = os.open(f'{here}/{name}', os.O_RDWR | os.O_CREAT | os.O_APPEND | flags)
    os.write(fd, b'HEAD0000')
    os.fsync(fd)
    with open(f'{there if name == \"shared\" else here}/{name}', 'ab') as file:
        file.write(b'body')
    os.pwritev(fd, [b'1234'], 4, RWF_NOAPPEND)
    os.fsync(fd)
    os.write(fd, b'tail')
    os.close(fd)
";
    let mut python = std::process::Command::new("python3");
    python.args(["-c", script]).args([&mount.path, &other.path]);
    assert!(python.status().unwrap().success());
    for name in ["plain", "direct", "shared"] {
        let content = std::fs::read_to_string(other.join(name)).unwrap();
        assert_eq!(content, "HEAD1234bodytail", "{name}");
    }
}
