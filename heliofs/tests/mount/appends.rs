//! Small synced writes are committed inline, and reach the bucket later.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use crate::support::{Cluster, Mount, noise, wait_for};

const VOLUME: &str = "logs";

fn cluster(flags: &[&str]) -> Cluster {
    // Dumps and snapshots wait until the session of a crashed mount has expired.
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "3s"]);
    cluster.format_file(VOLUME, flags);
    cluster
}

/// Runs `work` while every request to the bucket fails, so that nothing can be uploaded or moved.
fn without_bucket<T>(cluster: &Cluster, work: impl FnOnce() -> T) -> T {
    let [bucket, away] = ["bucket", "away"].map(|name| cluster.directory.join(name));
    fs::rename(&bucket, &away).unwrap();
    fs::write(&bucket, b"not a directory").unwrap();
    let result = work();
    fs::remove_file(&bucket).unwrap();
    fs::rename(&away, &bucket).unwrap();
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
        let inline = &serde_json::from_str::<serde_json::Value>(line).unwrap()["inline"];
        let (offset, hex) = (inline["offset"].as_u64(), inline["hex"].as_str());
        let end = offset.zip(hex).map(|(at, hex)| at + hex.len() as u64 / 2);
        end > Some(4096)
    };
    dump.lines().filter(is_append).count()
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
    let data = noise(3 << 20, 2);
    let mut records = data.chunks(32 << 10);
    let mut file = log(&mount.join("log"), records.next().unwrap(), usize::MAX);
    let fails = |record: &[u8]| {
        file.write_all(record).unwrap();
        file.sync_data().is_err()
    };
    let failed = without_bucket(&cluster, || records.position(fails));
    // Each record is charged 33 KiB, of 2 MiB.
    assert_eq!(failed, Some(62));

    file.sync_data().unwrap();
    for record in records {
        file.write_all(record).unwrap();
        file.sync_data().unwrap();
    }
    drop(file);
    mount.unmount();
    assert_eq!(inline_appends(&cluster), 0);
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
    mount.unmount();
    assert_eq!(inline_appends(&cluster), 0);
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
fn an_encrypted_volume_uploads_every_append() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let passphrase = cluster.directory.join("passphrase");
    fs::write(&passphrase, "open sesame").unwrap();
    fs::set_permissions(&passphrase, Permissions::from_mode(0o600)).unwrap();
    let key = ["--passphrase-file", passphrase.to_str().unwrap()];
    cluster.format_file(VOLUME, &["--encrypt", key[0], key[1]]);
    let mount = Mount::of(&cluster, VOLUME, &key);
    let _file = log(&mount.join("log"), &noise(10_000, 5), 1_000);
    let url = cluster.volume_url(VOLUME);
    assert!(
        !cluster
            .run(&["dump", &url])
            .success()
            .out
            .contains("\"inline\"")
    );
}
