//! Maintenance follows what has changed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use crate::support::{Cluster, Mount, always_upload, noise, wait_for};

#[test]
#[ignore = "needs root and FUSE"]
fn compaction_leaves_whole_files_alone_and_finds_what_has_changed_since_its_last_run() {
    always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--deletion-grace", "0s"]);
    let (mount, url) = (
        Mount::of(&cluster, "vol", &["--no-bgjob"]),
        cluster.volume_url("vol"),
    );
    let moved =
        || cluster.run(&["compact", &url, "--json"]).success().json()["moved_bytes"].clone();
    for seed in 0..10 {
        fs::write(mount.join(format!("photo{seed}")), noise(300_000, seed)).unwrap();
    }
    assert_eq!(moved(), 0);

    // Small objects and fragments are merged with those that an earlier run has left.
    for seed in 0..3 {
        fs::write(mount.join(format!("tiny{seed}")), noise(10_000, seed)).unwrap();
        assert_eq!(moved(), if seed == 2 { 30_000 } else { 0 });
    }
    let log = File::create(mount.join("log")).unwrap();
    for seed in 0..3 {
        log.write_all_at(&noise(300_000, seed), seed * 300_000)
            .unwrap();
        log.sync_all().unwrap();
        assert_eq!(moved(), if seed == 2 { 900_000 } else { 0 });
    }
    log.set_len(150_000).unwrap();
    assert_eq!(moved(), 150_000);
    assert_eq!(moved(), 0);
    assert!(fs::read(mount.join("log")).unwrap() == noise(300_000, 0)[..150_000]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_few_commands_that_change_many_records_lead_to_a_checkpoint() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--backup-retention", "1d"]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    fs::create_dir(mount.join("tree")).unwrap();
    for number in 0..100 {
        File::create(mount.join(format!("tree/{number}"))).unwrap();
    }
    let checkpoints = || {
        let mut find = std::process::Command::new("find");
        find.arg(cluster.directory.join("bucket"))
            .args(["-name", ".checkpoint-*"]);
        crate::support::cluster::run(&mut find).out.lines().count()
    };
    cluster.run(&["backup", "mark", &url, "before"]).success();
    let before = checkpoints();
    // Each clone doubles the tree, which ends with 100,000 files.
    for round in 0..10 {
        cluster
            .run(&["clone", &url, "/tree", &format!("/tree/clone{round}")])
            .success();
    }
    wait_for("a checkpoint", Duration::from_secs(120), || {
        (checkpoints() > before).then_some(())
    });
}
