//! `mirror promote`: its dry run, and the checks that precede it.

use serde_json::Value;

use super::{Production, one_node, run, store};
use crate::support::mirror::{catch_up, give_bucket, mirror_of, wait_for_status};
use crate::support::odd_s3::{Habit, OddS3};
use crate::support::token::{keep, token};
use crate::support::{Cluster, Mount, S3};

const FORCED: &str = "--force --i-know-the-source-is-dead";

fn affected<'a>(report: &'a Value, kind: &str) -> Vec<&'a str> {
    let findings = report["affected"].as_array().unwrap().iter();
    findings
        .filter(|it| it["kind"] == kind)
        .map(|it| it["name"].as_str().unwrap())
        .collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_dry_run_reports_what_would_break_and_changes_nothing() {
    let mut production = Production::start();
    let source = &production.cluster;
    let [mirror, third] = [(); 2].map(|()| mirror_of(source, &source.url(), 1, &[]));
    catch_up(source, &third, "vol");
    catch_up(source, &mirror, "vol");
    give_bucket(
        &mirror,
        "vol",
        &source.directory.join("bucket/replica"),
        &[],
    )
    .success();
    wait_for_status(&mirror, "vol", "a copy task", |it| {
        it["bucket"]["pending_segments"] == 1
    });
    token(source, "local", &["vol"]);
    let both = token(source, "both", &["vol"]);
    mirror
        .admin(&format!(
            "create token vol --secret-file {}",
            both.display()
        ))
        .success();
    source
        .admin("create proxy-group --code edge --addresses 127.0.0.1:1")
        .success();
    let stays = source.mount("vol");
    let follows = Mount::of_all(&[(source, "vol"), (&mirror, "vol")], &[]);
    source
        .admin("create volume-proxy-group --volume vol --proxy-group edge")
        .success();
    let before = production.objects();

    let dry_run = format!("mirror promote {} --dry-run", mirror.volume_url("vol"));
    let report = run(&mirror, format!("{dry_run} --json")).success().json();
    assert!(
        report["possible"] == true && report["lost_entries_known"] == 0,
        "{report}"
    );
    assert_eq!(affected(&report, "token"), ["local"]);
    assert_eq!(affected(&report, "proxy-group"), ["edge"]);
    assert_eq!(affected(&report, "mirror").len(), 1);
    let mounts = affected(&report, "mount");
    assert!(
        mounts.len() == 1 && mounts[0].ends_with(stays.path.to_str().unwrap()),
        "{report}"
    );
    assert_eq!(report["incomplete_file_names"][0], "/kept");
    let all = run(
        &mirror,
        format!("mirror promote {} --dry-run", mirror.url()),
    )
    .success();
    assert!(all.out.contains("token local: is not valid"), "{all:?}");
    assert_eq!(run(&mirror, format!("{dry_run} {FORCED}")).code, 1);
    std::fs::create_dir(stays.join("still-writable")).unwrap();
    stays.unmount();
    follows.unmount();

    production.cluster.kill_node(0);
    let report = run(&mirror, format!("{dry_run} {FORCED} --json"))
        .success()
        .json();
    assert!(
        report["not_checked"][0]
            .as_str()
            .unwrap()
            .contains("tokens"),
        "{report}"
    );
    assert!(production.objects() == before);

    // Two regions in the same epoch would delete each other's objects.
    run(
        &mirror,
        format!("mirror promote {} {FORCED}", mirror.volume_url("vol")),
    )
    .success();
    let second = format!("mirror promote {} {FORCED}", third.volume_url("vol"));
    drop(mirror);
    run(&third, &second).failure(1, "already continued");
    let promoted = run(&third, second + " --even-if-superseded --json")
        .success()
        .json();
    assert!(
        promoted["first_position"]
            .as_str()
            .unwrap()
            .starts_with("2:"),
        "{promoted}"
    );
}

/// A source, and a mirror that has a replication token and read-only credentials for their bucket.
fn least_privilege() -> (OddS3, Cluster, Cluster) {
    crate::support::always_upload();
    let s3 = OddS3::start(&["reader", "auditor"].map(|key| Habit::ReadOnly(key.to_owned())));
    let source = one_node();
    let secret = source.directory.join("secret");
    keep(&secret, "secret");
    let read_only = format!(
        "--read-only-access-key reader --read-only-secret-key-file {}",
        secret.display()
    );
    run(
        &source,
        format!(
            "format {}/vol --storage s3 --bucket {} {read_only}",
            source.url(),
            s3.url("b")
        ),
    )
    .success();
    let replication = token(&source, "replication", &["--for", "replication"]);
    let flags = [
        "--mirror-of",
        &source.url(),
        "--mirror-token-file",
        replication.to_str().unwrap(),
    ];
    let mirror = Cluster::with_dirs(1, |_, _| None, &flags);
    catch_up(&source, &mirror, "vol");
    (s3, source, mirror)
}

fn assert_writable(s3: &OddS3, promoted: &Cluster) {
    assert!(s3.get("b/vol/.heliofs-epoch").is_some());
    let mount = promoted.mount("vol");
    store(&mount.join("new"));
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_planned_promotion_takes_writable_credentials_from_the_source() {
    let (s3, _source, mirror) = least_privilege();
    let url = mirror.volume_url("vol");
    let report = mirror
        .run(&["mirror", "promote", &url, "--dry-run", "--json"])
        .success()
        .json();
    assert_eq!(affected(&report, "credentials"), [s3.url("b")]);
    mirror.run(&["mirror", "promote", &url]).success();
    assert_writable(&s3, &mirror);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_forced_promotion_needs_credentials_that_can_write() {
    let (s3, mut source, mirror) = least_privilege();
    source.kill_node(0);
    let promote = format!("mirror promote {} {FORCED}", mirror.volume_url("vol"));
    run(&mirror, format!("{promote} --access-key reader")).failure(1, "read-only credentials");
    run(&mirror, format!("{promote} --access-key auditor")).failure(1, "could not write");
    run(&mirror, format!("{promote} --access-key writer")).success();
    assert_writable(&s3, &mirror);
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn a_mirror_with_a_replication_token_needs_credentials_for_the_fence_store() {
    crate::support::always_upload();
    let (s3, mut source) = (S3::start(), one_node());
    source.format_s3(
        "vol",
        &s3,
        &[
            "--fence-store",
            &s3.bucket_url("fence"),
            "--fence-lease",
            "3s",
        ],
    );
    let replication = token(&source, "replication", &["--for", "replication"]);
    let flags = [
        "--mirror-of",
        &source.url(),
        "--mirror-token-file",
        replication.to_str().unwrap(),
    ];
    let mirror = Cluster::with_dirs(1, |_, _| None, &flags);
    catch_up(&source, &mirror, "vol");
    source.kill_node(0);
    let promote = [
        "mirror",
        "promote",
        &mirror.volume_url("vol"),
        "--force",
        "--json",
    ];
    let rejected = mirror.run(&promote);
    assert!(
        rejected.code == 1 && rejected.err.contains("fence store"),
        "{rejected:?}"
    );
    let dry_run = [&promote[..], &["--dry-run"]].concat();
    mirror
        .run_with(&dry_run, |command| s3.keys(command))
        .success();
    let promoted = mirror.run_with(&promote, |command| s3.keys(command));
    assert_eq!(promoted.success().json()["fenced"], true);
    let mount = mirror.mount("vol");
    store(&mount.join("new"));
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_planned_promotion_stops_at_a_later_epoch_in_the_bucket() {
    let production = Production::start();
    let source = &production.cluster;
    let mirror = mirror_of(source, &source.url(), 1, &[]);
    catch_up(source, &mirror, "vol");
    let marker = format!("{}/vol/.heliofs-epoch", production.bucket);
    std::fs::write(&marker, r#"{"format":1,"epoch":3}"#).unwrap();

    let promote = format!("mirror promote {}", mirror.volume_url("vol"));
    let report = run(&mirror, format!("{promote} --dry-run --json"));
    assert!(
        report.code == 1 && report.out.contains("in epoch 3"),
        "{report:?}"
    );
    run(&mirror, &promote).failure(1, "in epoch 3");
}
