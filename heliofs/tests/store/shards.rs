//! Administrative commands on a volume whose objects are spread over several buckets.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::run;
use crate::support::mirror::{catch_up, mirror_of};
use crate::support::{Cluster, Ran, noise, scratch, wait_for};

fn format(cluster: &Cluster, bucket: &Path, flags: &[&str]) -> Ran {
    let (url, bucket) = (cluster.volume_url("vol"), bucket.to_str().unwrap());
    cluster.run(&[&["format", &url, "--bucket", bucket, "--no-backup"], flags].concat())
}

/// All files below a directory.
fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => vec![path],
    };
    let mut all: Vec<_> = paths.flat_map(below).collect();
    all.sort();
    all
}

#[test]
fn format_claims_every_shard_or_none() {
    let (cluster, scratch) = (Cluster::with_dirs(1, |_, _| None, &[]), scratch());
    let (root, three) = (scratch.path(), ["--shards", "3"]);
    let pattern = root.join("b%d");
    format(&cluster, &root.join("b"), &three).failure(2, "must contain %d");
    format(&cluster, &pattern, &[]).failure(2, "add --shards");
    format(&cluster, &pattern, &["--shards", "0"]).failure(2, "between 1 and 64");

    std::os::unix::fs::symlink(root.join("same0"), root.join("same2")).unwrap();
    format(&cluster, &root.join("same%d"), &three).failure(1, "a bucket of its own");
    assert_eq!(files(root), [] as [PathBuf; 0]);

    let other = Cluster::with_dirs(1, |_, _| None, &[]);
    format(&other, &root.join("b2"), &[]).success();
    let before = files(root);
    format(&cluster, &pattern, &three).failure(1, "another volume");
    assert_eq!(files(root), before);

    // Nor can a volume with one bucket move into a shard.
    other
        .run(&["destroy", &other.volume_url("vol"), "--yes"])
        .success();
    let created = format(&cluster, &pattern, &["--shards", "3", "--json"]);
    let created = created.success().json();
    assert_eq!(
        (&created["storage"], &created["shards"]),
        (&"file".into(), &3.into())
    );
    format(&other, &root.join("b1"), &[]).failure(1, "another volume");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_sharded_volume_is_checked_collected_loaded_and_destroyed() {
    let (cluster, scratch) = (Cluster::with_dirs(1, |_, _| None, &[]), scratch());
    let (root, url) = (scratch.path().join("buckets"), cluster.volume_url("vol"));
    let flags = [
        "--shards",
        "3",
        "--block-size",
        "64K",
        "--deletion-grace",
        "0s",
    ];
    format(&cluster, &root.join("b%d"), &flags).success();
    let (mount, data) = (cluster.mount("vol"), noise(2 << 20, 1));
    fs::write(mount.join("file"), &data).unwrap();
    mount.unmount();
    let stored = files(&root);
    let fsck = ["fsck", &url, "--level", "exists"];
    cluster.run(&fsck).success();

    // A segment in another shard is missing, because no read would find it.
    let segment = files(&root.join("b2")).pop().unwrap();
    let misplaced = root
        .join("b1")
        .join(segment.strip_prefix(root.join("b2")).unwrap());
    fs::create_dir_all(misplaced.parent().unwrap()).unwrap();
    fs::rename(&segment, &misplaced).unwrap();
    let damaged = cluster.run(&fsck);
    assert!(
        damaged.code == 4 && damaged.out.contains("missing"),
        "{damaged:?}"
    );
    fs::rename(&misplaced, &segment).unwrap();

    // Nothing is deleted while the shards are not where they belong.
    let swap = || {
        for (from, to) in [("b1", "aside"), ("b2", "b1"), ("aside", "b2")] {
            fs::rename(root.join(from), root.join(to)).unwrap();
        }
    };
    swap();
    let destroy = ["destroy", &url, "--yes"];
    cluster.run(&destroy).failure(1, "original order");
    cluster
        .run(&["gc", &url, "--delete"])
        .failure(1, "original order");
    swap();
    cluster.run(&["gc", &url, "--delete"]).success();
    assert_eq!(files(&root), stored);

    let dump = scratch.path().join("dump");
    cluster
        .run(&["dump", &url, dump.to_str().unwrap()])
        .success();
    drop(cluster);
    let other = Cluster::with_dirs(1, |_, _| None, &[]);
    let url = other.volume_url("vol");
    other
        .run(&["load", &url, dump.to_str().unwrap(), "--force"])
        .success();
    let mount = other.mount("vol");
    assert!(fs::read(mount.join("file")).unwrap() == data);
    let is_segment = |path: &PathBuf| !path.parent().unwrap().ends_with("vol");
    let segments = || {
        files(&root)
            .into_iter()
            .filter(is_segment)
            .collect::<Vec<_>>()
    };
    let deleted = segments();
    fs::remove_file(mount.join("file")).unwrap();
    let is_reclaimed = || other.volume("vol")["deletions_waiting"] == 0 && segments().is_empty();
    wait_for("the deletions", Duration::from_secs(60), || {
        is_reclaimed().then_some(())
    });
    mount.unmount();
    for leak in &deleted {
        fs::write(leak, "leaked").unwrap();
    }
    let collected = other.run(&["gc", &url, "--delete", "--json"]).success();
    assert_eq!(collected.json()["deleted"], deleted.len());
    assert_eq!(segments(), [] as [PathBuf; 0]);
    other.run(&["destroy", &url, "--yes"]).success();
    assert_eq!(files(&root), [] as [PathBuf; 0]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_lost_shard_is_created_again_or_left_behind_and_the_others_keep_their_data() {
    let (cluster, scratch) = (Cluster::with_dirs(1, |_, _| None, &[]), scratch());
    let (root, url) = (scratch.path(), cluster.volume_url("vol"));
    let flags = ["--shards", "3", "--block-size", "64K"];
    format(&cluster, &root.join("old/b%d"), &flags).success();
    let (mount, data) = (cluster.mount("vol"), noise(2 << 20, 1));
    fs::write(mount.join("file"), &data).unwrap();
    mount.unmount();
    run(Command::new("cp")
        .current_dir(root)
        .args(["-a", "old", "copy"]))
    .success();
    let [copy, new] = ["copy/b%d", "new/b%d"].map(|it| root.join(it).display().to_string());
    let count = |shard: &str| files(&root.join(shard)).len();
    let repair = ["fsck", &url, "--level", "data", "--repair"];
    let restore = [&repair[..], &["--bucket2", &copy]].concat();

    // Without any marker, nothing shows that the address is right.
    fs::rename(root.join("old"), root.join("aside")).unwrap();
    cluster.run(&repair).failure(1, "cannot be used");
    fs::rename(root.join("aside"), root.join("old")).unwrap();

    fs::remove_dir_all(root.join("old/b0")).unwrap();
    let repaired = cluster.run(&repair);
    assert_eq!(repaired.code, 4, "{repaired:?}");
    cluster.mount("vol").unmount();
    cluster.run(&restore).success();

    // An interrupted move has left its markers in the new buckets.
    for shard in ["b0/vol", "b1/vol", "b2/vol"] {
        let [from, to] = ["old", "new"].map(|it| root.join(it).join(shard));
        fs::create_dir_all(&to).unwrap();
        fs::copy(from.join(".heliofs-volume"), to.join(".heliofs-volume")).unwrap();
    }
    fs::remove_dir_all(root.join("old/b1")).unwrap();
    let config = ["config", &url, "--bucket", &new];
    cluster.run(&config).failure(1, "one of the current shards");
    cluster
        .run(&[&config[..], &["--abandon-bucket"]].concat())
        .success();
    assert_eq!(
        ["new/b0", "new/b1", "new/b2"].map(count),
        [count("old/b0"), 1, count("old/b2")]
    );

    // The copy has lost a shard too, whose segments stay missing.
    fs::remove_dir_all(root.join("copy/b0")).unwrap();
    let (segment, aside) = (
        files(&root.join("new/b0")).pop().unwrap(),
        root.join("aside"),
    );
    fs::rename(&segment, &aside).unwrap();
    let restored = cluster.run(&restore);
    assert_eq!(restored.code, 4, "{restored:?}");
    fs::rename(&aside, &segment).unwrap();
    let mount = cluster.mount("vol");
    assert!(fs::read(mount.join("file")).unwrap() == data);
    mount.unmount();
}

#[test]
fn a_promotion_reads_and_raises_the_epoch_although_another_shard_is_lost() {
    let (source, scratch) = (Cluster::with_dirs(1, |_, _| None, &[]), scratch());
    let root = scratch.path();
    format(&source, &root.join("b%d"), &["--shards", "2"]).success();
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, "vol");
    drop(source);
    fs::remove_dir_all(root.join("b1")).unwrap();
    let (epoch, url) = (root.join("b0/vol/.heliofs-epoch"), mirror.volume_url("vol"));
    fs::write(&epoch, r#"{"format":1,"epoch":5}"#).unwrap();
    let promote = [
        "mirror",
        "promote",
        &url,
        "--force",
        "--i-know-the-source-is-dead",
    ];
    mirror.run(&promote).failure(1, "in epoch 5");
    mirror
        .run(&[&promote[..], &["--even-if-superseded"]].concat())
        .success();
    let written: serde_json::Value = fs::read_to_string(&epoch).unwrap().parse().unwrap();
    assert_eq!(written["epoch"], 6);
}
