//! A replica bucket that gets only what its region reads or warms up.

use std::fs;
use std::io::Write;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::support::cluster::{HELIOFS, run};
use crate::support::mirror::{
    VOLUME, copy_all, mirror_of, mirror_status, promote, tree, wait_for_status,
};
use crate::support::sites::{Sites, object_sizes, on};
use crate::support::token::token;
use crate::support::{Mount, Ran, noise, short_or_long, wait_for};

const WITHIN: Duration = Duration::from_secs(120);

fn directories() -> u64 {
    short_or_long(10, 100)
}

fn file_bytes() -> usize {
    short_or_long(300_000, 1 << 20)
}

fn files() -> u64 {
    short_or_long(4, 20)
}

/// Half of the directories exist before the replica does.
fn written(mirror_nodes: usize, is_secured: bool) -> Sites {
    crate::support::always_upload();
    let sites = Sites::start(mirror_nodes, is_secured);
    let mount = sites.mount(&sites.source, &["--no-bgjob"]);
    for directory in 0..directories() {
        if directory == directories() / 2 {
            sites.catch_up();
            sites.give_bucket(&["--copy", "on-demand"]).success();
        }
        fs::create_dir(mount.join(directory.to_string())).unwrap();
        for file in 0..files() {
            let content = noise(file_bytes(), directory * 100 + file);
            fs::write(mount.join(format!("{directory}/{file}")), content).unwrap();
        }
    }
    mount.unmount();
    sites.catch_up();
    sites
}

/// Five directories, from before and after the replica's beginning.
fn chosen() -> std::ops::Range<u64> {
    directories() / 2 - 2..directories() / 2 + 3
}

fn chosen_bytes() -> u64 {
    5 * files() * file_bytes() as u64
}

fn read_chosen(mount: &Mount, readers: u64) {
    let all: Vec<_> = chosen()
        .flat_map(|it| (0..files()).map(move |file| (it, file)))
        .collect();
    std::thread::scope(|scope| {
        for share in all.chunks(all.len().div_ceil(readers as usize)) {
            scope.spawn(move || {
                for (directory, file) in share {
                    let read = fs::read(mount.join(format!("{directory}/{file}"))).unwrap();
                    assert!(read == noise(file_bytes(), directory * 100 + file));
                }
            });
        }
    });
}

fn bucket(sites: &Sites) -> Value {
    mirror_status(&sites.mirror, VOLUME).unwrap()["bucket"].clone()
}

fn wait_until_held(sites: &Sites, bytes: u64) -> Value {
    let status = wait_for_status(&sites.mirror, VOLUME, "the copies", |it| {
        let demand = &it["bucket"]["on_demand"];
        demand["wanted_bytes"] == 0 && demand["held_bytes"].as_u64() >= Some(bytes)
    });
    status["bucket"].clone()
}

fn expect_chosen_without_source(sites: &Sites) {
    let (source, hidden) = (sites.prefix("source"), sites.path("hidden"));
    fs::rename(&source, &hidden).unwrap();
    let mount = sites.mount(&sites.mirror, &["--no-bgjob", "--cache-size", "0"]);
    read_chosen(&mount, 1);
    mount.unmount();
    // The source's backup may have written there meanwhile.
    run(Command::new("cp").arg("-aT").arg(&hidden).arg(&source)).success();
    fs::remove_dir_all(hidden).unwrap();
}

fn warm_up(mount: &Mount, flags: &[&str]) -> Ran {
    let paths = chosen().map(|it| mount.join(it.to_string()));
    run(Command::new(HELIOFS)
        .args(["warmup", "--replica"])
        .args(paths)
        .args(flags))
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_what_is_read_crosses_the_link_and_it_stays_through_a_compaction() {
    for (is_secured, readers) in [(false, 1), (true, 16)] {
        let sites = written(1, is_secured);
        let mount = sites.mount(&sites.mirror, &[]);
        read_chosen(&mount, readers);
        let copies = wait_until_held(&sites, chosen_bytes());
        let pulled = copies["pulled_bytes"].as_u64().unwrap();
        assert!(pulled <= chosen_bytes() * 6 / 5, "{copies}");
        let stored: u64 = object_sizes(&sites.prefix("replica")).iter().sum();
        let all: u64 = object_sizes(&sites.prefix("source")).iter().sum();
        assert_eq!(copies["on_demand"]["held_bytes"], stored);
        assert_eq!(copies["pending_bytes"], all - stored);

        let status = sites
            .mirror
            .run(&["status", &sites.mirror.url(), "--json"])
            .json();
        assert_eq!(status["healthy"], true, "{status}");
        assert!(
            status.to_string().contains("no disaster recovery"),
            "{status}"
        );
        let forecast = promote(&sites.mirror, &["--dry-run", "--force", "--json"]).json();
        assert_eq!(forecast["bytes_at_source_only"], all - stored);
        assert!(
            forecast.to_string().contains("no disaster recovery"),
            "{forecast}"
        );
        expect_chosen_without_source(&sites);

        let source = sites.mount(&sites.source, &["--no-bgjob"]);
        for directory in 0..directories() {
            fs::write(source.join(format!("{directory}/small")), noise(100_000, 0)).unwrap();
        }
        source.unmount();
        sites.catch_up();
        let small = mount.join(format!("{}/small", chosen().start));
        assert!(fs::read(&small).unwrap() == noise(100_000, 0));
        let before = wait_until_held(&sites, stored + 100_000)["copied_segments"].as_u64();
        let done = on(&sites.source, "compact", &sites.unlocked(&["--json"]))
            .success()
            .json();
        assert_ne!(done["moved_bytes"], 0);
        sites.catch_up();
        assert!(wait_until_held(&sites, 0)["copied_segments"].as_u64() > before);
        mount.unmount();
        expect_chosen_without_source(&sites);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_worker_copies_what_a_read_only_token_has_read_and_later_everything() {
    let sites = written(1, true);
    let reader = token(&sites.mirror, "reader", &[VOLUME, "--read-only"]);
    let mount = Mount::with_token(
        &sites.mirror,
        VOLUME,
        &reader,
        &sites.flags(&["--read-only"]),
    );
    read_chosen(&mount, 16);
    wait_for_status(&sites.mirror, VOLUME, "the demand", |it| {
        it["bucket"]["on_demand"]["wanted_bytes"].as_u64() >= Some(chosen_bytes())
    });
    warm_up(&mount, &["--check"]).failure(1, "not completely in the replica bucket");
    warm_up(&mount, &[]).failure(1, "nobody copies");
    copy_all(&sites.mirror);
    warm_up(&mount, &["--check"]).success();
    mount.unmount();
    assert_ne!(bucket(&sites)["pending_bytes"], 0);
    expect_chosen_without_source(&sites);
    on(&sites.mirror, "fsck", &sites.unlocked(&["--level", "data"])).success();

    on(&sites.mirror, "mirror bucket", &["--copy", "all"]).success();
    copy_all(&sites.mirror);
    crate::support::mirror::wait_complete(&sites.source, &sites.mirror, VOLUME);
    fs::rename(sites.prefix("source"), sites.path("lost")).unwrap();
    on(&sites.mirror, "fsck", &sites.unlocked(&["--level", "data"])).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_warm_up_outlasts_leaders_and_a_promotion_copies_the_rest() {
    let mut sites = written(3, false);
    let kills = short_or_long(3, 20);
    let limit = (chosen_bytes() / (3 * kills)).to_string();
    on(
        &sites.mirror,
        "mirror bucket",
        &["--copy-limit", &format!("{limit}B")],
    )
    .success();
    let mount = sites.mount(&sites.mirror, &[]);
    std::thread::scope(|scope| {
        let warming = scope.spawn(|| warm_up(&mount, &[]));
        for _ in 0..kills {
            sites.kill_leader();
        }
        warming.join().unwrap().success();
    });
    mount.unmount();
    expect_chosen_without_source(&sites);
    sites.mirror.assert_replicas_equal(VOLUME);

    promote(&sites.mirror, &[]).success();
    let status = mirror_status(&sites.mirror, VOLUME).unwrap();
    assert!(status["bucket"]["on_demand"].is_null(), "{status}");
    assert_eq!(status["source_bucket_retired"], false);
    assert_ne!(bucket(&sites)["pending_bytes"], 0);
    let checked = on(&sites.mirror, "fsck", &[]).success();
    assert!(
        checked.err.contains("copying has not finished"),
        "{}",
        checked.err
    );
    on(&sites.mirror, "compact", &[]).success();
    on(&sites.mirror, "mirror bucket", &["--copy-limit", "0"]).success();
    copy_all(&sites.mirror);
    assert_eq!(bucket(&sites)["pending_bytes"], 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn small_writes_stay_off_the_nodes_and_freed_objects_leave_the_replica() {
    let sites = Sites::start(1, false);
    on(&sites.source, "backup rm", &["--yes"]).success();
    sites.give_bucket(&["--copy", "on-demand"]).success();
    let source = sites.mount(&sites.source, &["--no-bgjob"]);
    for number in 0..short_or_long(50, 32 << 10) {
        let mut file = fs::File::create(source.join(number.to_string())).unwrap();
        file.write_all(&noise(32 << 10, number)).unwrap();
        file.sync_all().unwrap();
    }
    on(&sites.source, "compact", &[]).success();
    sites.catch_up();
    let copies = bucket(&sites);
    assert_ne!(copies["pending_bytes"], 0);
    assert_eq!(copies["kept_inline_bytes"], 0);

    let mount = sites.mount(&sites.mirror, &[]);
    assert_eq!(tree(&mount.path), tree(&source.path));
    wait_until_held(&sites, copies["pending_bytes"].as_u64().unwrap());
    for entry in fs::read_dir(&source.path).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    wait_for("the deletion of the copies", WITHIN, || {
        object_sizes(&sites.prefix("replica"))
            .is_empty()
            .then_some(())
    });
    assert_eq!(bucket(&sites)["on_demand"]["held_bytes"], 0);
    mount.unmount();
    source.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_needs_every_object_excludes_copying_on_demand() {
    let sites = Sites::start(1, false);
    let mirror = &sites.mirror;
    let set = |mode| on(mirror, "mirror bucket", &["--copy", mode]);
    assert_eq!(set("some").code, 2);
    set("on-demand").failure(1, "no replica bucket");
    let mount = sites.mount(mirror, &[]);
    let source = sites.mount(&sites.source, &[]);
    fs::write(source.join("file"), noise(1 << 20, 0)).unwrap();
    source.unmount();
    sites.catch_up();
    run(Command::new(HELIOFS)
        .args(["warmup", "--replica"])
        .arg(&mount.path))
    .failure(1, "no replica bucket");
    mount.unmount();

    sites.give_bucket(&["--copy", "on-demand"]).success();
    on(mirror, "mirror wait", &["0:1", "--data"]).failure(1, "--copy all");
    on(mirror, "backup create", &[]).failure(1, "--copy all");
    let point = sites.path("mnt");
    fs::create_dir(&point).unwrap();
    on(mirror, "mount", &[&point, "--mirror-read", "complete"]).failure(1, "--copy all");
    let chained = mirror_of(mirror, &mirror.url(), 1, &[]);
    wait_for("the rejection of a chain", WITHIN, || {
        let status = chained.run(&["mirror", "status", &chained.url()]);
        status.out.contains("--copy all").then_some(())
    });
    drop(chained);

    set("all").success();
    copy_all(mirror);
    let complete = sites.mount(mirror, &["--mirror-read", "complete"]);
    set("on-demand").failure(1, "--mirror-read complete");
    complete.unmount();
    on(mirror, "backup create", &[]).success();
    set("on-demand").failure(1, "backup rm");
    on(mirror, "backup rm", &["--yes"]).success();
    set("on-demand").success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_token_warms_up_and_a_former_backlog_leaves_nothing_behind() {
    let sites = Sites::start(1, false);
    sites.give_bucket(&[]).success();
    token(&sites.source, "owner", &[VOLUME, "--directory", "/team"]);
    let source = sites.mount(&sites.source, &["--no-bgjob"]);
    fs::write(source.join("freed"), noise(1 << 20, 0)).unwrap();
    fs::write(source.join("inline"), noise(32 << 10, 1)).unwrap();
    on(&sites.source, "compact", &[]).success();
    sites.catch_up();
    assert_ne!(bucket(&sites)["kept_inline_bytes"], 0);
    fs::remove_file(source.join("freed")).unwrap();
    sites.catch_up();
    on(&sites.mirror, "mirror bucket", &["--copy", "on-demand"]).success();
    let _worker = sites.worker(&[]);
    wait_for_status(&sites.mirror, VOLUME, "the end of the backlog", |it| {
        it["bucket"]["kept_inline_bytes"] == 0 && it["bucket"]["pending_bytes"] == 0
    });

    fs::write(source.join("team/file"), noise(1 << 20, 2)).unwrap();
    source.unmount();
    sites.catch_up();
    let team = token(&sites.mirror, "team", &[VOLUME, "--directory", "/team"]);
    let mount = Mount::with_token(&sites.mirror, VOLUME, &team, &[]);
    run(Command::new(HELIOFS)
        .args(["warmup", "--replica"])
        .arg(&mount.path))
    .success();
    assert_eq!(bucket(&sites)["pending_bytes"], 0);
    mount.unmount();
}
