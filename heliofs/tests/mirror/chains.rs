//! East mirrors a middle region, which mirrors west.

use std::fs;
use std::time::Duration;

use serde_json::Value;

use crate::support::mirror::{
    FORCE, VOLUME, catch_up, copy_all, give_bucket, mirror_of, promote, token, wait_for_problem,
    wait_for_status,
};
use crate::support::{Cluster, Mount, Relay, noise};

fn mirror(source: &Cluster, has_bucket: bool) -> Cluster {
    let mirror = mirror_of(source, &source.url(), 1, &[]);
    catch_up(source, &mirror, VOLUME);
    if has_bucket {
        give_bucket(&mirror, VOLUME, &mirror.directory.join("own"), &[]).success();
    }
    mirror
}

fn chain(east_has_bucket: bool) -> [Cluster; 3] {
    crate::support::always_upload();
    chain_with_inline_writes(east_has_bucket)
}

fn chain_with_inline_writes(east_has_bucket: bool) -> [Cluster; 3] {
    let west = Cluster::with_dirs(1, |_, _| None, &[]);
    west.format_file(VOLUME, &[]);
    let middle = mirror(&west, true);
    let east = mirror(&middle, east_has_bucket);
    wait_for_status(&east, VOLUME, "the writer", |it| {
        it["writer"] == west.volume_url(VOLUME)
    });
    [west, middle, east]
}

fn write(region: &Cluster, name: &str) {
    let mount = Mount::of(region, VOLUME, &["--no-bgjob"]);
    fs::write(mount.join(name), noise(50_000, 1)).unwrap();
    mount.unmount();
}

fn assert_reads(region: &Cluster, name: &str) {
    let mount = region.mount(VOLUME);
    assert!(fs::read(mount.join(name)).unwrap() == noise(50_000, 1));
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn data_is_complete_only_once_the_middle_region_has_copied_it() {
    for has_bucket in [true, false] {
        let [west, middle, east] = chain(has_bucket);
        let complete = ["--mirror-read", "complete"];
        let copier = Mount::of(&east, VOLUME, if has_bucket { &[] } else { &complete });
        if !has_bucket {
            copier.process.wait_for_line("complete has no effect");
        }
        write(&west, "file");
        catch_up(&west, &east, VOLUME);
        if has_bucket {
            let has_tried = |it: &Value| {
                it["copy_error"]
                    .as_str()
                    .is_some_and(|it| it.contains("not copied"))
            };
            wait_for_status(&east, VOLUME, "the first attempt", has_tried);
        }
        let (url, position) = (east.volume_url(VOLUME), token(&west, VOLUME));
        let wait = |time| {
            east.run(&[
                "mirror",
                "wait",
                &url,
                &position,
                "--data",
                "--timeout",
                time,
            ])
        };
        assert_ne!(wait("3s").code, 0);
        copy_all(&middle);
        wait("60s").success();
        copier.unmount();
        fs::rename(west.directory.join("bucket"), west.directory.join("lost")).unwrap();
        if has_bucket {
            fs::remove_dir_all(middle.directory.join("own").join(VOLUME)).unwrap();
        }
        assert_reads(&east, "file");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_end_shows_the_lag_of_the_middle_which_cannot_be_destroyed() {
    let [west, middle, east] = chain(false);
    let destroy = ["destroy", &middle.volume_url(VOLUME), "--yes"];
    middle.run(&destroy).failure(1, "is mirrored");

    let slot = west.run(&["mirror", "list", &west.url(), "--json"]).json();
    let pause = [
        "mirror",
        "pause",
        &west.url(),
        VOLUME,
        slot[0]["mirror"].as_str().unwrap(),
    ];
    west.run(&pause).success();
    wait_for_status(&middle, VOLUME, "paused", |it| it["doing"] == "paused");
    write(&west, "file");
    let lag = |it: &Value| it["lag_ms"].as_u64().unwrap();
    wait_for_status(&middle, VOLUME, "a lag", |it| lag(it) > 8000);
    let status = wait_for_status(&east, VOLUME, "missing changes", |it| {
        it["lag_entries"] != 0
    });
    assert!(lag(&status) > 6000, "{status}");
    wait_for_problem(&east, "mirror", "shows `paused`");
}

#[test]
#[ignore = "needs root and FUSE"]
fn without_the_middle_region_the_end_is_attached_to_the_writer_and_not_promoted() {
    let [west, mut middle, mut east] = chain(true);
    promote(&east, &FORCE).failure(1, "accepts writes");
    middle.kill_node(0);
    // A new leader has only what the cluster has recorded.
    east.stop_node(0);
    east.start_node(0);
    write(&west, "file");
    let writer = west.volume_url(VOLUME);
    promote(&east, &FORCE).failure(1, &format!("{writer}, accepts writes"));
    let problem = wait_for_problem(&east, "mirror", &format!("--of {writer}"));
    assert!(!problem.contains("mirror promote"), "{problem}");

    east.run(&[
        "mirror",
        "rejoin",
        &east.volume_url(VOLUME),
        "--of",
        &writer,
    ])
    .success();
    let status = wait_for_status(&east, VOLUME, "the writer", |it| {
        it["doing"] == "following" && it["source"] == west.url()
    });
    assert_eq!(
        (&status["writer"], &status["load_reason"]),
        (&Value::Null, &Value::Null)
    );
    catch_up(&west, &east, VOLUME);
    assert_reads(&east, "file");
}

#[test]
fn a_writer_that_was_unreachable_learns_of_the_promotion_directly_or_through_the_middle() {
    for middle_returns in [false, true] {
        let west = Cluster::with_dirs(1, |_, _| None, &[]);
        west.format_file(VOLUME, &[]);
        let link = Relay::start(&west.nodes[0].address(), Duration::ZERO);
        let mut middle = mirror_of(&west, &format!("helio://{}", link.address()), 1, &[]);
        catch_up(&west, &middle, VOLUME);
        give_bucket(&middle, VOLUME, &middle.directory.join("own"), &[]).success();
        let mut east = mirror(&middle, true);
        wait_for_status(&east, VOLUME, "the writer", |it| it["writer"].is_string());
        middle.kill_node(0);
        link.cut();
        let said = promote(&east, &FORCE).success();
        let said = said.out + &said.err;
        assert!(
            said.contains(&format!("{}/{VOLUME}, does not respond", link.address())),
            "{said}"
        );
        if middle_returns {
            middle.start_node(0);
            let node = middle.nodes[0].process.as_ref().unwrap();
            node.wait_for_line("a mirror of this mirror was promoted");
            east.kill_node(0);
        }
        link.heal();
        west.nodes[0]
            .process
            .as_ref()
            .unwrap()
            .wait_for_line("the volume is now read-only here");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_end_waits_before_a_compaction_whose_objects_the_middle_lacks() {
    let [mut west, mut middle, east] = chain(false);
    let compact = |names: [&str; 4]| {
        for name in names {
            write(&west, name);
        }
        catch_up(&west, &middle, VOLUME);
        copy_all(&middle);
        west.run(&["compact", &west.volume_url(VOLUME)]).success();
        wait_for_status(&east, VOLUME, "the wait", |it| {
            it["detail"]
                .as_str()
                .is_some_and(|it| it.contains("compaction"))
        });
        assert_reads(&east, names[0]);
    };
    compact(["a", "b", "c", "d"]);
    catch_up(&west, &middle, VOLUME);
    copy_all(&middle);
    catch_up(&west, &east, VOLUME);
    compact(["e", "f", "g", "h"]);
    west.kill_node(0);
    middle.kill_node(0);
    fs::remove_dir_all(west.directory.join("bucket").join(VOLUME)).unwrap();
    promote(&east, &FORCE).success();
    assert_reads(&east, "a");
    assert_reads(&east, "h");
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_end_waits_before_small_writes_move_to_objects_that_the_middle_lacks() {
    let [west, middle, east] = chain_with_inline_writes(false);
    let writer = west.mount(VOLUME);
    fs::write(writer.join("small"), noise(50_000, 1)).unwrap();
    wait_for_status(&east, VOLUME, "the wait", |it| {
        it["detail"]
            .as_str()
            .is_some_and(|it| it.contains("small writes"))
    });
    assert_reads(&east, "small");
    writer.unmount();
    catch_up(&west, &middle, VOLUME);
    copy_all(&middle);
    catch_up(&west, &east, VOLUME);
    assert_reads(&east, "small");
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_end_follows_the_middle_to_each_new_bucket_once_that_is_filled() {
    crate::support::always_upload();
    let west = Cluster::with_dirs(1, |_, _| None, &[]);
    west.format_file(VOLUME, &[]);
    let middle = mirror(&west, false);
    let east = mirror(&middle, false);
    let mut former = west.directory.join("bucket");
    for name in ["first", "second"] {
        write(&west, name);
        catch_up(&west, &middle, VOLUME);
        if name == "second" {
            copy_all(&middle);
            let (url, of) = (east.volume_url(VOLUME), middle.volume_url(VOLUME));
            let token = middle.token_file.to_str().unwrap();
            east.run(&[
                "mirror",
                "rejoin",
                &url,
                "--of",
                &of,
                "--of-token-file",
                token,
            ])
            .success();
        }
        catch_up(&west, &east, VOLUME);
        let bucket = middle.directory.join(name);
        give_bucket(&middle, VOLUME, &bucket, &[]).success();
        wait_for_status(&east, VOLUME, "the wait", |it| it["doing"] == "waiting");
        assert_reads(&east, name);
        copy_all(&middle);
        wait_for_status(&east, VOLUME, "the switch", |it| it["doing"] == "following");
        let aside = former.with_extension("aside");
        fs::rename(&former, &aside).unwrap();
        assert_reads(&east, "first");
        assert_reads(&east, name);
        fs::rename(&aside, &former).unwrap();
        former = bucket;
    }
}
