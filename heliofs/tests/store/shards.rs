//! Administrative commands on a volume whose objects are spread over several buckets.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::{Cluster, Ran, noise, scratch, wait_for};

fn format(cluster: &Cluster, bucket: &Path, flags: &[&str]) -> Ran {
    let (url, bucket) = (cluster.volume_url("vol"), bucket.to_str().unwrap());
    cluster.run(&[&["format", &url, "--bucket", bucket], flags].concat())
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
