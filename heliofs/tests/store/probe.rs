//! The probe that a bucket must pass, and stores that pass it in unusual ways.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::mirror::{VOLUME, catch_up, mirror_of};
use crate::support::odd_s3::{Habit, OddS3};
use crate::support::{BACKUP, Cluster, Mount, Ran, noise, scratch, wait_for};

fn one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

fn keys(command: &mut Command) {
    command
        .env("HELIOFS_ACCESS_KEY", "key")
        .env("HELIOFS_SECRET_KEY", "secret");
}

/// `heliofs WORDS… META-URL/VOLUME MORE…`
fn on(cluster: &Cluster, words: &str, more: &[&str]) -> Ran {
    let (words, url): (Vec<_>, _) = (words.split(' ').collect(), cluster.volume_url(VOLUME));
    cluster.run_with(&[&words[..], &[&url], more].concat(), keys)
}

fn store(path: &Path, seed: u64) -> std::io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(&noise(300_000, seed))?;
    file.sync_all()
}

fn segments(s3: &OddS3) -> Vec<String> {
    let mut keys = s3.keys("data/");
    keys.retain(|it| !it.contains(".heliofs"));
    keys
}

#[test]
fn no_command_adopts_a_bucket_that_rejects_whole_segments() {
    let (good, small) = (OddS3::start(&[]), OddS3::start(&[]));
    small.gate(|request, _| (request.body.len() > 1 << 20).then_some((413, "EntityTooLarge")));
    let (cluster, bucket) = (one_node(), small.url("data"));
    let rejects = |cluster: &Cluster, command| {
        on(cluster, command, &["--bucket", &bucket]).failure(1, "EntityTooLarge");
        assert_eq!(small.keys("data/"), [""; 0], "{command}");
    };
    rejects(&cluster, "format");
    on(&cluster, "format", &["--bucket", &good.url("data")]).success();
    let mirror = mirror_of(&cluster, &cluster.url(), 1, &[]);
    catch_up(&cluster, &mirror, VOLUME);
    rejects(&cluster, "config");
    rejects(&cluster, "backup create");
    rejects(&mirror, "mirror bucket");
    assert_eq!(cluster.volume(VOLUME)["bucket"], good.url("data"));
    assert!(!good.keys("data/").iter().any(|it| it.contains("probe")));
}

#[test]
fn a_bucket_that_ignores_ranges_is_rejected() {
    let s3 = OddS3::start(&[Habit::IgnoresRanges]);
    on(&one_node(), "format", &["--bucket", &s3.url("data")]).failure(1, "read a range");
}

#[test]
#[ignore = "needs root and FUSE"]
fn ranges_with_status_200_and_the_pages_of_a_firewall_do_not_fail_a_program() {
    let (s3, cluster) = (OddS3::start(&[Habit::RangesAs200]), one_node());
    on(
        &cluster,
        "format",
        &["--bucket", &s3.url("data"), "--no-backup"],
    )
    .success();
    let (writer, reader) = (cluster.mount(VOLUME), cluster.mount(VOLUME));
    let blocked = |start| s3.set(&[Habit::RangesAs200, Habit::Intercepts(start, 403)]);
    blocked("PUT /data/photos/00/");
    store(&writer.join("file"), 1).unwrap();
    blocked("GET /data/photos/00/");
    assert!(fs::read(reader.join("file")).unwrap() == noise(300_000, 1));
}

#[test]
fn a_fence_store_that_compares_bare_etags_keeps_its_lease() {
    let (s3, cluster) = (OddS3::start(&[Habit::BareEtags]), one_node());
    cluster.format_file(VOLUME, &[]);
    let fence = ["--fence-store", &s3.url("fence"), "--fence-lease", "2s"];
    on(&cluster, "config", &fence).success();
    let marker = s3
        .keys("fence/")
        .into_iter()
        .find(|it| !it.contains("probe"));
    let marker = marker.unwrap();
    for _ in 0..8 {
        let before = s3.get(&marker);
        wait_for("a renewal", Duration::from_secs(30), || {
            (s3.get(&marker) != before).then_some(())
        });
    }
    on(&cluster, "config", &["--capacity", "1G"]).success();
    on(&cluster, "config", &["--fence-store", "none"]).success();
}

#[test]
fn a_fence_store_must_honour_both_conditions() {
    let (ignoring, rejecting) = (OddS3::start(&[Habit::NoConditions]), OddS3::start(&[]));
    rejecting.gate(|it, _| {
        it.head
            .contains("\r\nif-match:")
            .then_some((412, "PreconditionFailed"))
    });
    let (cluster, directory) = (one_node(), scratch());
    let bucket = directory.path().to_str().unwrap();
    let stores = [
        (&ignoring, "ignores conditional"),
        (&rejecting, "condition holds"),
    ];
    for (s3, why) in stores {
        let fence = s3.url("fence");
        on(
            &cluster,
            "format",
            &["--bucket", bucket, "--fence-store", &fence],
        )
        .failure(1, why);
    }
    on(&cluster, "format", &["--bucket", bucket]).success();
    for (s3, why) in stores {
        on(&cluster, "config", &["--fence-store", &s3.url("fence")]).failure(1, why);
    }
    assert!(cluster.volume(VOLUME)["fence_store"].is_null());
}

#[test]
#[ignore = "needs root and FUSE"]
fn fsck_names_archived_files_and_never_discards_them() {
    let (s3, cluster) = (OddS3::start(&[]), one_node());
    on(
        &cluster,
        "format",
        &["--bucket", &s3.url("data"), "--no-backup"],
    )
    .success();
    let mount = cluster.mount(VOLUME);
    store(&mount.join("january"), 1).unwrap();
    store(&mount.join("february"), 2).unwrap();
    let archived = segments(&s3);
    store(&mount.join("today"), 3).unwrap();
    mount.unmount();
    s3.gate(move |request, _| {
        let is_archived = archived.iter().any(|it| request.target.ends_with(it));
        (request.method == "GET" && is_archived).then_some((403, "InvalidObjectState"))
    });
    let ran = on(&cluster, "fsck", &["--level", "data", "--repair"]);
    let said = ran.failure(4, "nothing is repaired").out;
    assert!(
        said.contains("january") && said.contains("february"),
        "{said}"
    );
    assert!(!said.contains("today"), "{said}");
    s3.gate(|_, _| None);
    assert!(fs::read(cluster.mount(VOLUME).join("january")).unwrap() == noise(300_000, 1));
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_command_that_status_names_empties_a_full_bucket_and_other_volumes_go_on() {
    let (s3, cluster) = (OddS3::start(&[]), one_node());
    on(
        &cluster,
        "format",
        &["--bucket", &s3.url("data"), "--trash-days", "0"],
    )
    .success();
    on(&cluster, "config", &["--deletion-grace", "1s"]).success();
    cluster.format_file("other", &[BACKUP]);
    let (mount, other) = (cluster.mount(VOLUME), Mount::of(&cluster, "other", &[]));
    store(&mount.join("file"), 1).unwrap();
    on(&cluster, "backup mark", &["full"]).success();
    s3.gate(|request, _| (request.method == "PUT").then_some((403, "QuotaExceeded")));
    fs::remove_file(mount.join("file")).unwrap();

    let line = wait_for("advice", Duration::from_secs(60), || {
        let status = on(&cluster, "status", &["--json"]).json();
        let problems = status["problems"].as_array()?.iter();
        let mut commands = problems.flat_map(|it| it["commands"].as_array().unwrap());
        let found = commands.find(|it| it["line"].to_string().contains("backup rm"))?;
        Some(found["line"].as_str()?.to_owned())
    });
    store(&other.join("file"), 2).unwrap();
    cluster
        .run(&["backup", "mark", &cluster.volume_url("other"), "works"])
        .success();
    let words: Vec<_> = line.split(' ').skip(1).chain(["--yes"]).collect();
    cluster.run(&words).success();
    wait_for("free space", Duration::from_secs(90), || {
        segments(&s3).is_empty().then_some(())
    });
}
