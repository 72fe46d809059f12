//! Backups, fence stores and moves in buckets that keep versions or reject some requests.

use super::*;
use crate::support::faults::FaultyS3;
use crate::support::odd_s3::{Habit, OddS3};

fn format(cluster: &Cluster, s3: &OddS3, more: &[&str]) -> Ran {
    let (url, bucket) = (cluster.volume_url(VOLUME), s3.url("b"));
    let format = ["format", &url, "--storage", "s3", "--bucket", &bucket];
    let ran = cluster.run_with(&[&format[..], more].concat(), |command| {
        command.env("HELIOFS_ACCESS_KEY", "key");
        command.env("HELIOFS_SECRET_KEY", "secret");
    });
    ran.success()
}

fn wait_for_log(cluster: &Cluster, text: &str) {
    let node = cluster.nodes[0].process.as_ref().unwrap();
    wait_for(text, WITHIN, || node.log().contains(text).then_some(()));
}

#[test]
fn a_backup_runs_while_deletions_are_rejected_and_cleans_up_afterwards() {
    let (cluster, s3) = (one_node(), OddS3::start(&[]));
    format(&cluster, &s3, &[]);
    s3.set(&[Habit::Forbids("DELETE ")]);
    mark(&cluster, "first");
    wait_for_log(&cluster, "old files of the backup stay");
    mark(&cluster, "second");
    assert_eq!(status(&cluster)["state"], "running");
    let listed = backup(&cluster, "list", &["--json"]).success().json();
    assert!(listed["obsolete_files"].as_u64() >= Some(2), "{listed}");
    backup(&cluster, "verify", &[]).success();

    // One manifest stays locked, which must not keep the files of earlier checkpoints.
    let stored = |kind: &str| s3.keys(&format!("b/{VOLUME}/.heliofs-backup/.{kind}-"));
    backup(&cluster, "create", &["--retention", "1s"]).success();
    let (url, mut inodes) = (cluster.volume_url(VOLUME), 1000);
    wait_for("more checkpoints", WITHIN, || {
        inodes += 1;
        cluster
            .run(&["config", &url, "--inodes", &inodes.to_string()])
            .success();
        (stored("checkpoint").len() >= 4).then_some(())
    });
    let (part, locked) = (stored("part").remove(0), stored("checkpoint").remove(1));
    s3.set(&[Habit::Forbids(format!("DELETE /{locked}").leak())]);
    wait_for("the cleanup", WITHIN, || {
        s3.get(&part).is_none().then_some(())
    });
    assert_eq!(stored("checkpoint")[0], locked);
}

#[test]
fn an_idle_encrypted_volume_gets_a_checkpoint_beside_the_locked_parts_of_an_interrupted_one() {
    let (cluster, s3) = (one_node(), OddS3::start(&[]));
    let first = std::sync::OnceLock::new();
    s3.gate(move |request, exists| {
        let (target, changes) = (&request.target, ["PUT", "DELETE"]);
        let is_locked = exists && target.contains("/.heliofs-backup/");
        let is_first_manifest =
            target.contains("/.checkpoint-") && first.get_or_init(|| target.clone()) == target;
        (changes.contains(&request.method.as_str()) && (is_locked || is_first_manifest))
            .then_some((403, "AccessDenied"))
    });
    let passphrase = cluster.directory.join("passphrase");
    crate::support::token::keep(&passphrase, "correct horse");
    let flags = [
        "--encrypt",
        "--passphrase-file",
        passphrase.to_str().unwrap(),
    ];
    format(&cluster, &s3, &flags);
    wait_for_status(&cluster, "a checkpoint", |it| it["state"] == "running");
    backup(&cluster, "verify", &flags[1..]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_leader_records_a_floor_and_a_recovery_lists_from_there() {
    let mut cluster = one_node();
    cluster.format_file(VOLUME, &[]);
    let mount = cluster.mount(VOLUME);
    for number in 0..1000 {
        fs::create_dir(mount.join(number.to_string())).unwrap();
    }
    backup(&cluster, "create", &[]).success();
    let floor = Path::new(&bucket(&cluster))
        .join(VOLUME)
        .join(".heliofs-backup-floor");
    wait_for("the floor", WITHIN, || floor.exists().then_some(()));
    store(&mount.join("later"), b"only in the log");
    mount.unmount();
    mark(&cluster, "last");
    cluster.wipe();
    cluster
        .run(&["backup", "recover", &cluster.url(), &bucket(&cluster)])
        .success();
    mark(&cluster, "recovered");
    backup(&cluster, "verify", &[]).success();
    assert!(cluster.mount(VOLUME).join("later").exists());
}

#[test]
fn a_denied_listing_is_reported_instead_of_counting_as_no_backup() {
    let (mut cluster, s3) = (Cluster::start(), OddS3::start(&[]));
    format(&cluster, &s3, &[]);
    cluster.assert_replicas_equal(VOLUME);
    cluster.stop_node(0);
    (1..3).for_each(|node| cluster.kill_node(node));
    s3.set(&[Habit::Forbids("GET /b?"), Habit::Forbids("GET /b/?")]);
    let disk = cluster.nodes[0].data_dir.to_str().unwrap();
    let mut recover = vec!["raft", "recover", "--from-node", disk];
    cluster.run(&recover).failure(1, "may have a newer backup");
    recover.push("--i-know-the-others-are-dead");
    let said = cluster.run(&recover).success().err;
    assert!(said.contains("may have a newer backup"), "{said}");
    cluster.start_node(0);
    wait_for_log(&cluster, "whether the bucket has a newer backup");
}

#[test]
fn a_versioned_fence_store_gets_a_warning() {
    let (cluster, s3) = (one_node(), OddS3::start(&[Habit::Versions]));
    let said = format(&cluster, &s3, &["--fence-store", &s3.url("fence")]).err;
    assert!(said.contains("the fence store has versioning"), "{said}");
    wait_for_log(&cluster, "the fence store has versioning");
}

#[test]
#[ignore = "needs SeaweedFS"]
fn a_stalled_renewal_is_reported_and_the_volume_is_writable_afterwards() {
    let (cluster, s3) = (one_node(), crate::support::S3::start());
    let relay = FaultyS3::start(&s3.url, 1);
    let fence = format!("{}/fence", relay.url());
    cluster.format_s3(VOLUME, &s3, &["--fence-store", &fence]);
    let hold = || {
        let held = relay.hold_answer(|_, request| request.method == "PUT");
        held.recv_timeout(WITHIN).unwrap()
    };
    let _stalled = hold();
    wait_for_log(&cluster, "the fence store is slow to respond");
    drop(hold());
    let change = ["config", &cluster.volume_url(VOLUME), "--inodes", "1000"];
    wait_for("a change", WITHIN, || {
        (cluster.run(&change).code == 0).then_some(())
    });
}

#[test]
fn a_move_that_fails_before_or_after_the_switch_is_completed_by_its_repetition() {
    let (cluster, s3) = (one_node(), OddS3::start(&[]));
    format(&cluster, &s3, &["--no-backup"]);
    let [early, late] = [1, 2].map(|it| format!("{VOLUME}/{it:02x}/{it:016x}"));
    s3.put(&format!("b/{early}"), b"early");
    let config = [
        "config",
        &cluster.volume_url(VOLUME),
        "--bucket",
        &s3.url("new"),
    ];

    s3.set(&[Habit::Forbids("GET /b/photos/01/")]);
    assert_eq!(cluster.run(&config).code, 1);
    // The volume's marker is in the new bucket now, but that bucket is not a complete copy.
    s3.set(&[Habit::Forbids("GET /b")]);
    cluster
        .run(&config)
        .failure(1, "cannot copy from the current bucket");

    s3.set(&[Habit::Forbids("GET /b/photos/02/")]);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_for("the first copy", WITHIN, || s3.get(&format!("new/{early}")));
            s3.put(&format!("b/{late}"), b"late");
        });
        cluster.run(&config).failure(1, &late);
    });
    s3.set(&[Habit::Forbids("GET /b")]);
    cluster
        .run(&config)
        .failure(1, "cannot complete an interrupted move");

    s3.set(&[]);
    cluster.run(&config).success();
    assert_eq!(s3.get(&format!("new/{late}")).unwrap(), b"late");
    assert_eq!(s3.get("new/photos/.heliofs-volume-move"), None);
}
