//! Logs, databases and snapshots on a volume that has been in use for a while.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{fsck, objects, segments_of, stored_bytes};
use crate::support::health::Monitor;
use crate::support::{Cluster, Mount, always_upload, noise, wait_for};

const WITHIN: Duration = Duration::from_secs(90);
const PAGE: u64 = 4096;

struct Site {
    cluster: Cluster,
    url: String,
    bucket: PathBuf,
}

impl Site {
    fn new() -> Self {
        let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
        cluster.format_file("vol", &["--deletion-grace", "0s", "--trash-days", "0"]);
        Self {
            url: cluster.volume_url("vol"),
            bucket: cluster.directory.join("bucket/vol"),
            cluster,
        }
    }

    fn mount(&self, flags: &[&str]) -> Mount {
        Mount::of(&self.cluster, "vol", flags)
    }

    fn snapshot(&self, directory: &Path, name: &str) {
        let create = [
            "snapshot",
            "create",
            directory.to_str().unwrap(),
            "--name",
            name,
        ];
        self.cluster.run(&create).success();
    }

    fn maintain(&self) {
        self.cluster.run(&["compact", &self.url]).success();
        self.cluster.run(&["gc", &self.url, "--delete"]).success();
    }

    /// Reads a file through a new mount, and returns it with the number of GETs.
    fn read_cold(&self, name: &str) -> (Vec<u8>, u64) {
        let monitor = Monitor::on_free_port();
        let mount = self.mount(&["--no-bgjob", "--metrics", &monitor.0]);
        let content = fs::read(mount.join(name)).unwrap();
        (
            content,
            monitor.value("heliofs_blockstore_gets_total").unwrap() as u64,
        )
    }
}

/// A file of 8 MiB in which every second page of the first `updates` pairs has been rewritten.
fn database(path: &Path, updates: u64) -> File {
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).open(path).unwrap();
    file.write_all_at(&noise(8 << 20, 1), 0).unwrap();
    file.sync_all().unwrap();
    for update in 0..updates {
        let page = 2 + update * 7 % updates * 2;
        file.write_all_at(&noise(PAGE as usize, page), page * PAGE)
            .unwrap();
        if update % 50 == 49 {
            file.sync_all().unwrap();
        }
    }
    file
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_snapshot_shows_several_fragmented_files_at_one_moment() {
    always_upload();
    let site = Site::new();
    let mount = site.mount(&["--compact-interval", "1s"]);
    fs::create_dir(mount.join("app")).unwrap();
    let (large, small) = (mount.join("app/large"), mount.join("app/small"));
    drop(database(&large, 1000));
    fs::write(&small, [0; 2 * PAGE as usize]).unwrap();
    // A counter goes through these places in turn, so none is ever ahead of the one before it.
    let places = [("large", 0), ("small", 0), ("large", (8 << 20) - PAGE)];
    let (stop, begun) = (AtomicBool::new(false), std::sync::Barrier::new(2));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in 1_u64.. {
                for (name, offset) in places {
                    let path = mount.join("app").join(name);
                    let file = OpenOptions::new().write(true).open(path).unwrap();
                    file.write_all_at(&number.to_be_bytes().repeat(512), offset)
                        .unwrap();
                    file.sync_all().unwrap();
                }
                if number == 1 {
                    begun.wait();
                }
                if stop.load(Ordering::Relaxed) {
                    return;
                }
            }
        });
        begun.wait();
        let taken = scope
            .spawn(|| (0..6).for_each(|n| site.snapshot(&mount.join("app"), &format!("s{n}"))));
        let taken = taken.join();
        stop.store(true, Ordering::Relaxed);
        taken.unwrap();
    });
    site.maintain();
    let reader = site.mount(&[]);
    for n in 0..6 {
        let [first, second, third] = places.map(|(name, offset)| {
            let (path, mut bytes) = (reader.join(format!(".snapshots/s{n}/{name}")), [0; 8]);
            File::open(path)
                .unwrap()
                .read_exact_at(&mut bytes, offset)
                .unwrap();
            u64::from_be_bytes(bytes)
        });
        let is_possible = first >= second && second >= third && first - third <= 1;
        assert!(is_possible, "snapshot {n} has {first}, {second}, {third}");
    }
    fsck(&site.cluster, "vol", &["--level", "data"]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_merges_a_slow_log_into_one_extent() {
    always_upload();
    let site = Site::new();
    let writer = site.mount(&["--no-bgjob"]);
    let (mut log, content) = (File::create(writer.join("log")).unwrap(), noise(500_000, 1));
    for line in content.chunks(5000) {
        log.write_all(line).unwrap();
        log.sync_all().unwrap();
    }
    drop(log);
    assert_eq!(objects(&site.bucket).len(), 100);
    let _maintainer = site.mount(&["--compact-interval", "1s"]);
    wait_for("one object", WITHIN, || {
        (objects(&site.bucket).len() == 1).then_some(())
    });
    assert_eq!(segments_of(&site.cluster, "vol", "/log").len(), 1);
    assert!(site.read_cold("log").0 == content);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_patched_file_is_read_with_few_requests_after_compaction() {
    always_upload();
    let site = Site::new();
    let mount = site.mount(&["--no-bgjob"]);
    for (name, updates) in [("fresh", 0), ("light", 100), ("heavy", 1000)] {
        drop(database(&mount.join(name), updates));
    }
    let before = ["light", "heavy"].map(|name| (name, fs::read(mount.join(name)).unwrap()));
    site.maintain();
    let (_, fresh) = site.read_cold("fresh");
    for (name, content) in before {
        let (read, requests) = site.read_cold(name);
        assert!(read == content, "{name}");
        assert!(requests <= 3 * fresh, "{name}: {requests} against {fresh}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn snapshots_neither_stop_compaction_nor_get_copies_of_their_own() {
    let site = Site::new();
    let mount = site.mount(&["--no-bgjob"]);
    fs::create_dir(mount.join("home")).unwrap();
    let content = noise(4 << 20, 1);
    fs::write(mount.join("home/file"), &content).unwrap();
    let file = OpenOptions::new().write(true).open(mount.join("home/file"));
    file.unwrap().set_len(512 << 10).unwrap();
    // With the original, their references add up to the whole segment.
    for n in 0..7 {
        site.snapshot(&mount.join("home"), &format!("s{n}"));
    }
    // The leader releases the last snapshot's view in the background.
    wait_for("one copy of the live data", WITHIN, || {
        site.maintain();
        (stored_bytes(&site.bucket) < 600 << 10).then_some(())
    });
    assert!(site.read_cold(".snapshots/s3/file").0 == content[..512 << 10]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn status_says_when_nobody_deletes_and_gc_does_it() {
    let site = Site::new();
    let mount = site.mount(&["--no-bgjob"]);
    fs::write(mount.join("checkpoint"), noise(8 << 20, 1)).unwrap();
    fs::remove_file(mount.join("checkpoint")).unwrap();
    let is_reported = || {
        let status = site.cluster.run(&["status", &site.url]).success();
        status.out.contains("Nobody deletes")
    };
    wait_for("the notice", WITHIN, || is_reported().then_some(()));
    let done = site.cluster.run(&["gc", &site.url, "--delete", "--json"]);
    assert_eq!(done.success().json()["expired"], 2);
    assert_eq!(objects(&site.bucket), [""; 0].map(PathBuf::from));
    assert!(!is_reported());
}
