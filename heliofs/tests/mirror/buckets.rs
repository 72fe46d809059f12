//! One of a mirror's two buckets is down, full or denied.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::support::cluster::HELIOFS;
use crate::support::mirror::{
    VOLUME, catch_up, copy_all, mirror_of, mirror_status, wait_complete, wait_for_problem,
};
use crate::support::odd_s3::{Habit, OddS3};
use crate::support::{Cluster, Mount, Process, Ran, noise, scratch};

const FILES: u64 = 20;

fn keys(command: &mut Command) {
    command
        .env("HELIOFS_ACCESS_KEY", "right")
        .env("HELIOFS_SECRET_KEY", "secret");
}

struct Regions {
    source: Cluster,
    mirror: Cluster,
    west: OddS3,
    east: OddS3,
}

impl Regions {
    fn start() -> Self {
        crate::support::always_upload();
        let [west, east] = [(); 2].map(|()| OddS3::start(&[Habit::Keys("right".to_owned())]));
        let source = Cluster::with_dirs(1, |_, _| None, &[]);
        let format = [
            "format",
            &source.volume_url(VOLUME),
            "--bucket",
            &west.url("west"),
            "--no-backup",
        ];
        source.run_with(&format, keys).success();
        let mirror = mirror_of(&source, &source.url(), 1, &[]);
        catch_up(&source, &mirror, VOLUME);
        let give = [
            "mirror",
            "bucket",
            &mirror.volume_url(VOLUME),
            "--bucket",
            &east.url("east"),
        ];
        mirror.run_with(&give, keys).success();
        Self {
            source,
            mirror,
            west,
            east,
        }
    }

    fn write(&self) {
        let mount = Mount::of(&self.source, VOLUME, &["--no-bgjob"]);
        for seed in 0..FILES {
            fs::write(mount.join(seed.to_string()), noise(50_000, seed)).unwrap();
        }
        mount.unmount();
        catch_up(&self.source, &self.mirror, VOLUME);
    }
}

fn assert_reads(mount: &Mount) {
    for seed in 0..FILES {
        assert!(fs::read(mount.join(seed.to_string())).unwrap() == noise(50_000, seed));
    }
}

/// The store fails all requests. Returns the count of those for segments.
fn take_down(store: &OddS3) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let (counted, seen) = (
        Arc::clone(&count),
        std::sync::Mutex::new(std::collections::BTreeSet::new()),
    );
    store.gate(move |request, _| {
        if !request.target.contains(".heliofs")
            && seen.lock().unwrap().insert(request.target.clone())
        {
            counted.fetch_add(1, Ordering::Relaxed);
        }
        Some((503, "ServiceUnavailable"))
    });
    count
}

/// Runs `mount -d`, and unmounts again.
fn mount_in_background(cluster: &Cluster, flags: &[&str]) -> Ran {
    let (point, url) = (scratch(), cluster.volume_url(VOLUME));
    let (point, log) = (
        point.path().to_str().unwrap(),
        cluster.directory.join("mount.log"),
    );
    let mount = [
        "mount",
        &url,
        point,
        "-d",
        "--cache-size",
        "0",
        "--log-file",
        log.to_str().unwrap(),
    ];
    let ran = cluster.run(&[&mount, flags].concat());
    if ran.code == 0 {
        cluster.run(&["umount", point]).success();
    }
    ran
}

#[test]
#[ignore = "needs root and FUSE"]
fn one_usable_bucket_is_enough_to_mount_and_only_one_object_waits_for_the_other() {
    let regions = Regions::start();
    regions.write();
    copy_all(&regions.mirror);
    let before = regions.mirror.mount(VOLUME);
    let objects_asked = take_down(&regions.east);
    assert_reads(&before);
    let during = regions.mirror.mount(VOLUME);
    assert_reads(&during);
    assert_eq!(objects_asked.load(Ordering::Relaxed), 1);

    regions.east.gate(|_, _| None);
    for mount in [&before, &during] {
        mount.process.wait_for_line("is usable again");
    }
    take_down(&regions.west);
    let read_from = [
        "--read-from",
        &regions.mirror.volume_url(VOLUME),
        "--no-bgjob",
    ];
    assert_reads(&Mount::of(&regions.source, VOLUME, &read_from));
    assert_reads(&regions.mirror.mount(VOLUME));
}

#[test]
#[ignore = "needs root and FUSE"]
fn rejected_credentials_name_their_bucket_and_unused_ones_are_an_error() {
    let regions = Regions::start();
    let wrong = ["--access-key2", "wrong", "--secret-key2", "wrong"];
    let said = mount_in_background(&regions.mirror, &wrong).success().err;
    let bucket = format!(
        "warning: the source bucket {} denies access",
        regions.west.url("west")
    );
    assert!(
        said.contains(&bucket) && said.contains("InvalidAccessKeyId"),
        "{said}"
    );
    let first = ["--access-key", "wrong", "--secret-key", "wrong"];
    mount_in_background(&regions.mirror, &first).failure(1, "InvalidAccessKeyId");

    mount_in_background(&regions.source, &wrong).failure(2, "heliofs mirror bucket");
    let (home, url) = (scratch(), regions.source.volume_url(VOLUME));
    let auth = [&["auth", "saved", "--meta", &url][..], &wrong].concat();
    let refused = regions.source.run_with(&auth, |it| {
        it.env("HOME", home.path())
            .env("XDG_CONFIG_HOME", home.path());
    });
    refused.failure(2, "heliofs mirror bucket");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_full_replica_bucket_makes_the_mirror_unhealthy_until_it_has_space() {
    let regions = Regions::start();
    regions
        .east
        .gate(|request, _| (request.method == "PUT").then_some((403, "QuotaExceeded")));
    let (url, log) = (
        regions.mirror.volume_url(VOLUME),
        regions.mirror.directory.join("worker.log"),
    );
    let worker = Process::start("the worker", &log, Path::new(HELIOFS), |command| {
        command.args(["mirror", "worker", &url, "--threads", "1", "--token-file"]);
        command.arg(&regions.mirror.token_file);
    });
    regions.write();
    worker.wait_for_line("QuotaExceeded");
    let problem = wait_for_problem(&regions.mirror, "backlog", "has not advanced");
    assert!(
        problem.contains("QuotaExceeded") && problem.contains(&regions.east.url("east")),
        "{problem}"
    );

    regions.east.gate(|_, _| None);
    wait_complete(&regions.source, &regions.mirror, VOLUME);
    let status = regions.mirror.status();
    assert_eq!(status["healthy"], true, "{status}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_denied_object_holds_the_complete_position_back_until_it_can_be_read() {
    let regions = Regions::start();
    regions.write();
    let first = std::sync::OnceLock::new();
    regions.west.gate(move |request, _| {
        let is_denied = !request.target.contains(".heliofs")
            && *first.get_or_init(|| request.target.clone()) == request.target;
        is_denied.then_some((403, "AccessDenied"))
    });
    let url = regions.mirror.volume_url(VOLUME);
    let worker = regions.mirror.run(&["mirror", "worker", &url, "--once"]);
    worker.failure(4, "1 object could not be copied");
    let status = mirror_status(&regions.mirror, VOLUME).unwrap();
    assert_ne!(status["complete"], status["applied"], "{status}");

    regions.west.gate(|_, _| None);
    copy_all(&regions.mirror);
    take_down(&regions.west);
    let complete = ["--mirror-read", "complete"];
    assert_reads(&Mount::of(&regions.mirror, VOLUME, &complete));
}

#[test]
fn a_bucket_that_expires_objects_is_reported_by_format_and_by_status() {
    let (store, cluster) = (
        OddS3::start(&[Habit::Lifecycle]),
        Cluster::with_dirs(1, |_, _| None, &[]),
    );
    let format = [
        "format",
        &cluster.volume_url(VOLUME),
        "--bucket",
        &store.url("west"),
    ];
    let said = cluster.run_with(&format, keys).success().err;
    assert!(
        said.contains("lifecycle rule") && said.contains("old-data"),
        "{said}"
    );
    wait_for_problem(&cluster, "bucket-expiry", "old-data");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_of_complete_positions_shows_what_a_wait_for_data_has_confirmed() {
    let regions = Regions::start();
    let writer = regions.source.mount(VOLUME);
    copy_all(&regions.mirror);
    let reader = Mount::of(&regions.mirror, VOLUME, &["--mirror-read", "complete"]);
    let [from, to] = [&regions.source, &regions.mirror].map(|it| it.volume_url(VOLUME));
    for round in 0..10 {
        fs::write(writer.join("step"), noise(3000, round)).unwrap();
        let token = regions.source.run(&["mirror", "token", &from]).success();
        let wait = ["mirror", "wait", &to, token.out.trim(), "--data"];
        regions.mirror.run(&wait).success();
        assert!(fs::read(reader.join("step")).unwrap() == noise(3000, round));
    }
}
