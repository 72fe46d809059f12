//! A node of an earlier release meets what it does not know: it stops and says so, and goes on when it is upgraded. Nothing
//! diverges.

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use meta_core::limits::CORE_LEVEL_MAX;
use support::mirror::{assert_mirror_equal, catch_up, mirror_of, wait_for_status};
use support::{Cluster, Relay, S3, wait_for};

/// What makes a node take itself for one of the release before.
const OLDER: [&str; 2] = ["--pretend-core-level", "2"];

/// Then only an operator raises a volume's core level.
const KEEP: &str = "--keep-core-level";

fn with(flags: &[String], more: &[&str]) -> Vec<String> {
    let more = more.iter().map(|flag| (*flag).to_owned());
    flags.iter().cloned().chain(more).collect()
}

/// Stops a node and starts it as one of the release before, or of this one.
fn restart(cluster: &mut Cluster, node: usize, older: bool) {
    cluster.stop_node(node);
    let flags = cluster.flags.clone();
    if older {
        cluster.flags = with(&flags, &OLDER);
    }
    cluster.start_node(node);
    cluster.flags = flags;
}

/// Committed when it returns, and not only held here under a write lease.
fn put(path: &Path) {
    let mut file = File::create_new(path).unwrap();
    file.write_all(b"x").unwrap();
    file.sync_all().unwrap();
}

fn raise(cluster: &Cluster, volume: &str) -> support::Ran {
    cluster.run(&["config", &cluster.volume_url(volume), "--core-level", "3"])
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_member_of_an_earlier_release_stops_at_what_it_does_not_know() {
    let mut cluster = Cluster::with_dirs(3, |_, _| None, &[KEEP]);
    let older = cluster.follower();
    restart(&mut cluster, older, true);
    cluster.format_file("rolled", &[]);
    assert_eq!(cluster.volume("rolled")["core_level"], 2);
    let mount = cluster.mount("rolled");
    put(&mount.join("before"));
    cluster.assert_replicas_equal("rolled");
    // Not before all know it, nor while one can't be asked.
    raise(&cluster, "rolled").failure(1, "not all metadata nodes support feature version 3");
    cluster.stop_node(older);
    raise(&cluster, "rolled").failure(1, "not all metadata nodes support feature version 3");
    cluster.start_node(older);
    raise(&cluster, "rolled").success();
    cluster.assert_replicas_equal("rolled");
    // Somebody rolls one node back all the same.
    cluster.stop_node(older);
    let flags = cluster.flags.clone();
    cluster.flags = with(&flags, &OLDER);
    cluster.spawn_node(older);
    cluster.flags = flags;
    put(&mount.join("beyond"));
    let process = cluster.nodes[older].process.as_mut().unwrap();
    let ended = wait_for("the older node's end", Duration::from_secs(60), || {
        process.ended()
    });
    assert!(!ended.success(), "{ended}");
    let log = process.log();
    assert!(
        log.contains("uses feature version 3, but this build supports up to 2: upgrade this node"),
        "{log}"
    );
    assert!(!log.contains("disk is damaged"), "{log}");
    // The others go on, and it does when it is upgraded.
    for number in 0..20 {
        put(&mount.join(format!("after-{number}")));
    }
    cluster.start_node(older);
    cluster.assert_replicas_equal("rolled");
    assert_eq!(fs::read(mount.join("after-19")).unwrap(), b"x");
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_of_an_earlier_release_waits_at_the_position_before() {
    let mut source = Cluster::with_dirs(1, |_, _| None, &OLDER);
    source.format_file("rolled", &[]);
    source.flags = vec![KEEP.to_owned()];
    restart(&mut source, 0, false);
    let mut mirror = mirror_of(&source, &source.url(), 1, &OLDER);
    let mount = source.mount("rolled");
    put(&mount.join("before"));
    assert_mirror_equal(&source, &mirror, "rolled");
    raise(&source, "rolled").success();
    put(&mount.join("beyond"));
    let waits = wait_for_status(&mirror, "rolled", "the mirror's halt", |status| {
        status["doing"] == "upgrade"
    });
    let detail = waits["detail"].as_str().unwrap();
    assert!(
        detail.contains("uses feature version 3, but this build supports up to 2"),
        "{waits}"
    );
    // Where it waits it shows what was before, and goes no further.
    let at = waits["applied"].clone();
    for number in 0..20 {
        put(&mount.join(format!("after-{number}")));
    }
    let seen = mirror.mount("rolled");
    assert_eq!(fs::read(seen.join("before")).unwrap(), b"x");
    assert!(!seen.join("beyond").exists());
    seen.unmount();
    let later = wait_for_status(&mirror, "rolled", "the same", |status| {
        status["doing"] == "upgrade"
    });
    assert_eq!(later["applied"], at, "{later}");
    // One that loads the volume anew does not begin, either.
    let mut flags = OLDER.to_vec();
    flags.extend(["--mirror-name", "second"]);
    let fresh = mirror_of(&source, &source.url(), 1, &flags);
    wait_for("its refusal", Duration::from_secs(60), || {
        let log = fresh.nodes[0].process.as_ref().unwrap().log();
        log.contains("the source uses feature version 3, but this build supports up to 2")
            .then_some(())
    });
    let volumes = fresh.status()["volumes"].clone();
    assert_eq!(volumes.as_array().unwrap().len(), 0, "{volumes}");
    mirror.flags.truncate(4);
    restart(&mut mirror, 0, false);
    catch_up(&source, &mirror, "rolled");
    assert_mirror_equal(&source, &mirror, "rolled");
    let seen = mirror.mount("rolled");
    assert_eq!(fs::read(seen.join("after-19")).unwrap(), b"x");
    seen.unmount();
    mount.unmount();
}

/// Whether changes in a new directory are answered ahead.
fn answers_ahead(cluster: &Cluster, directory: &Path) -> bool {
    fs::create_dir(directory).unwrap();
    put(&directory.join("file"));
    let log = cluster.run(&["changelog", &cluster.url(), "rolled", "--json"]);
    log.success().out.contains("\"batch\"")
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_gets_the_new_level_by_itself_when_the_last_node_and_mirror_know_it() {
    const RELEASED: [&str; 2] = ["--pretend-core-level", "7"];
    let mut source = Cluster::with_dirs(3, |_, _| None, &RELEASED);
    source.format_file("rolled", &["--trash-days", "0", "--inodes", "1000000"]);
    let mut mirror = mirror_of(&source, &source.url(), 1, &RELEASED);
    catch_up(&source, &mirror, "rolled");
    let level = |source: &Cluster, volume| source.volume(volume)["core_level"].as_u64().unwrap();
    let raised = |source: &Cluster, volume| {
        wait_for("the new level", Duration::from_secs(30), || {
            (level(source, volume) == u64::from(CORE_LEVEL_MAX)).then_some(())
        });
    };
    let mount = source.mount_deferred("rolled");
    source.flags.clear();
    for node in [0, 1] {
        restart(&mut source, node, false);
    }
    mirror.stop_node(0);
    source.format_file("unmirrored", &[]);
    assert_eq!(level(&source, "unmirrored"), 7, "one node is of before");
    let dump = source.directory.join("dump.jsonl");
    let url = source.volume_url("unmirrored");
    source
        .run(&["dump", &url, dump.to_str().unwrap(), "--hold", "nightly"])
        .success();
    restart(&mut source, 2, false);
    // The leader looks at all volumes at once.
    raised(&source, "unmirrored");
    assert_eq!(level(&source, "rolled"), 7, "its mirror is away");
    mirror.start_node(0);
    assert!(!answers_ahead(&source, &mount.join("before")));
    catch_up(&source, &mirror, "rolled");
    assert_eq!(level(&source, "rolled"), 7, "its mirror is of before");

    mirror.flags.truncate(4);
    restart(&mut mirror, 0, false);
    raised(&source, "rolled");
    assert_eq!(source.volume("rolled")["inodes"], 1_000_000);
    // The mount learns of the new level some time after the command has shown it.
    let mut attempts = 0;
    wait_for("a deferred operation", Duration::from_secs(60), || {
        attempts += 1;
        answers_ahead(&source, &mount.join(format!("after-{attempts}"))).then_some(())
    });
    // What an operator's script of before does.
    raise(&source, "rolled").success();
    raised(&source, "rolled");
    mount.unmount();
    assert_mirror_equal(&source, &mirror, "rolled");
    source.assert_replicas_equal("rolled");
}

#[test]
fn a_mirror_loads_copies_with_nodes_only_that_know_how() {
    let source = Cluster::with_dirs(1, |_, _| None, &OLDER);
    source.format_file("rolled", &[]);
    let link = Relay::start(&source.nodes[0].address(), Duration::ZERO);
    link.cut();
    let through = format!("helio://{}", link.address());
    // Otherwise the state reaches the latest level as soon as all nodes are upgraded.
    let mut mirror = mirror_of(&source, &through, 3, &["--keep-core-level"]);
    let older = mirror.follower();
    restart(&mut mirror, older, true);
    link.heal();
    let address = mirror.nodes[older].address();
    let says = format!("upgrade node {address} of this mirror");
    wait_for(
        "the wait for the older node",
        Duration::from_secs(60),
        || {
            let mut logs = mirror.nodes.iter().map(|node| {
                let process = node.process.as_ref();
                process.unwrap().log()
            });
            logs.any(|log| log.contains(&says)).then_some(())
        },
    );
    let volumes = mirror.status()["volumes"].clone();
    assert_eq!(volumes.as_array().unwrap().len(), 0, "{volumes}");
    // Without it the others go on; it stops where it meets what they did, and where it has met it before.
    mirror.stop_node(older);
    catch_up(&source, &mirror, "rolled");
    let flags = mirror.flags.clone();
    for meets in ["log entry", "the state has level 1"] {
        mirror.flags = with(&flags, &OLDER);
        mirror.spawn_node(older);
        mirror.flags.clone_from(&flags);
        let process = mirror.nodes[older].process.as_mut().unwrap();
        let ended = wait_for("the older node's end", Duration::from_secs(60), || {
            process.ended()
        });
        assert!(!ended.success(), "{ended}");
        let log = process.log();
        assert!(log.contains(meets), "{log}");
        assert!(
            log.contains("level 1, but this build supports up to 0: upgrade this node"),
            "{log}"
        );
        mirror.start_node(older);
        assert_mirror_equal(&source, &mirror, "rolled");
        mirror.stop_node(older);
    }
    mirror.start_node(older);
    assert_mirror_equal(&source, &mirror, "rolled");
}

#[test]
#[ignore = "needs SeaweedFS"]
fn a_volume_gets_a_fence_store_only_where_every_node_knows_them() {
    let s3 = S3::start();
    let fence = s3.bucket_url("fence");
    let mut cluster = Cluster::with_dirs(3, |_, _| None, &[KEEP]);
    cluster.format_file("mixed", &[]);
    let older = cluster.follower();
    restart(&mut cluster, older, true);
    let url = cluster.volume_url("mixed");
    let config = ["config", &url, "--fence-store", &fence];
    let give = |cluster: &Cluster| cluster.run_with(&config, |command| s3.keys(command));
    give(&cluster).failure(1, "runs an earlier release");
    let url = cluster.url();
    let bucket = cluster.directory.join("bucket");
    let bucket = bucket.to_str().unwrap();
    let format = [
        "format",
        &url,
        "other",
        "--bucket",
        bucket,
        "--fence-store",
        &fence,
    ];
    cluster
        .run_with(&format, |command| s3.keys(command))
        .failure(1, "runs an earlier release");
    let status = cluster.status();
    let volumes = status["volumes"].as_array().unwrap();
    assert_eq!(volumes.len(), 1, "nothing was made: {status}");
    cluster.stop_node(older);
    give(&cluster).failure(1, "does not respond");
    cluster.start_node(older);
    give(&cluster).success();
    assert_eq!(cluster.volume("mixed")["fence_store"], fence.as_str());
}

#[test]
fn a_volume_that_is_created_while_a_node_is_down_has_the_version_of_the_others() {
    let mut cluster = Cluster::start();
    cluster.format_file("first", &[]);
    cluster.kill_node(cluster.follower());
    cluster.format_file("second", &[]);
    assert_eq!(cluster.volume("second")["core_level"], CORE_LEVEL_MAX);
}

#[test]
fn a_new_volume_has_the_version_of_the_others_while_versions_are_kept() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[KEEP]);
    cluster.format_file("first", &[]);
    let url = cluster.volume_url("first");
    cluster
        .run(&["config", &url, "--core-level", "17"])
        .success();
    cluster.format_file("second", &[]);
    assert_eq!(cluster.volume("second")["core_level"], 17);
}

#[test]
fn a_promoted_volume_keeps_its_version_for_its_former_source() {
    let source = Cluster::with_dirs(1, |_, _| None, &["--pretend-core-level", "17"]);
    source.format_file("rolled", &[]);
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, "rolled");
    let (url, token) = (
        mirror.volume_url("rolled"),
        source.token_file.to_str().unwrap(),
    );
    let promote = ["mirror", "promote", &url, "--source-token-file", token];
    mirror.run(&promote).success();
    let leader = mirror.nodes[0].process.as_ref().unwrap();
    wait_for("the leader's decision", Duration::from_secs(60), || {
        assert_eq!(mirror.volume("rolled")["core_level"], 17);
        let log = leader.log();
        log.contains("the promoted volume keeps").then_some(())
    });
}
