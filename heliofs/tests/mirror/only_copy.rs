//! Neither a reload nor a recovery goes ahead while another region may have the only copy.

use std::fs;
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::run;
use crate::support::mirror::{
    FORCE, VOLUME, catch_up, give_bucket, mirror_of, promote, wait_for_problem, wait_for_status,
};
use crate::support::{Cluster, Mount, noise, wait_for};

fn regions(format: &[&str], mirror_flags: &[&str]) -> (Cluster, Cluster) {
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    source.format_file(VOLUME, format);
    let mirror = mirror_of(&source, &source.url(), 1, mirror_flags);
    catch_up(&source, &mirror, VOLUME);
    (source, mirror)
}

fn write(region: &Cluster, name: &str) {
    let mount = region.mount(VOLUME);
    fs::write(mount.join(name), name).unwrap();
    mount.unmount();
}

/// Writes until the source gives up the slot of its mirror.
fn overrun(source: &Cluster) {
    let mount = source.mount(VOLUME);
    wait_for("an invalid slot", Duration::from_secs(120), || {
        for seed in 0..20 {
            fs::write(mount.join("other"), noise(4000, seed)).unwrap();
        }
        let slots = source
            .run(&["mirror", "list", &source.url(), "--json"])
            .json();
        (slots[0]["state"] == "invalid").then_some(())
    });
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_that_was_away_reloads_by_itself_unless_the_source_was_rolled_back() {
    for is_rolled_back in [false, true] {
        let (mut source, mut mirror) = regions(&["--no-backup"], &["--mirror-log-cap", "1M"]);
        let (disk, image) = (
            source.nodes[0].data_dir.clone(),
            source.directory.join("image"),
        );
        source.stop_node(0);
        run(Command::new("cp").arg("-a").args([&disk, &image])).success();
        source.start_node(0);
        write(&source, "precious");
        catch_up(&source, &mirror, VOLUME);
        mirror.kill_node(0);
        if is_rolled_back {
            source.kill_node(0);
            fs::remove_dir_all(&disk).unwrap();
            fs::rename(&image, &disk).unwrap();
            source.start_node(0);
        }
        overrun(&source);
        mirror.start_node(0);
        if is_rolled_back {
            wait_for_problem(&mirror, "mirror", "accept the source's history");
        } else {
            catch_up(&source, &mirror, VOLUME);
        }
        let mount = mirror.mount(VOLUME);
        assert_eq!(fs::read(mount.join("precious")).unwrap(), b"precious");
        mount.unmount();
        if is_rolled_back {
            mirror
                .run(&["mirror", "reload", &mirror.volume_url(VOLUME)])
                .success();
            wait_for_status(&mirror, VOLUME, "the load", |it| it["doing"] == "following");
        }
    }
}

#[test]
fn a_recovery_asks_the_mirrors_when_the_bucket_does_not_show_their_promotion() {
    let (mut source, mut mirror) = regions(&["--backup-retention", "1d"], &[]);
    give_bucket(&mirror, VOLUME, &mirror.directory.join("own"), &[]).success();
    source
        .run(&["backup", "mark", &source.volume_url(VOLUME), "end"])
        .success();
    catch_up(&source, &mirror, VOLUME);
    source.kill_node(0);
    // The promotion marks the original, as if it could not write to this copy.
    let (bucket, copy) = (
        source.directory.join("bucket"),
        source.directory.join("copy"),
    );
    run(Command::new("cp").arg("-a").args([&bucket, &copy])).success();
    promote(&mirror, &FORCE).success();

    let rebuilt = Cluster::with_dirs(1, |_, _| None, &[]);
    let recover = ["backup", "recover", &rebuilt.url(), copy.to_str().unwrap()];
    let sure = [&recover[..], &[FORCE[1]]].concat();
    for command in [&recover[..], &sure] {
        rebuilt
            .run(command)
            .failure(1, "has continued the volume in epoch 1");
    }
    mirror.kill_node(0);
    rebuilt
        .run(&recover)
        .failure(1, "cannot tell whether a mirror was promoted");
    rebuilt.run(&sure).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_promotion_names_the_mounts_that_stay_read_only() {
    let (_source, mirror) = regions(&[], &[]);
    let (stays, follows) = (
        mirror.mount(VOLUME),
        Mount::of(&mirror, VOLUME, &["--follow-promotion"]),
    );
    for flags in [&["--dry-run"][..], &[]] {
        let said = promote(&mirror, flags).success().out;
        let is_named = |mount: &Mount| said.contains(mount.path.to_str().unwrap());
        assert!(is_named(&stays) && !is_named(&follows), "{said}");
    }
    wait_for("a write", Duration::from_secs(60), || {
        fs::write(follows.join("new"), "1").ok()
    });
    assert!(fs::write(stays.join("new"), "2").is_err());
}
