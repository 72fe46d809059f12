//! Files that the replica bucket has had survive a failover, although the source has compacted them.

use std::fs;

use crate::support::mirror::{
    FORCE, Regions, VOLUME, catch_up, copy_all, promote, tree, wait_for_status,
};
use crate::support::{Cluster, Mount, noise};

/// Twelve files in objects of their own, all of which the replica bucket has.
fn replicated(mirror_nodes: usize) -> Regions {
    crate::support::always_upload();
    let regions = Regions::start(mirror_nodes);
    regions.give_bucket(&[]).success();
    let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    for seed in 0..12 {
        fs::write(mount.join(seed.to_string()), noise(200_000, seed)).unwrap();
    }
    mount.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    copy_all(&regions.mirror);
    regions
}

fn run(cluster: &Cluster, command: &str, flags: &[&str]) {
    let url = cluster.volume_url(VOLUME);
    cluster.run(&[&[command, &url], flags].concat()).success();
}

fn fail_over(regions: &mut Regions) {
    regions.source.kill_node(0);
    fs::remove_dir_all(regions.bucket("source").join(VOLUME)).unwrap();
    let report = promote(&regions.mirror, &[FORCE[0], FORCE[1], "--json"])
        .success()
        .json();
    assert_eq!(report["incomplete_files"], 0, "{report}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn files_return_to_their_former_objects_after_two_compactions_a_clone_and_a_gc() {
    let mut regions = replicated(3);
    run(&regions.source, "compact", &[]);
    run(&regions.source, "clone", &["0", "clone"]);
    let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    for seed in 2..10 {
        fs::remove_file(mount.join(seed.to_string())).unwrap();
    }
    let cut = fs::File::options().write(true).open(mount.join("1"));
    cut.unwrap().set_len(70_001).unwrap();
    run(&regions.source, "compact", &["--live-percent", "99"]);
    let expected = tree(&mount.path);
    mount.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    assert_ne!(regions.copies()["pending_segments"], 0);
    run(&regions.mirror, "gc", &["--delete"]);

    fail_over(&mut regions);
    run(&regions.mirror, "gc", &["--delete"]);
    let mount = Mount::of(&regions.mirror, VOLUME, &["--no-bgjob"]);
    assert_eq!(tree(&mount.path), expected);
    mount.unmount();
    run(&regions.mirror, "fsck", &["--level", "data"]);
    regions.mirror.assert_replicas_equal(VOLUME);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reload_that_skips_a_compaction_copies_its_objects_first() {
    let mut regions = replicated(1);
    let slot = regions
        .source
        .run(&["mirror", "list", &regions.source.url(), "--json"])
        .json();
    let pause = [
        "mirror",
        "pause",
        &regions.source.url(),
        VOLUME,
        slot[0]["mirror"].as_str().unwrap(),
    ];
    regions.source.run(&pause).success();
    wait_for_status(&regions.mirror, VOLUME, "paused", |it| {
        it["doing"] == "paused"
    });
    run(&regions.source, "compact", &[]);
    regions
        .mirror
        .run(&["mirror", "reload", &regions.mirror_url()])
        .success();
    wait_for_status(&regions.mirror, VOLUME, "the load", |it| it["loads"] == 2);

    regions.source.kill_node(0);
    fs::remove_dir_all(regions.bucket("source").join(VOLUME)).unwrap();
    promote(&regions.mirror, &FORCE).success();
    let mount = regions.mirror.mount(VOLUME);
    for seed in 0..12 {
        assert!(fs::read(mount.join(seed.to_string())).unwrap() == noise(200_000, seed));
    }
    mount.unmount();
}
