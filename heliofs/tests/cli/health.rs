//! `status`, the metrics and dry runs report what keeps a volume from working.

use std::fs;
use std::time::{Duration, SystemTime};

use crate::support::health::Monitor;
use crate::support::mirror::{Regions, VOLUME};
use crate::support::odd_s3::{Habit, OddS3};
use crate::support::token::token;
use crate::support::{Cluster, wait_for};

const WITHIN: Duration = Duration::from_secs(60);

fn one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

fn format(cluster: &Cluster, s3: &OddS3, secret: &str) {
    let (url, bucket) = (cluster.volume_url(VOLUME), s3.url("bucket"));
    let ran = cluster.run_with(
        &["format", &url, "--storage", "s3", "--bucket", &bucket],
        |command| {
            command
                .env("HELIOFS_ACCESS_KEY", "key")
                .env("HELIOFS_SECRET_KEY", secret);
        },
    );
    ran.success();
}

fn wait_until_healthy(cluster: &Cluster) {
    wait_for("health", WITHIN, || {
        (cluster.status()["healthy"] == true).then_some(())
    });
}

/// The level of the problem whose title contains `title`.
fn level(cluster: &Cluster, title: &str) -> Option<String> {
    let status = cluster.status();
    let mut problems = status["problems"].as_array().unwrap().iter();
    let problem = problems.find(|it| it["title"].as_str().unwrap().contains(title))?;
    assert_eq!(status["healthy"], false, "{status}");
    problem["level"].as_str().map(str::to_owned)
}

#[test]
fn the_lost_buckets_of_an_idle_volume_appear_in_the_status_and_the_metrics() {
    let monitor = Monitor::on_free_port();
    let cluster = Cluster::with_dirs(1, |_, _| None, &monitor.flags());
    cluster.format_file(VOLUME, &[]);
    let [own, backup, aside] = ["bucket", "backup", "aside"].map(|it| cluster.directory.join(it));
    let url = cluster.volume_url(VOLUME);
    cluster
        .run(&[
            "backup",
            "create",
            &url,
            "--bucket",
            backup.to_str().unwrap(),
        ])
        .success();
    wait_until_healthy(&cluster);

    fs::rename(&own, &aside).unwrap();
    // This token gets no credentials.
    let metrics = token(&cluster, "metrics", &["--for", "metrics"]);
    let ran = cluster.run_with(&["status", &url], |command| {
        command.env("HELIOFS_TOKEN_FILE", &metrics);
    });
    let said = ran.success().out;
    assert!(said.contains("critical: The bucket of photos"), "{said}");
    let series = r#"heliofs_meta_problems_count{kind="bucket",level="critical",volume="photos"}"#;
    monitor.wait_for_value(series, 1.0);
    monitor.wait_for_value("heliofs_meta_healthy_bool", 0.0);
    fs::rename(&aside, &own).unwrap();
    wait_until_healthy(&cluster);

    fs::rename(&backup, &aside).unwrap();
    assert_eq!(level(&cluster, "The backup bucket").unwrap(), "critical");
}

#[test]
fn the_command_checks_a_bucket_that_the_leader_has_not_reached() {
    let cluster = one_node();
    cluster.format_file(VOLUME, &[]);
    let [own, aside] = ["bucket", "aside"].map(|it| cluster.directory.join(it));
    fs::rename(&own, &aside).unwrap();
    assert_eq!(level(&cluster, "cannot be checked").unwrap(), "unknown");
    // The leader does not try again at once.
    fs::rename(&aside, &own).unwrap();
    assert_eq!(cluster.status()["healthy"], true);
}

#[test]
fn a_bucket_that_rejects_the_credentials_or_only_writes_is_not_healthy() {
    let (cluster, s3) = (one_node(), OddS3::start(&[]));
    format(&cluster, &s3, "secret");
    wait_until_healthy(&cluster);
    s3.set(&[Habit::Keys("another".to_owned())]);
    assert_eq!(
        level(&cluster, "rejects the credentials").unwrap(),
        "critical"
    );

    s3.set(&[Habit::ReadOnly("key".to_owned())]);
    cluster
        .run(&["config", &cluster.volume_url(VOLUME), "--inodes", "1000"])
        .success();
    wait_for("a test write", WITHIN, || {
        level(&cluster, "does not accept writes")
    });
    s3.set(&[]);
    assert_eq!(level(&cluster, "The bucket"), None);
}

#[test]
fn a_sas_token_that_expires_soon_is_reported_and_not_shown() {
    let (cluster, s3) = (one_node(), OddS3::start(&[]));
    let expiry =
        humantime::format_rfc3339_seconds(SystemTime::now() + Duration::from_secs(300_000));
    format(&cluster, &s3, &format!("se={expiry}&sig=hidden"));
    assert_eq!(level(&cluster, "expire in 3 days").unwrap(), "warning");
    assert!(!cluster.status().to_string().contains("hidden"));
}

#[test]
fn nodes_of_separate_clusters_are_reported_even_if_they_have_the_same_id() {
    let (first, second) = (one_node(), one_node());
    let both = format!("{},{}", first.url(), second.nodes[0].address());
    let said = first.run(&["raft", "status", &both]).success().err;
    assert!(said.contains("2 separate clusters"), "{said}");
    let status = first.run(&["status", &both, "--json"]).success().json();
    assert_eq!(status["healthy"], false);
    assert_eq!(status["problems"][0]["kind"], "separate-clusters");
}

#[test]
fn a_switchover_needs_the_replica_bucket_and_leaves_a_former_source_to_report() {
    let regions = Regions::start(1);
    regions.give_bucket(&[]).success();
    let (mirror, url) = (&regions.mirror, regions.mirror_url());
    wait_until_healthy(mirror);
    let [source, replica, aside] = ["source", "mirror", "aside"].map(|it| regions.bucket(it));

    fs::rename(&source, &aside).unwrap();
    assert!(level(mirror, "The source bucket").is_some());
    fs::rename(&aside, &source).unwrap();

    fs::rename(&replica, &aside).unwrap();
    assert_eq!(level(mirror, "The replica bucket").unwrap(), "critical");
    let dry_run = mirror.run(&["mirror", "promote", &url, "--dry-run"]);
    assert!(
        dry_run.code != 0 && dry_run.out.contains("is lost"),
        "{}",
        dry_run.out
    );
    mirror
        .run(&["mirror", "promote", &url])
        .failure(1, "the replica bucket");
    wait_until_healthy(&regions.source);

    fs::rename(&aside, &replica).unwrap();
    mirror.run(&["mirror", "promote", &url]).success();
    assert_eq!(regions.source.status()["healthy"], false);
    // The promoted volume has copied everything.
    fs::rename(&source, &aside).unwrap();
    wait_until_healthy(mirror);
}
