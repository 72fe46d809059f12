//! Files that the replica bucket has had survive a failover, although the source has compacted them.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::support::mirror::{
    FORCE, Regions, VOLUME, catch_up, copy_all, promote, tree, wait_for_status,
};
use crate::support::{Cluster, Mount, noise, wait_for};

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

fn compact(source: &Cluster, flags: &[&str]) {
    let url = source.volume_url(VOLUME);
    let done = source
        .run(&[&["compact", &url, "--json"], flags].concat())
        .success()
        .json();
    assert_ne!(done["moved_bytes"], 0);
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
    compact(&regions.source, &[]);
    run(&regions.source, "clone", &["0", "clone"]);
    let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    for seed in 2..10 {
        fs::remove_file(mount.join(seed.to_string())).unwrap();
    }
    let cut = fs::File::options().write(true).open(mount.join("1"));
    cut.unwrap().set_len(70_001).unwrap();
    compact(&regions.source, &["--live-percent", "99"]);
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
    compact(&regions.source, &[]);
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

#[test]
#[ignore = "needs root and FUSE"]
fn former_objects_that_nobody_has_looked_for_since_a_reload_are_kept() {
    fail_over_before_any_look(false);
}

#[test]
#[ignore = "needs root and FUSE"]
fn former_objects_that_nobody_has_looked_for_outlast_a_second_reload() {
    fail_over_before_any_look(true);
}

fn fail_over_before_any_look(reloads_again: bool) {
    let mut regions = replicated(1);
    regions
        .mirror
        .run(&["mirror", "reload", &regions.mirror_url()])
        .success();
    wait_for_status(&regions.mirror, VOLUME, "the scan", |it| {
        it["loads"] == 2 && regions.copies()["pending_segments"] == 12
    });
    compact(&regions.source, &[]);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    if reloads_again {
        let reload = ["mirror", "reload", &regions.mirror_url()];
        regions.mirror.run(&reload).success();
        wait_for_status(&regions.mirror, VOLUME, "the load", |it| it["loads"] == 3);
    }
    regions.source.kill_node(0);
    fs::remove_dir_all(regions.bucket("source").join(VOLUME)).unwrap();
    promote(&regions.mirror, &FORCE).success();
    // It is the copier.
    let mount = regions.mirror.mount(VOLUME);
    wait_for("the restoration", Duration::from_secs(120), || {
        (regions.copies()["pending_segments"] == 0).then_some(())
    });
    run(&regions.mirror, "gc", &["--delete"]);
    for seed in 0..12 {
        assert!(fs::read(mount.join(seed.to_string())).unwrap() == noise(200_000, seed));
    }
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_promotion_with_the_source_bucket_returns_only_to_former_objects_that_are_intact() {
    for flags in [&[][..], &FORCE] {
        promote_with_rotten_former_objects(flags);
    }
}

fn promote_with_rotten_former_objects(flags: &[&str]) {
    let mut regions = replicated(1);
    compact(&regions.source, &[]);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    run(&regions.source, "gc", &["--delete"]);
    for name in regions.objects("mirror").into_keys().step_by(2) {
        for region in ["source", "mirror"] {
            fs::write(regions.bucket(region).join(VOLUME).join(&name), "rot").unwrap();
        }
    }
    if !flags.is_empty() {
        regions.source.kill_node(0);
    }
    promote(&regions.mirror, flags).success();
    let mount = regions.mirror.mount(VOLUME);
    wait_for("the copies", Duration::from_secs(120), || {
        (regions.copies()["pending_segments"] == 0).then_some(())
    });
    for seed in 0..12 {
        assert!(fs::read(mount.join(seed.to_string())).unwrap() == noise(200_000, seed));
    }
    mount.unmount();
    run(&regions.mirror, "fsck", &["--level", "data"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_dump_at_a_mirror_holds_its_objects_across_a_reload_and_against_destroy() {
    let regions = replicated(1);
    let (url, held) = (regions.mirror_url(), regions.objects("mirror"));
    let dump = regions.mirror.directory.join("dump.json");
    run(
        &regions.mirror,
        "dump",
        &[dump.to_str().unwrap(), "--hold", "nightly"],
    );
    let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    for seed in 0..6 {
        fs::remove_file(mount.join(seed.to_string())).unwrap();
    }
    mount.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.mirror.run(&["mirror", "reload", &url]).success();
    wait_for_status(&regions.mirror, VOLUME, "the load", |it| it["loads"] == 2);
    copy_all(&regions.mirror);
    run(&regions.mirror, "gc", &["--delete"]);
    assert!(regions.objects("mirror") == held);
    let destroy = regions.mirror.run(&["destroy", &url, "--yes"]);
    destroy.failure(1, "the dump `nightly` holds");

    regions
        .mirror
        .run(&["mirror", "delete", &url, "nightly"])
        .success();
    wait_for("the deletions", Duration::from_secs(120), || {
        run(&regions.mirror, "gc", &["--delete"]);
        (regions.objects("mirror").len() == 6).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_is_mounted_and_promoted_after_its_source_was_formatted_again() {
    let regions = replicated(1);
    run(&regions.source, "destroy", &["--force", "--yes"]);
    let bucket = regions.bucket("source");
    fs::remove_dir_all(&bucket).unwrap();
    run(
        &regions.source,
        "format",
        &["--bucket", bucket.to_str().unwrap(), "--no-backup"],
    );
    let read = || {
        let mount = regions.mirror.mount(VOLUME);
        assert!(fs::read(mount.join("7")).unwrap() == noise(200_000, 7));
        mount
    };
    read().unmount();
    let url = regions.mirror.volume_url(VOLUME);
    wait_for(
        "the rejection of the source",
        Duration::from_secs(60),
        || {
            let status = crate::support::mirror::mirror_status(&regions.mirror, VOLUME)?;
            (status["doing"] == "refused").then_some(())
        },
    );
    let wait = ["mirror", "wait", &url, "0:1", "--timeout", "1s"];
    regions.mirror.run(&wait).failure(1, "proves nothing");
    let mistyped = regions.bucket("mistyped");
    let replace = [
        "mirror",
        "bucket",
        &url,
        "--bucket",
        mistyped.to_str().unwrap(),
    ];
    regions
        .mirror
        .run(&replace)
        .failure(1, "may be the only copy");
    promote(&regions.mirror, &FORCE).success();
    for mount in [read(), regions.source.mount(VOLUME)] {
        fs::write(mount.join("new"), noise(200_000, 1)).unwrap();
        mount.unmount();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_a_dump_holds_is_copied_although_it_was_removed_first() {
    crate::support::always_upload();
    for is_promoted in [false, true] {
        let regions = Regions::start(1);
        regions.give_bucket(&[]).success();
        regions.complete();
        let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
        for (seed, name) in [(1, "first"), (2, "held")] {
            fs::write(mount.join(name), noise(200_000, seed)).unwrap();
            catch_up(&regions.source, &regions.mirror, VOLUME);
        }
        mount.unmount();
        let mut writer = &regions.source;
        if is_promoted {
            let token = regions.source.token_file.to_str().unwrap();
            promote(&regions.mirror, &["--source-token-file", token]).success();
            writer = &regions.mirror;
        }
        let dump = regions.mirror.directory.join("dump.json");
        let hold = [dump.to_str().unwrap(), "--hold", "nightly"];
        run(&regions.mirror, "dump", &hold);
        run(writer, "rmr", &["/held"]);
        wait_for("the freed segment", Duration::from_secs(60), || {
            (regions.mirror.volume(VOLUME)["segments"] == 1).then_some(())
        });
        copy_all(&regions.mirror);
        assert_eq!(regions.objects("mirror").len(), 2, "{is_promoted}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn gc_spares_a_dump_that_was_held_before_the_promotion_of_a_mirror_with_one_bucket() {
    crate::support::always_upload();
    let regions = Regions::start(1);
    let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    fs::write(mount.join("held"), noise(200_000, 1)).unwrap();
    mount.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let dump = regions.mirror.directory.join("dump.json");
    let hold = [dump.to_str().unwrap(), "--hold", "nightly"];
    run(&regions.mirror, "dump", &hold);
    run(&regions.source, "rmr", &["/held"]);
    wait_for("the freed segment", Duration::from_secs(60), || {
        (regions.mirror.volume(VOLUME)["segments"] == 0).then_some(())
    });
    let token = regions.source.token_file.to_str().unwrap();
    promote(&regions.mirror, &["--source-token-file", token]).success();
    run(&regions.mirror, "gc", &["--delete"]);
    assert_eq!(regions.objects("source").len(), 1);
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_object_that_a_move_has_yet_to_copy_is_not_quarantined() {
    let regions = replicated(1);
    let before = regions.objects("source");
    let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    fs::write(mount.join("late"), noise(200_000, 99)).unwrap();
    mount.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let late = regions
        .objects("source")
        .into_keys()
        .find(|it| !before.contains_key(it));
    let prefix = regions.bucket("source").join(VOLUME);
    let (late, away) = (prefix.join(late.unwrap()), regions.bucket("away"));
    fs::rename(&late, &away).unwrap();
    fs::write(prefix.join(".heliofs-volume-move"), "{}").unwrap();
    let _copier = regions.mirror.mount(VOLUME);
    wait_for_status(&regions.mirror, VOLUME, "the postponement", |it| {
        it.to_string().contains("still moving")
    });
    fs::rename(&away, &late).unwrap();
    regions.complete();
    assert_eq!(regions.copies()["quarantined_segments"], 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_copy_of_the_replica_gets_what_was_replicated_since() {
    let regions = replicated(1);
    let copy = regions.bucket("copy");
    let mut cp = std::process::Command::new("cp");
    crate::support::cluster::run(cp.arg("-a").arg(regions.bucket("mirror")).arg(&copy)).success();
    let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    fs::write(mount.join("late"), noise(200_000, 99)).unwrap();
    mount.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    copy_all(&regions.mirror);
    crate::support::mirror::give_bucket(&regions.mirror, VOLUME, &copy, &[]).success();
    // The leader knows by this that a running worker still looks at the original.
    let marker = |name| fs::read(regions.bucket(name).join(VOLUME).join(".heliofs-volume"));
    assert_ne!(marker("copy").unwrap(), marker("mirror").unwrap());
    copy_all(&regions.mirror);
    assert!(regions.objects("copy") == regions.objects("mirror"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn former_objects_are_found_in_a_replica_that_has_got_a_new_address() {
    let mut regions = replicated(1);
    compact(&regions.source, &[]);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.source.kill_node(0);
    fs::remove_dir_all(regions.bucket("source").join(VOLUME)).unwrap();
    let renamed = regions.bucket("renamed");
    fs::rename(regions.bucket("mirror"), &renamed).unwrap();
    crate::support::mirror::give_bucket(&regions.mirror, VOLUME, &renamed, &[]).success();
    promote(&regions.mirror, &FORCE).success();
    // The mount looks for the former objects in the background.
    let mount = Mount::of(&regions.mirror, VOLUME, &["--io-timeout", "1s"]);
    for seed in 0..12 {
        let read = || fs::read(mount.join(seed.to_string())).ok();
        assert!(wait_for("the file", Duration::from_secs(90), read) == noise(200_000, seed));
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reload_quarantines_no_object_that_the_source_has_freed() {
    crate::support::always_upload();
    let regions = Regions::start(1);
    regions.give_bucket(&[]).success();
    let mount = Mount::of(&regions.source, VOLUME, &["--no-bgjob"]);
    for seed in 0..12 {
        fs::write(mount.join(seed.to_string()), noise(200_000, seed)).unwrap();
    }
    mount.unmount();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let prefix = regions.bucket("source").join(VOLUME);
    let before = tree(&prefix);
    compact(&regions.source, &[]);
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let reload = ["mirror", "reload", &regions.mirror_url()];
    regions.mirror.run(&reload).success();
    wait_for_status(&regions.mirror, VOLUME, "the load", |it| it["loads"] == 2);
    let objects = before.keys().map(|name| prefix.join(name));
    let is_segment = |path: &PathBuf| path.is_file() && path.parent() != Some(&prefix);
    for path in objects.filter(is_segment) {
        fs::remove_file(path).unwrap();
    }
    // It fails for the objects that it does not find, but the mirror knows that nobody needs them.
    regions
        .mirror
        .run(&["mirror", "worker", &regions.mirror_url(), "--once"]);
    regions.complete();
}
