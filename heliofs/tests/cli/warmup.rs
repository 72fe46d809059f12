//! warmup fills caches; objbench measures a store and leaves nothing behind.

use crate::support;

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use support::{Cluster, Mount, Proxy, S3, noise};

#[test]
#[ignore = "needs root and FUSE"]
fn what_was_warmed_up_is_read_without_the_bucket() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("warm", &["--compress", "lz4"]);
    let bucket = cluster.directory.join("bucket/warm");
    let data = support::data::compressible(6_000_000, 0);
    let mount = cluster.mount_deferred("warm");
    fs::create_dir_all(mount.join("dir/deep")).unwrap();
    fs::write(mount.join("dir/large"), &data).unwrap();
    fs::hard_link(mount.join("dir/large"), mount.join("dir/deep/again")).unwrap();
    for n in 0..50 {
        fs::write(
            mount.join(format!("dir/deep/{n}")),
            &data[n * 1000..n * 1000 + 9000],
        )
        .unwrap();
    }
    mount.unmount();

    // Two disks, so to speak.
    let caches = [
        cluster.directory.join("cache-1"),
        cluster.directory.join("cache-2"),
    ];
    let both = format!("{}:{}", caches[0].display(), caches[1].display());
    let flags = ["--io-timeout", "2s", "--no-bgjob"];
    let mount = Mount::with_cache(&cluster, "warm", Some(both.as_ref()), &flags);
    let path = mount.join("dir");
    let ran = cluster
        .run(&["warmup", path.to_str().unwrap(), "--json"])
        .success()
        .json();
    assert_eq!(ran["files"], 51, "{ran}");
    assert_eq!(ran["bytes"], 6_000_000 + 50 * 9000, "{ran}");
    assert!(caches.iter().all(|cache| cache.exists()));
    let away = bucket.with_extension("away");
    fs::rename(&bucket, &away).unwrap();
    assert!(fs::read(mount.join("dir/large")).unwrap() == data);
    for n in 0..50 {
        let read = fs::read(mount.join(format!("dir/deep/{n}"))).unwrap();
        assert!(read == data[n * 1000..n * 1000 + 9000], "{n}");
    }
    fs::rename(&away, &bucket).unwrap();
    mount.unmount();
    let elsewhere = cluster.directory.to_str().unwrap().to_owned();
    cluster
        .run(&["warmup", &elsewhere])
        .failure(1, "not in a mount");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_warm_up_succeeds_only_if_the_disk_cache_has_all_of_the_data() {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("warm", &[]);
    let warmup = |mount: &Mount, flags: &[&str]| {
        cluster.run(&[&["warmup", mount.path.to_str().unwrap()], flags].concat())
    };
    // The end of a large file bypasses the disk cache, but stays in the kernel's.
    let (data, cache) = (noise(72 << 20, 1), cluster.directory.join("cache"));
    let mount = Mount::with_cache(&cluster, "warm", Some(&cache), &["--no-bgjob"]);
    fs::write(mount.join("checkpoint"), &data).unwrap();
    fs::write(mount.join("empty"), "").unwrap();
    let report = warmup(&mount, &["--json"]).success().json();
    assert!(
        report["files"] == 2 && report["missing_bytes"] == 0,
        "{report}"
    );
    mount.unmount();

    let flags = ["--no-bgjob", "--io-timeout", "2s"];
    let mount = Mount::with_cache(&cluster, "warm", Some(&cache), &flags);
    let (bucket, away) = (
        cluster.directory.join("bucket/warm"),
        cluster.directory.join("away"),
    );
    fs::rename(&bucket, &away).unwrap();
    warmup(&mount, &["--check"]).success();
    assert!(fs::read(mount.join("checkpoint")).unwrap() == data);
    warmup(&mount, &["--evict"]).success();
    let checked = warmup(&mount, &["--check", "--json"]);
    assert_eq!(checked.code, 1);
    assert_eq!(checked.json()["missing_bytes"], data.len());
    warmup(&mount, &[]).failure(1, "1 file failed");
    warmup(&mount, &["--proxies"]).failure(1, "no proxy group");
    fs::rename(&away, &bucket).unwrap();

    for size in ["32M", "0"] {
        let small = Mount::of(&cluster, "warm", &["--cache-size", size]);
        warmup(&small, &[]).failure(1, "not completely cached");
    }
}

/// A cluster with the volume `warm`, and the content of its only file, `data`.
fn with_data(bytes: usize) -> (Cluster, bytes::Bytes) {
    let (cluster, data) = (Cluster::with_dirs(1, |_, _| None, &[]), noise(bytes, 1));
    cluster.format_file("warm", &[]);
    let writer = cluster.mount("warm");
    fs::write(writer.join("data"), &data).unwrap();
    writer.unmount();
    (cluster, data)
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_proxy_group_is_filled_checked_and_emptied_through_a_mount() {
    let (cluster, data) = with_data(12 << 20);
    let proxies =
        ["one", "two"].map(|it| Proxy::of(&cluster, "warm", &cluster.directory.join(it), &[]));
    let group = proxies.each_ref().map(|it| it.address.as_str()).join(",");
    let flags = ["--proxy-group", &group, "--cache-size", "0", "--no-bgjob"];
    let mount = Mount::of(&cluster, "warm", &flags);
    let warmup =
        |flag: &str| cluster.run(&["warmup", "--proxies", flag, mount.path.to_str().unwrap()]);
    warmup("--check").failure(1, "not completely cached");
    assert_eq!(warmup("--json").success().json()["missing_bytes"], 0);

    let [bucket, away] = ["bucket/warm", "away"].map(|it| cluster.directory.join(it));
    fs::rename(&bucket, &away).unwrap();
    warmup("--check").success();
    assert!(fs::read(mount.join("data")).unwrap() == data);
    warmup("--evict").success();
    warmup("--check").failure(1, "not completely cached");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_symbolic_link_that_is_named_stands_for_its_target() {
    let (cluster, data) = with_data(1 << 20);
    let mount = cluster.mount("warm");
    let warmup = |name: &str, target: &str| {
        let link = mount.join(name);
        std::os::unix::fs::symlink(target, &link).unwrap();
        cluster.run(&["warmup", link.to_str().unwrap()])
    };
    let cached = format!("{}.0 MiB in 1 file", data.len() >> 20);
    for (name, target) in [("file", "data"), ("directory", ".")] {
        let ran = warmup(name, target).success();
        assert!(ran.out.contains(&cached), "{ran:?}");
    }
    warmup("dangling", "nothing").failure(1, "belongs to a mount");
    warmup("outside", "/").failure(1, "belongs to a mount");
}

/// Makes the mount hang up on requests that contain one of `unknown`, as earlier releases do.
fn pretend_outdated(mount: &Mount, unknown: &'static [&'static str]) {
    let socket = format!("/run/heliofs/{}.sock", mount.process.pid());
    // The descriptor keeps the socket reachable without its name.
    let real = support::wait_for("the socket", std::time::Duration::from_secs(60), || {
        open(
            socket.as_str(),
            OFlag::O_PATH | OFlag::O_CLOEXEC,
            Mode::empty(),
        )
        .ok()
    });
    fs::remove_file(&socket).unwrap();
    let listener = UnixListener::bind(&socket).unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (mut client, mut line) = (client.unwrap(), String::new());
            BufReader::new(&client).read_line(&mut line).unwrap();
            if !unknown.iter().any(|it| line.contains(it)) {
                let path = format!("/proc/self/fd/{}", real.as_raw_fd());
                let mut mount = UnixStream::connect(path).unwrap();
                mount.write_all(line.as_bytes()).unwrap();
                io::copy(&mut mount, &mut client).unwrap();
            }
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_of_an_earlier_release_is_checked_by_reading_again() {
    let (cluster, _) = with_data(96 << 20);
    let warmup = |flags: &[&str], unknown: &'static [&'static str]| {
        let mount = Mount::of(&cluster, "warm", flags);
        pretend_outdated(&mount, unknown);
        cluster.run(&["warmup", mount.path.to_str().unwrap()])
    };
    let fitting = warmup(&[], &["warm"]).success();
    assert!(fitting.err.contains("reading them again"), "{fitting:?}");
    let small = ["--cache-size", "0", "--buffer-size", "64M"];
    warmup(&small, &["warm"]).failure(1, "not completely cached");
    warmup(&[], &["warm", "counts"]).failure(1, "cannot confirm");
}

#[test]
#[ignore = "needs SeaweedFS"]
fn a_store_is_measured_and_left_clean() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let s3 = S3::start();
    // Makes the bucket.
    cluster.format_s3("bench", &s3, &[]);
    let url = s3.bucket_url("bench");
    let few = [
        "--objects",
        "4",
        "--small-objects",
        "20",
        "--block-size",
        "256K",
        "--json",
    ];
    let mut arguments = vec!["objbench", &url];
    arguments.extend(few);
    let ran = cluster
        .run_with(&arguments, |command| s3.keys(command))
        .success()
        .json();
    assert_eq!(ran["conditional_put"], true, "{ran}");
    let measured = ran["measured"].as_array().unwrap();
    assert_eq!(measured.len(), 6, "{ran}");
    assert!(
        measured
            .iter()
            .all(|it| it["requests"].as_u64().unwrap() > 0),
        "{ran}"
    );

    let directory = cluster.directory.join("plain");
    fs::create_dir(&directory).unwrap();
    let mut arguments = vec!["objbench", directory.to_str().unwrap(), "--storage", "file"];
    arguments.extend(few);
    cluster.run(&arguments).success();
    let left: Vec<_> = walk(&directory);
    assert!(left.is_empty(), "{left:?}");
}

fn walk(directory: &std::path::Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        match entry.file_type().unwrap().is_dir() {
            true => files.extend(walk(&entry.path())),
            false => files.push(entry.path()),
        }
    }
    files
}
