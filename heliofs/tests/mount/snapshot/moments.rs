//! A snapshot shows one moment or nothing, whatever mounts stage and however its command ends.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::cluster::HELIOFS;
use crate::support::{BACKUP, Cluster, Mount, Process, Ran, scratch, wait_for};

/// Runs `command` with ten names beside a database on a mount with writeback. `copy_of` returns the
/// database's directory in what the command has made, and the mount that shows it.
fn assert_no_data_is_ahead_of_its_staged_log(
    command: impl Fn(&Cluster, &str, &str) -> Ran,
    copy_of: impl Fn(&Cluster, &str) -> (Mount, String),
) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[BACKUP]);
    let cache = scratch();
    let url = cluster.volume_url("vol");
    let writer = Mount::at(
        &url,
        &cluster.token_file,
        Some(cache.path()),
        &["--writeback"],
    );
    fs::create_dir(writer.join("db")).unwrap();
    let files = [("db/log", 300_000), ("db/data", 100)];
    let files = files.map(|(name, size)| (File::create(writer.join(name)).unwrap(), size));
    let transact = |number: u64| {
        for (file, size) in &files {
            let mut record = number.to_be_bytes().to_vec();
            record.resize(*size, 0);
            file.write_all_at(&record, 0).unwrap();
            file.sync_all().unwrap();
        }
    };
    transact(1);
    let (stop, names) = (
        AtomicBool::new(false),
        Vec::from_iter((0..10).map(|it| format!("copy-{it}"))),
    );
    let results = std::thread::scope(|scope| {
        scope.spawn(|| {
            (2..)
                .take_while(|_| !stop.load(Ordering::Relaxed))
                .for_each(transact)
        });
        let create = |name: &String| command(&cluster, &url, name);
        let results = Vec::from_iter(names.iter().map(create));
        stop.store(true, Ordering::Relaxed);
        results
    });
    for (name, result) in names.iter().zip(results) {
        result.success();
        let (reader, db) = copy_of(&cluster, name);
        let [log, data] = ["log", "data"].map(|file| {
            let bytes = fs::read(reader.join(format!("{db}/{file}"))).unwrap();
            u64::from_be_bytes(*bytes.first_chunk().unwrap())
        });
        assert!((data..=data + 1).contains(&log), "log {log}, data {data}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn no_snapshot_has_data_that_is_ahead_of_its_staged_log() {
    assert_no_data_is_ahead_of_its_staged_log(
        |cluster, url, name| cluster.run(&["snapshot", "create", url, "/db", "--name", name]),
        |cluster, name| (cluster.mount("vol"), format!(".snapshots/{name}")),
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn no_mark_has_data_that_is_ahead_of_its_staged_log() {
    assert_no_data_is_ahead_of_its_staged_log(
        |cluster, url, name| cluster.run(&["backup", "mark", url, name]),
        |cluster, name| (Mount::of(cluster, "vol", &["--at", name]), "db".to_owned()),
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_cluster_removes_the_snapshot_of_a_killed_command() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "10s"]);
    cluster.format_file("vol", &[]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    fs::create_dir_all(mount.join("home").join("d/".repeat(1000))).unwrap();
    cluster
        .run(&["snapshot", "create", &url, "/home", "--name", "whole"])
        .success();
    let names = || {
        let entries = fs::read_dir(mount.join(".snapshots")).unwrap();
        Vec::from_iter(entries.map(|it| it.unwrap().file_name().into_string().unwrap()))
    };
    let log = cluster.directory.join("snapshot.log");
    wait_for("an interrupted snapshot", Duration::from_secs(120), || {
        let mut command = Process::start("the snapshot", &log, Path::new(HELIOFS), |command| {
            command.args(["snapshot", "create", &url, "/home", "--token-file"]);
            command.arg(&cluster.token_file);
        });
        let is_unfinished = || names().iter().any(|it| it.starts_with('.'));
        while !is_unfinished() && command.ended().is_none() {}
        command.kill();
        is_unfinished().then_some(())
    });
    wait_for("its removal", Duration::from_secs(120), || {
        names().iter().all(|it| !it.starts_with('.')).then_some(())
    });
    assert!(names().contains(&"whole".to_owned()));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_snapshot_of_a_volume_without_a_trash_has_the_directory_of_that_name() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    fs::create_dir(mount.join(".trash")).unwrap();
    cluster
        .run(&["snapshot", "create", &url, "/", "--name", "all"])
        .success();
    assert!(mount.join(".snapshots/all/.trash").is_dir());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_restore_of_the_root_has_an_ordinary_directory_with_the_name_of_the_snapshots() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--backup-retention", "1d"]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    fs::create_dir(mount.join(".snapshots")).unwrap();
    cluster.run(&["backup", "mark", &url, "then"]).success();
    let restore = ["restore", &url, "/", "--at", "then", "--to", "/copy"];
    cluster.run(&restore).success();
    assert!(mount.join("copy/.snapshots").is_dir());
}
