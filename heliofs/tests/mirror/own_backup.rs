//! The backup that a mirror keeps in its replica bucket.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use serde_json::Value;

use crate::support::cluster::run;
use crate::support::mirror::{
    FORCE, VOLUME, catch_up, copy_all, give_bucket, mirror_of, promote, tree, wait_complete,
    wait_for_status,
};
use crate::support::sites::{Sites, object_sizes, on};
use crate::support::token::keep;
use crate::support::{Cluster, Mount, noise, short_or_long, wait_for};

const WITHIN: Duration = Duration::from_secs(180);

/// A time, and the files then.
type Moment = (String, BTreeMap<PathBuf, String>);

fn now() -> String {
    humantime::format_rfc3339_nanos(SystemTime::now()).to_string()
}

fn status(cluster: &Cluster) -> Value {
    on(cluster, "backup status", &["--json"]).success().json()[0].clone()
}

/// Waits until the backup has everything that is committed now.
fn wait_for_backup(cluster: &Cluster) {
    let now = SystemTime::now();
    wait_for("the backup", WITHIN, || {
        let point = status(cluster)["recovery_point"]
            .as_str()
            .map(humantime::parse_rfc3339);
        (point?.unwrap() > now).then_some(())
    });
}

fn backed_up(mirror_nodes: usize, is_secured: bool, retention: &str) -> Sites {
    let sites = Sites::start(mirror_nodes, is_secured);
    sites.give_bucket(&[]).success();
    on(
        &sites.mirror,
        "backup create",
        &sites.unlocked(&["--retention", retention]),
    )
    .success();
    wait_for_backup(&sites.mirror);
    sites
}

/// Creates, overwrites and removes files that are inline or in objects.
fn change(mount: &Mount, round: u64) -> Moment {
    fs::write(
        mount.join(format!("file{}", round % 3)),
        noise(400_000, round),
    )
    .unwrap();
    fs::write(mount.join(format!("small{round}")), noise(2000, round)).unwrap();
    fs::write(mount.join(format!("brief{round}")), noise(300_000, !round)).unwrap();
    if round > 0 {
        fs::remove_file(mount.join(format!("brief{}", round - 1))).unwrap();
    }
    let files = tree(&mount.path);
    (now(), files)
}

/// Mounts each moment from the replica bucket, without a cluster.
fn expect_restorable(sites: &Sites, moments: &[Moment]) {
    let bucket = format!("{} {VOLUME}", sites.path("replica"));
    for (time, files) in moments {
        let flags = sites.unlocked(&["--at", time, "--cache-size", "0"]);
        let past = Mount::at(&bucket, &sites.mirror.token_file, None, &flags);
        assert_eq!(tree(&past.path), *files, "at {time}");
        past.unmount();
    }
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    run(Command::new("cp").arg("-aT").arg(from).arg(to)).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_replica_alone_restores_every_moment_whatever_the_source_has_done() {
    for is_secured in [false, true] {
        let mut sites = backed_up(1, is_secured, "30d");
        on(&sites.source, "backup rm", &["--yes"]).success();
        let mount = sites.mount(&sites.source, &[]);
        let mut moments = Vec::new();
        // Nobody copies yet, so the source frees objects that the replica still lacks.
        for round in 0..short_or_long(4, 100) {
            moments.push(change(&mount, round));
            std::thread::sleep(short_or_long(Duration::ZERO, Duration::from_secs(6)));
        }
        on(&sites.source, "compact", &sites.unlocked(&[])).success();
        for entry in fs::read_dir(&mount.path).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
        mount.unmount();
        sites.catch_up();
        on(&sites.source, "gc", &["--delete"]).success();
        if is_secured {
            let new = sites.path("new-passphrase");
            keep(
                Path::new(&new),
                "one that the mirror's operator does not know",
            );
            on(
                &sites.source,
                "config",
                &sites.unlocked(&["--new-passphrase-file", &new]),
            )
            .success();
            wait_for("the new key at the mirror", WITHIN, || {
                let flags = ["--level", "data", "--passphrase-file", &new];
                (on(&sites.mirror, "fsck", &flags).code == 0).then_some(())
            });
        }
        copy_all(&sites.mirror);
        wait_for_backup(&sites.mirror);
        let copied = wait_for_status(&sites.mirror, VOLUME, "the status", |_| true);
        assert_ne!(copied["bucket"]["backup_bytes"], 0);
        on(&sites.source, "destroy", &["--yes", "--force"]).success();
        on(&sites.mirror, "gc", &["--delete"]).success();
        on(&sites.mirror, "destroy", &["--yes", "--force"]).failure(1, "backup rm");
        on(&sites.mirror, "backup verify", &sites.unlocked(&[])).success();
        let past = sites.mount(&sites.mirror, &["--at", &moments[1].0]);
        assert_eq!(tree(&past.path), moments[1].1);
        past.unmount();

        sites.source.kill_node(0);
        sites.mirror.kill_node(0);
        fs::remove_dir_all(sites.path("source")).unwrap();
        expect_restorable(&sites, &moments);

        let new = Cluster::with_dirs(1, |_, _| None, &[]);
        let (url, replica) = (new.url(), sites.path("replica"));
        let token = sites.mirror.token_file.to_str().unwrap();
        let recover = [
            "backup",
            "recover",
            &url,
            &replica,
            "--at",
            &moments[2].0,
            "--source-token-file",
            token,
        ];
        new.run(&[&recover[..], &sites.unlocked(&[])].concat())
            .failure(1, FORCE[1]);
        new.run(&[&recover[..], &sites.unlocked(&[FORCE[1]])].concat())
            .success();
        let mount = Mount::of(&new, VOLUME, &sites.unlocked(&[]));
        assert_eq!(tree(&mount.path), moments[2].1);
        moments.push(change(&mount, 3));
        mount.unmount();
        wait_for_backup(&new);
        on(&new, "gc", &["--delete"]).success();
        expect_restorable(
            &sites,
            &[0, 3, moments.len() - 1].map(|it| moments[it].clone()),
        );
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_former_mirror_spares_the_backup_that_its_recovered_source_has_inherited() {
    let mut sites = backed_up(1, false, "30d");
    let mount = sites.mount(&sites.source, &[]);
    let moments = [change(&mount, 0)];
    mount.unmount();
    sites.catch_up();
    copy_all(&sites.mirror);
    wait_for_backup(&sites.mirror);
    sites.mirror.kill_node(0);
    sites.source.kill_node(0);
    fs::remove_dir_all(sites.path("source")).unwrap();
    sites.source.wipe();
    let (url, replica) = (sites.source.url(), sites.path("replica"));
    let token = sites.mirror.token_file.to_str().unwrap();
    let recover = [
        "backup",
        "recover",
        &url,
        &replica,
        FORCE[1],
        "--source-token-file",
        token,
    ];
    sites.source.run(&recover).success();

    sites.mirror.start_node(0);
    wait_for("a reload", WITHIN, || {
        (on(&sites.mirror, "mirror reload", &[]).code == 0).then_some(())
    });
    sites.catch_up();
    on(&sites.mirror, "backup rm", &["--yes"]).success();
    wait_for("the removal", WITHIN, || {
        (on(&sites.mirror, "destroy", &["--yes", "--force"]).code == 0).then_some(())
    });
    expect_restorable(&sites, &moments);
}

#[test]
#[ignore = "needs root and FUSE"]
fn fsck_reads_the_replica_before_a_copier_has_checked_it_after_a_reload() {
    let sites = Sites::start(1, false);
    sites.give_bucket(&[]).success();
    let mount = sites.mount(&sites.source, &[]);
    fs::write(mount.join("file"), noise(400_000, 1)).unwrap();
    mount.unmount();
    sites.catch_up();
    copy_all(&sites.mirror);
    let mut damage = Command::new("find");
    damage.arg(sites.path("replica")).args(["-size", "+300k"]);
    run(damage.args(["-exec", "shred", "-n1", "--size=100K", "{}", "+"])).success();
    on(&sites.mirror, "mirror reload", &[]).success();
    wait_for_status(&sites.mirror, VOLUME, "the load", |it| it["loads"] == 2);
    let checked = on(&sites.mirror, "fsck", &["--level", "data"]);
    assert!(
        checked.out.contains("1 damaged"),
        "{}{}",
        checked.out,
        checked.err
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_source_that_is_rolled_back_replaces_no_moment() {
    let mut sites = backed_up(1, false, "30d");
    on(&sites.source, "backup rm", &["--yes"]).success();
    let _worker = sites.worker(&[]);
    let (disk, image) = (
        sites.source.nodes[0].data_dir.clone(),
        PathBuf::from(sites.path("image")),
    );
    sites.source.stop_node(0);
    copy_tree(&disk, &image);
    sites.source.start_node(0);
    let mount = sites.mount(&sites.source, &[]);
    let mut moments: Vec<_> = (0..3).map(|round| change(&mount, round)).collect();
    mount.unmount();
    wait_for_backup(&sites.mirror);

    sites.source.stop_node(0);
    fs::remove_dir_all(&disk).unwrap();
    copy_tree(&image, &disk);
    sites.source.start_node(0);
    on(&sites.mirror, "mirror reload", &[]).success();
    wait_for_status(&sites.mirror, VOLUME, "the load", |it| it["loads"] == 2);
    wait_for_backup(&sites.mirror);
    let mount = sites.mount(&sites.source, &[]);
    fs::write(mount.join("other"), noise(500_000, 9)).unwrap();
    moments.push((now(), tree(&mount.path)));
    mount.unmount();
    wait_for_backup(&sites.mirror);
    on(&sites.mirror, "gc", &["--delete"]).success();
    on(&sites.mirror, "backup verify", &[]).success();
    expect_restorable(&sites, &moments);
}

#[test]
#[ignore = "needs root and FUSE"]
fn killed_leaders_and_workers_leave_no_moment_without_its_objects() {
    let mut sites = backed_up(3, false, "30d");
    on(&sites.source, "backup rm", &["--yes"]).success();
    let mount = sites.mount(&sites.source, &[]);
    let mut moments = Vec::new();
    for round in 0..short_or_long(4, 50) {
        let worker = sites.worker(&[]);
        moments.push(change(&mount, round));
        sites.kill_leader();
        drop(worker);
        on(&sites.mirror, "backup verify", &[]).success();
    }
    mount.unmount();
    let _worker = sites.worker(&[]);
    wait_for_backup(&sites.mirror);
    on(&sites.mirror, "backup verify", &[]).success();
    expect_restorable(&sites, &moments);
    assert!(sites.source.volume(VOLUME)["mirror_of"].is_null());
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_object_that_the_source_has_deleted_leaves_a_gap_that_names_its_ends() {
    let sites = backed_up(1, false, "30d");
    let mount = sites.mount(&sites.source, &["--no-bgjob"]);
    fs::write(mount.join("lost"), noise(1 << 20, 0)).unwrap();
    let lost = now();
    fs::remove_file(mount.join("lost")).unwrap();
    mount.unmount();
    sites.catch_up();
    let groups = fs::read_dir(sites.prefix("source")).unwrap().flatten();
    for group in groups.filter(|it| it.file_name().len() == 2) {
        fs::remove_dir_all(group.path()).unwrap();
    }
    let _worker = sites.worker(&[]);
    wait_for_backup(&sites.mirror);
    let point = sites.path("mnt");
    fs::create_dir(&point).unwrap();
    on(&sites.mirror, "mount", &[&point, "--at", &lost]).failure(1, "the nearest moments are");
    let verified = on(&sites.mirror, "backup verify", &["--json"])
        .success()
        .json();
    assert_eq!(
        verified["windows"].as_array().unwrap().len(),
        2,
        "{verified}"
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn dead_objects_and_former_sets_expire_by_the_mirrors_retention() {
    let sites = backed_up(1, false, short_or_long("5s", "60s"));
    let _worker = sites.worker(&[]);
    let mount = sites.mount(&sites.source, &["--no-bgjob"]);
    on(&sites.source, "backup rm", &["--yes"]).success();
    fs::write(mount.join("dead"), noise(1 << 20, 0)).unwrap();
    wait_for_backup(&sites.mirror);
    assert!(!object_sizes(&sites.prefix("replica")).is_empty());
    fs::remove_file(mount.join("dead")).unwrap();
    wait_for("the expiry of the object", WITHIN, || {
        object_sizes(&sites.prefix("replica"))
            .is_empty()
            .then_some(())
    });
    mount.unmount();

    let directory = sites.prefix("replica").join(".heliofs-mirror-backup");
    let names = || -> Vec<_> {
        let all = fs::read_dir(&directory).into_iter().flatten().flatten();
        all.map(|it| it.file_name()).collect()
    };
    let first = names();
    on(&sites.mirror, "mirror reload", &[]).success();
    wait_for("the expiry of the first set", WITHIN, || {
        names().iter().all(|it| !first.contains(it)).then_some(())
    });
    on(&sites.mirror, "backup verify", &[]).success();
    on(&sites.mirror, "backup rm", &["--yes"]).success();
    wait_for("the removal", WITHIN, || names().is_empty().then_some(()));
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_backup_outlives_a_promotion_a_failback_and_its_cluster() {
    let mut sites = Sites::start(1, false);
    on(&sites.mirror, "backup create", &[]).failure(1, "mirror bucket");
    // Seeding copies the source's backup too, which must never be read here.
    wait_for_backup(&sites.source);
    sites.source.stop_node(0);
    copy_tree(&sites.prefix("source"), &sites.prefix("replica"));
    sites.source.start_node(0);
    sites.give_bucket(&[]).success();
    let elsewhere = sites.path("elsewhere");
    on(&sites.mirror, "backup create", &["--bucket", &elsewhere]).failure(2, "omit --bucket");
    on(&sites.mirror, "backup create", &["--retention", "30d"]).success();
    wait_for_backup(&sites.mirror);
    give_bucket(&sites.mirror, VOLUME, Path::new(&elsewhere), &[]).failure(1, "backup rm");

    let mut moments = Vec::new();
    let mut write = |sites: &Sites, writer: &Cluster, rounds: std::ops::Range<u64>| {
        let mount = sites.mount(writer, &[]);
        moments.extend(rounds.map(|round| change(&mount, round)));
        mount.unmount();
        let _worker = sites.worker(&[]);
        wait_for_backup(&sites.mirror);
        moments.clone()
    };
    let rejoin = |former: &Cluster, writer: &Cluster| {
        let (url, token) = (
            writer.volume_url(VOLUME),
            writer.token_file.to_str().unwrap(),
        );
        on(
            former,
            "mirror rejoin",
            &["--of", &url, "--of-token-file", token],
        )
        .success();
        catch_up(writer, former, VOLUME);
    };
    let last = write(&sites, &sites.source, 0..2).remove(1).1;
    let idle = (now(), last);
    wait_for_backup(&sites.mirror);
    promote(&sites.mirror, &[]).success();
    wait_for_backup(&sites.mirror);
    let moments = write(&sites, &sites.mirror, 2..3);
    expect_restorable(&sites, &[idle]);
    assert_eq!(status(&sites.mirror)["is_of_mirror"], false);
    expect_restorable(&sites, &moments);

    rejoin(&sites.source, &sites.mirror);
    copy_all(&sites.source);
    promote(&sites.source, &[]).success();
    rejoin(&sites.mirror, &sites.source);
    wait_for_backup(&sites.mirror);
    let mut moments = write(&sites, &sites.source, 3..5);
    // That one is in the ordinary backup, which the source's URL gives.
    moments.remove(2);
    expect_restorable(&sites, &moments);

    sites.mirror.kill_node(0);
    sites.mirror = mirror_of(&sites.source, &sites.source.url(), 1, &[]);
    sites.catch_up();
    let adopted = wait_for("the adoption", WITHIN, || {
        Some(sites.give_bucket(&[])).filter(|it| it.code == 0)
    });
    assert!(adopted.out.contains("has a backup"), "{}", adopted.out);
    assert_eq!(status(&sites.mirror)["state"], "expiring");
    copy_all(&sites.mirror);
    on(&sites.mirror, "gc", &["--delete"]).success();
    expect_restorable(&sites, &moments[..1]);
    on(&sites.mirror, "backup create", &[]).success();
    assert_eq!(status(&sites.mirror)["retention_seconds"], 30 * 86_400);
    expect_restorable(&sites, &moments);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_set_keeps_its_last_seconds_and_claims_no_later_time() {
    let mut sites = backed_up(1, false, "30d");
    on(&sites.source, "backup rm", &["--yes"]).success();
    let worker = sites.worker(&[]);
    let mount = sites.mount(&sites.source, &["--no-bgjob"]);
    let moments: Vec<_> = (0..3).map(|round| change(&mount, round)).collect();
    mount.unmount();
    wait_complete(&sites.source, &sites.mirror, VOLUME);
    // Only the last quarter of a second may be missing, and these moments are older.
    std::thread::sleep(Duration::from_secs(2));
    drop(worker);
    let (url, replica) = (sites.source.volume_url(VOLUME), sites.path("replica"));
    let in_place = [
        "backup",
        "recover",
        &url,
        &replica,
        "--in-place",
        "--at",
        &moments[0].0,
    ];
    let rejected = sites.source.run(&in_place);
    assert!(
        rejected.code == 1 && format!("{}{}", rejected.out, rejected.err).contains("does not use")
    );

    sites.source.kill_node(0);
    fs::remove_dir_all(sites.path("source")).unwrap();
    promote(&sites.mirror, &FORCE).success();
    let mount = sites.mount(&sites.mirror, &[]);
    let (later, _) = change(&mount, 3);
    mount.unmount();
    expect_restorable(&sites, &moments);
    let point = sites.path("mnt");
    fs::create_dir(&point).unwrap();
    on(&sites.mirror, "mount", &[&point, "--at", &later]).failure(1, "has continued");
    on(&sites.mirror, "backup create", &[]).success();
    on(&sites.mirror, "destroy", &["--yes", "--force"]).failure(1, "backup rm");
}
