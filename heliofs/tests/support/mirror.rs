//! A mirror cluster of another cluster, and how the two compare.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::{Cluster, Ran, S3, scratch, wait_for};

/// Nodes that mirror `source`, which they reach at `url`.
pub fn mirror_of(source: &Cluster, url: &str, nodes: usize, flags: &[&str]) -> Cluster {
    let token = source.token_file.to_str().unwrap();
    let mut all = vec!["--mirror-of", url, "--mirror-token-file", token];
    all.extend(flags);
    Cluster::with_dirs(nodes, |_, _| None, &all)
}

/// An upgraded cluster whose first volume has the id that earlier releases gave it.
pub fn with_volume_id_1(nodes: usize, volume: &str) -> Cluster {
    let mut cluster = Cluster::with_dirs(nodes, |_, _| None, &["--keep-core-level"]);
    cluster.format_file(volume, &[]);
    let kept = cluster.volume(volume)["core_level"].clone();
    cluster.flags.clear();
    for node in 0..nodes {
        cluster.stop_node(node);
        cluster.start_node(node);
    }
    cluster.leader();
    wait_for("the upgrade", Duration::from_secs(60), || {
        (cluster.volume(volume)["core_level"] != kept).then_some(())
    });
    assert_eq!(cluster.volume(volume)["id"], 1);
    cluster
}

/// Gives a volume of the mirror a bucket of its own, in a directory.
pub fn give_bucket(mirror: &Cluster, volume: &str, bucket: &Path, flags: &[&str]) -> Ran {
    let (url, bucket) = (mirror.volume_url(volume), bucket.to_str().unwrap());
    let mut ask = vec![
        "mirror",
        "bucket",
        &url,
        "--storage",
        "file",
        "--bucket",
        bucket,
    ];
    ask.extend(flags);
    mirror.run(&ask)
}

/// The same, in one of an S3 server.
pub fn give_s3_bucket(mirror: &Cluster, volume: &str, s3: &S3, bucket: &str) {
    let url = mirror.volume_url(volume);
    let ask = ["mirror", "bucket", &url, "--bucket", bucket];
    mirror.run_with(&ask, |command| s3.keys(command)).success();
}

/// Where the source is.
pub fn token(source: &Cluster, volume: &str) -> String {
    let token = source.run(&["mirror", "token", &source.volume_url(volume)]);
    token.success().out.trim().to_owned()
}

/// Waits until the mirror's own bucket has everything that the source has now.
pub fn wait_complete(source: &Cluster, mirror: &Cluster, volume: &str) {
    let (url, token) = (mirror.volume_url(volume), token(source, volume));
    mirror
        .run(&["mirror", "wait", &url, &token, "--data", "--timeout", "60s"])
        .success();
}

/// What `heliofs mirror status` says of a volume; `None` while nobody can say.
pub fn mirror_status(mirror: &Cluster, volume: &str) -> Option<Value> {
    let ran = mirror.run(&["mirror", "status", &mirror.volume_url(volume), "--json"]);
    (ran.code == 0).then(|| ran.json()[0].clone())
}

/// Waits until the mirror's status is as wanted; the status.
pub fn wait_for_status(
    mirror: &Cluster,
    volume: &str,
    what: &str,
    wanted: impl Fn(&Value) -> bool,
) -> Value {
    let mut last = None;
    wait_for(what, Duration::from_secs(60), || {
        last = mirror_status(mirror, volume).or(last.take());
        last.clone().filter(&wanted)
    })
}

/// Takes a token at the source and waits for it at the mirror.
pub fn catch_up(source: &Cluster, mirror: &Cluster, volume: &str) -> String {
    let token = token(source, volume);
    // Until the volume is loaded for the first time there is nothing to wait at.
    wait_for(
        "the mirror's reaching the source",
        Duration::from_secs(120),
        || {
            let url = mirror.volume_url(volume);
            let ran = mirror.run(&["mirror", "wait", &url, &token, "--timeout", "30s"]);
            (ran.code == 0).then_some(())
        },
    );
    token
}

/// Source and mirror have equal records, and so have all nodes of each.
pub fn assert_mirror_equal(source: &Cluster, mirror: &Cluster, volume: &str) {
    catch_up(source, mirror, volume);
    mirror
        .run(&[
            "mirror",
            "verify",
            &mirror.volume_url(volume),
            "--source",
            &source.url(),
        ])
        .success();
    source.assert_replicas_equal(volume);
    mirror.assert_replicas_equal(volume);
    let status = mirror_status(mirror, volume).unwrap();
    assert_eq!(status["state"], "following", "{status}");
}

/// The volume of [`Regions`].
pub const VOLUME: &str = "photos";

/// Source and mirror, each of one node, with a directory each for their objects.
pub struct Regions {
    pub source: Cluster,
    pub mirror: Cluster,
    pub buckets: tempfile::TempDir,
}

impl Regions {
    pub fn start(nodes: usize) -> Self {
        Self::with_flags(nodes, &[], &[])
    }

    pub fn with_flags(nodes: usize, source_flags: &[&str], mirror_flags: &[&str]) -> Self {
        let buckets = scratch();
        let source = Cluster::with_dirs(1, |_, _| None, source_flags);
        let regions = Self {
            mirror: mirror_of(&source, &source.url(), nodes, mirror_flags),
            source,
            buckets,
        };
        let bucket = regions.bucket("source");
        regions
            .source
            .run(&[
                "format",
                &regions.source.volume_url(VOLUME),
                "--bucket",
                bucket.to_str().unwrap(),
                "--deletion-grace",
                "0s",
                "--no-backup",
            ])
            .success();
        catch_up(&regions.source, &regions.mirror, VOLUME);
        regions
    }

    pub fn bucket(&self, region: &str) -> PathBuf {
        self.buckets.path().join(region)
    }

    pub fn mirror_url(&self) -> String {
        self.mirror.volume_url(VOLUME)
    }

    pub fn give_bucket(&self, flags: &[&str]) -> Ran {
        give_bucket(&self.mirror, VOLUME, &self.bucket("mirror"), flags)
    }

    pub fn token(&self) -> String {
        token(&self.source, VOLUME)
    }

    /// Waits until the mirror's bucket has everything that the source has acknowledged.
    pub fn complete(&self) {
        let token = self.token();
        self.mirror
            .run(&[
                "mirror",
                "wait",
                &self.mirror_url(),
                &token,
                "--data",
                "--timeout",
                "120s",
            ])
            .success();
    }

    pub fn worker(&self, flags: &[&str]) -> Ran {
        let url = self.mirror_url();
        let mut all = vec!["mirror", "worker", &url, "--once", "--json"];
        all.extend(flags);
        self.mirror.run(&all)
    }

    pub fn copies(&self) -> Value {
        mirror_status(&self.mirror, VOLUME).unwrap()["bucket"].clone()
    }

    /// Objects of segments by name, in one region's bucket.
    pub fn objects(&self, region: &str) -> BTreeMap<PathBuf, Vec<u8>> {
        let root = self.bucket(region).join(VOLUME);
        let mut found = BTreeMap::new();
        for directory in fs::read_dir(&root).unwrap() {
            let directory = directory.unwrap().path();
            if !directory.is_dir() {
                continue;
            }
            for object in fs::read_dir(directory).unwrap() {
                let path = object.unwrap().path();
                // What a killed process had not finished writing.
                if path.to_string_lossy().contains('#') {
                    continue;
                }
                match fs::read(&path) {
                    Ok(bytes) => {
                        found.insert(path.strip_prefix(&root).unwrap().to_owned(), bytes);
                    }
                    Err(gone) => assert_eq!(gone.kind(), std::io::ErrorKind::NotFound, "{path:?}"),
                }
            }
        }
        found
    }
}

/// Everything that can be seen of a tree: paths, kinds, modes, owners, times and contents.
pub fn tree(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut open = vec![root.to_owned()];
    while let Some(directory) = open.pop() {
        for entry in fs::read_dir(&directory).unwrap() {
            let path = entry.unwrap().path();
            let meta = fs::symlink_metadata(&path).unwrap();
            let content = if meta.is_dir() {
                open.push(path.clone());
                String::new()
            } else if meta.is_symlink() {
                fs::read_link(&path).unwrap().to_string_lossy().into_owned()
            } else {
                let bytes = fs::read(&path).unwrap();
                format!("{} bytes, hash {:016x}", bytes.len(), xxh3_64(&bytes))
            };
            let line = format!(
                "{:o} {}:{} {} {}.{} {content}",
                meta.mode(),
                meta.uid(),
                meta.gid(),
                meta.size(),
                meta.mtime(),
                meta.mtime_nsec(),
            );
            found.insert(path.strip_prefix(root).unwrap().to_owned(), line);
        }
    }
    found
}

pub const FORCE: [&str; 2] = ["--force", "--i-know-the-source-is-dead"];

pub fn promote(mirror: &Cluster, flags: &[&str]) -> Ran {
    let url = mirror.volume_url(VOLUME);
    mirror.run(&[&["mirror", "promote", &url], flags].concat())
}

/// Runs a worker until nothing is pending.
pub fn copy_all(mirror: &Cluster) {
    let url = mirror.volume_url(VOLUME);
    mirror.run(&["mirror", "worker", &url, "--once"]).success();
}

/// Waits until `status` has a problem of this kind that contains `text`, and returns it as JSON.
pub fn wait_for_problem(cluster: &Cluster, kind: &str, text: &str) -> String {
    wait_for(text, Duration::from_secs(120), || {
        let status = cluster.run(&["status", &cluster.url(), "--json"]).json();
        let problems = status["problems"].as_array()?.iter();
        let mut problems = problems
            .filter(|it| it["kind"] == kind)
            .map(Value::to_string);
        problems
            .find(|it| it.contains(text))
            .filter(|_| status["healthy"] == false)
    })
}
