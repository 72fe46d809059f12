//! A volume has one history, whichever disks and clusters come back.

use std::process::Command;

use super::recovery::recover;
use super::*;
use crate::support::cluster::run;
use crate::support::mirror::{catch_up, give_bucket, mirror_of, mirror_status};
use crate::support::token::token;
use crate::support::{S3, noise};

const FORCED: &[&str] = &["--force", "--i-know-the-source-is-dead"];
const COUNTED: &str = "commits that the backup has";

/// `heliofs WORDS… META-URL/VOLUME MORE…`
fn on(cluster: &Cluster, words: &str, more: &[&str]) -> Ran {
    let (words, url): (Vec<_>, _) = (words.split(' ').collect(), cluster.volume_url(VOLUME));
    cluster.run(&[&words[..], &[&url], more].concat())
}

pub(super) fn wait_read_only(cluster: &Cluster, reason: &str) {
    wait_for(reason, WITHIN, || {
        mirror_status(cluster, VOLUME).filter(|it| it.to_string().contains(reason))
    });
}

fn content(name: &str) -> Vec<u8> {
    [name.as_bytes(), &noise(50_000, 1)].concat()
}

fn write(cluster: &Cluster, name: &str) {
    let mount = cluster.mount(VOLUME);
    store(&mount.join(name), &content(name));
    mount.unmount();
}

/// Writes a file, and returns the time of a mark of the same name.
fn save(cluster: &Cluster, name: &str) -> String {
    write(cluster, name);
    mark(cluster, name)
}

#[track_caller]
fn assert_has(mount: Mount, names: &[&str]) {
    let found = files(&mount.path);
    assert_eq!(found.iter().map(|it| name(it)).collect::<Vec<_>>(), names);
    assert!(
        found
            .iter()
            .all(|it| fs::read(it).unwrap() == content(name(it)))
    );
    mount.unmount();
}

/// A node with the file `a`.
fn backed_up() -> Cluster {
    let cluster = one_node();
    cluster.format_file(VOLUME, &[BACKUP]);
    save(&cluster, "a");
    cluster
}

/// Runs `forgotten`, and leaves the node stopped with the disk that it had before.
fn forget<T>(cluster: &mut Cluster, forgotten: impl FnOnce(&Cluster) -> T) -> T {
    let (disk, copy) = (
        cluster.nodes[0].data_dir.clone(),
        cluster.directory.join("copy"),
    );
    cluster.stop_node(0);
    run(Command::new("cp").arg("-a").args([&disk, &copy])).success();
    cluster.start_node(0);
    let result = forgotten(cluster);
    cluster.stop_node(0);
    fs::remove_dir_all(&disk).unwrap();
    fs::rename(&copy, &disk).unwrap();
    result
}

fn accepts(cluster: &Cluster, token: &Path) -> bool {
    on(
        cluster,
        "config",
        &["--token-file", token.to_str().unwrap()],
    )
    .code
        == 0
}

fn now() -> String {
    humantime::format_rfc3339_nanos(std::time::SystemTime::now()).to_string()
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_old_disk_is_read_only_until_it_is_rolled_forward_and_brings_no_token_back() {
    let mut cluster = backed_up();
    let [kept, revoked] = ["kept", "revoked"].map(|it| token(&cluster, it, &[VOLUME]));
    forget(&mut cluster, |cluster| {
        cluster.admin("delete token revoked").success();
        save(cluster, "b")
    });
    cluster.start_node(0);
    wait_read_only(&cluster, COUNTED);
    let status = cluster.status();
    assert!(
        status["healthy"] == false && status["problems"].to_string().contains(COUNTED),
        "{status}"
    );
    assert!(accepts(&cluster, &kept) && !accepts(&cluster, &revoked));
    on(&cluster, "gc", &["--delete"]).failure(1, "--in-place");
    let mount = cluster.mount(VOLUME);
    let rejected = fs::create_dir(mount.join("x")).unwrap_err();
    assert_eq!(rejected.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    assert_has(mount, &["a"]);

    let done = backup(&cluster, "recover", &["--in-place", "--json"])
        .success()
        .json();
    assert_eq!(done["recovered"][0]["dropped_commits"], 0, "{done}");
    save(&cluster, "c");
    on(&cluster, "gc", &["--delete"]).success();
    assert_has(cluster.mount(VOLUME), &["a", "b", "c"]);
    backup(&cluster, "verify", &[]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_unreachable_backup_stops_no_write_and_the_two_histories_are_never_joined() {
    let mut cluster = backed_up();
    let [separate, away] = ["separate", "away"].map(|it| cluster.directory.join(it));
    backup(
        &cluster,
        "create",
        &["--bucket", separate.to_str().unwrap()],
    )
    .success();
    let before = forget(&mut cluster, |cluster| save(cluster, "b"));
    fs::rename(&separate, &away).unwrap();
    cluster.start_node(0);
    let mount = cluster.mount(VOLUME);
    // These pass the backup's position.
    (0..30).for_each(|number| store(&mount.join(number.to_string()), b"new"));
    mount.unmount();
    on(&cluster, "gc", &["--delete"]).failure(1, "cannot tell");

    fs::rename(&away, &separate).unwrap();
    wait_read_only(&cluster, "at least 1 commit that the backup has");
    backup(&cluster, "recover", &["--in-place"]).failure(1, "lacks commits of this cluster");
    let said = on(&cluster, "mirror promote", FORCED).success().out;
    assert!(said.contains("that the backup has"), "{said}");
    mark(&cluster, "after");
    on(&cluster, "gc", &["--delete"]).success();
    assert_eq!(files(&mount_at(&cluster, "after").path).len(), 31);
    assert_has(mount_at(&cluster, &before), &["a", "b"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_a_restored_image_lacks_is_not_taken_for_a_new_one() {
    let mut cluster = one_node();
    cluster.format_file(VOLUME, &[]);
    let mount = cluster.mount(VOLUME);
    let mut log = forget(&mut cluster, |_| {
        let mut log = fs::File::create(mount.join("log")).unwrap();
        log.write_all(b"one").unwrap();
        log.sync_all().unwrap();
        log
    });
    cluster.start_node(0);
    wait_for("the mount's new session", WITHIN, || {
        mount
            .process
            .log()
            .contains("resumed with a new session")
            .then_some(())
    });
    write(&cluster, "other");
    let written = log.write_all(b"two").and_then(|()| log.sync_all());
    assert!(written.is_err());
    assert_has(cluster.mount(VOLUME), &["other"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_does_not_join_another_volume_of_its_name() {
    let cluster = one_node();
    cluster.format_file(VOLUME, &[]);
    let mount = cluster.mount(VOLUME);
    on(&cluster, "destroy", &["--force", "--yes"]).success();
    cluster.format_file(VOLUME, &[]);
    wait_for("the mount's verdict", WITHIN, || {
        let log = mount.process.log();
        assert!(!log.contains("resumed with a new session"), "{log}");
        log.contains("another volume of this name").then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_deferring_mount_stores_what_is_written_after_a_rollback() {
    let cluster = backed_up();
    let mount = cluster.mount_deferred(VOLUME);
    let fill = |directory: &str| {
        wait_for("a write", WITHIN, || {
            fs::create_dir(mount.join(directory)).ok()
        });
        for number in 0..50 {
            fs::write(mount.join(format!("{directory}/{number}")), "content").unwrap();
        }
        let directory = fs::File::open(mount.join(directory)).unwrap();
        directory.sync_all().unwrap();
    };
    fill("old");
    for directory in ["first", "second"] {
        let root = mount.path.to_str().unwrap();
        cluster
            .run(&["snapshot", "create", root, "--name", "later"])
            .success();
        let done = backup(&cluster, "recover", &["--in-place", "--at", "a"]).success();
        assert!(done.err.contains("snapshot `later`"), "{done:?}");
        fill(directory);
        let other = cluster.mount(VOLUME);
        assert_eq!(fs::read_dir(other.join(directory)).unwrap().count(), 50);
        other.unmount();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mounted_volume_is_rolled_back_and_forward_again_in_its_own_cluster() {
    let cluster = backed_up();
    let mount = cluster.mount_deferred(VOLUME);
    // Neither change is synced, and both must reach the backup.
    let mut open = fs::File::create(mount.join("a")).unwrap();
    open.write_all(b"ransom").unwrap();
    fs::write(mount.join("b"), content("b")).unwrap();
    recover(&cluster, &bucket(&cluster), &["--at", "a"]).failure(1, "--in-place");
    backup(&cluster, "recover", &["--in-place", "--at", "typo"]).failure(1, "no mark");
    assert_eq!(fs::read(mount.join("a")).unwrap(), b"ransom");

    let said = backup(&cluster, "recover", &["--in-place", "--at", "a"])
        .success()
        .err;
    assert!(said.contains(COUNTED), "{said}");
    wait_for("a write", WITHIN, || {
        fs::create_dir(mount.join("empty")).ok()
    });
    open.write_all(b"more")
        .and_then(|()| open.sync_all())
        .unwrap_err();
    drop(open);
    store(&mount.join("c"), &content("c"));
    assert_eq!(fs::read(mount.join("a")).unwrap(), content("a"));
    assert!(!mount.join("b").exists());
    mark(&cluster, "c");
    on(&cluster, "gc", &["--delete"]).success();

    let back = said
        .split("--in-place --at ")
        .nth(1)
        .unwrap()
        .split('`')
        .next();
    backup(&cluster, "recover", &["--in-place", "--at", back.unwrap()]).success();
    wait_for("a write", WITHIN, || {
        fs::create_dir(mount.join("empty")).ok()
    });
    assert_eq!(fs::read(mount.join("a")).unwrap(), b"ransom");
    fs::remove_file(mount.join("a")).unwrap();
    assert_has(mount, &["b"]);
    assert_has(mount_at(&cluster, "c"), &["a", "c"]);
    on(&cluster, "fsck", &["--level", "data"]).success();
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn the_fence_store_outlives_recoveries_and_promotions_or_its_loss_is_reported() {
    let (s3, mut first, mut second) = (S3::start(), one_node(), one_node());
    let (fence, bucket, url) = (
        s3.bucket_url("fence"),
        bucket(&first),
        first.volume_url(VOLUME),
    );
    let format = [
        "format",
        &url,
        "--bucket",
        &bucket,
        "--fence-store",
        &fence,
        "--fence-lease",
        "3s",
    ];
    first
        .run_with(&format, |command| s3.keys(command))
        .success();
    let is_fenced = |cluster: &Cluster| on(cluster, "config", &[]).success().out.contains(&fence);
    save(&first, "a");
    first.kill_node(0);
    recover(&second, &bucket, &[]).success();
    first.start_node(0);
    wait_read_only(&first, &second.url());
    save(&second, "b");
    backup(&second, "recover", &["--in-place", "--at", "a"]).success();
    save(&second, "c");
    assert!(is_fenced(&second));

    let mut third = mirror_of(&second, &second.url(), 1, &[]);
    catch_up(&second, &third, VOLUME);
    second.kill_node(0);
    on(&third, "mirror promote", FORCED).success();
    save(&third, "d");
    assert!(is_fenced(&third));

    third.wipe();
    drop(s3);
    let last = one_node();
    recover(&last, &bucket, &[]).failure(1, "fence store");
    let said = recover(&last, &bucket, &FORCED[1..]).success().err;
    assert!(
        said.contains("WITHOUT its fence store") && !is_fenced(&last),
        "{said}"
    );
    assert_has(last.mount(VOLUME), &["a", "c", "d"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_forced_promotion_counts_what_the_backup_has_and_the_past_survives_the_failback() {
    let mut source = backed_up();
    let mut mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, VOLUME);
    let replica = mirror.directory.join("replica");
    give_bucket(&mirror, VOLUME, &replica, &[]).success();
    mirror.stop_node(0);
    save(&source, "b");
    let idle = now();
    source.kill_node(0);
    mirror.start_node(0);
    for more in [&["--dry-run"][..], &[]] {
        let said = on(&mirror, "mirror promote", &[FORCED, more].concat())
            .success()
            .out;
        assert!(said.contains(COUNTED), "{said}");
    }
    let outage = save(&mirror, "c");
    on(&mirror, "mirror worker", &["--once"]).success();

    // A drill copy has both buckets and owns neither.
    let (test, replica) = (one_node(), replica.to_str().unwrap());
    recover(&test, replica, &["--drill"]).success();
    let objects = data_objects(replica);
    on(&test, "destroy", &["--yes"]).success();
    assert!(!objects.is_empty() && data_objects(replica) == objects);

    source.start_node(0);
    let (of, tail) = (mirror.volume_url(VOLUME), source.directory.join("tail"));
    on(
        &source,
        "mirror rejoin",
        &["--of", &of, "--export", tail.to_str().unwrap()],
    )
    .success();
    let token = crate::support::mirror::token(&mirror, VOLUME);
    wait_for("the reload", WITHIN, || {
        (on(&source, "mirror wait", &[&token]).code == 0).then_some(())
    });
    on(&source, "mirror promote", &[]).success();
    save(&source, "d");
    assert_has(mount_at(&source, &idle), &["a", "b"]);
    assert_has(mount_at(&source, "b"), &["a", "b"]);
    assert_has(mount_at(&source, &outage), &["a", "c"]);
    backup(&source, "recover", &["--in-place", "--at", &outage]).success();
    assert_has(source.mount(VOLUME), &["a", "c"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_survivor_that_is_behind_the_backup_comes_back_read_only_and_is_rolled_forward() {
    let mut cluster = Cluster::start();
    cluster.format_file(VOLUME, &[BACKUP]);
    save(&cluster, "a");
    let revoked = token(&cluster, "revoked", &[VOLUME]);
    mark(&cluster, "token");
    cluster.assert_replicas_equal(VOLUME);
    cluster.stop_node(0);
    mark(&cluster, "elected");
    cluster.admin("delete token revoked").success();
    save(&cluster, "b");
    (1..3).for_each(|node| cluster.kill_node(node));
    let disk = cluster.nodes[0].data_dir.to_str().unwrap();
    let said = cluster
        .run(&["raft", "recover", "--from-node", disk])
        .success()
        .out;
    assert!(said.contains(COUNTED), "{said}");
    cluster.start_node(0);
    cluster.nodes.truncate(1);
    wait_for("a leader", WITHIN, || {
        accepts(&cluster, &cluster.token_file).then_some(())
    });
    wait_for("the revocation", WITHIN, || {
        (!accepts(&cluster, &revoked)).then_some(())
    });
    wait_read_only(&cluster, COUNTED);
    recover(&cluster, &bucket(&cluster), &[]).success();
    write(&cluster, "c");
    assert_has(cluster.mount(VOLUME), &["a", "b", "c"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_bucket_that_the_backup_has_left_restores_no_token_and_no_later_moment() {
    let mut cluster = backed_up();
    let (own, revoked) = (bucket(&cluster), token(&cluster, "revoked", &[VOLUME]));
    mark(&cluster, "with-token");
    let separate = cluster.directory.join("separate").display().to_string();
    backup(&cluster, "create", &["--bucket", &separate]).success();
    cluster.admin("delete token revoked").success();
    let late = save(&cluster, "b");
    cluster.format_file("payroll", &[]);
    cluster.wipe();
    for flags in [&["--at", "a"][..], &["--at", &late, "--without-tokens"]] {
        recover(&cluster, &own, flags).failure(1, &format!("moved to {separate}"));
    }
    let said = recover(&cluster, &own, &[&separate, "--at", "a"])
        .success()
        .out;
    assert!(said.contains("payroll was not recovered"), "{said}");
    assert!(!accepts(&cluster, &revoked));
    assert_has(cluster.mount(VOLUME), &["a"]);
}

#[test]
fn a_token_that_was_revoked_before_the_backup_began_does_not_return_with_an_old_disk() {
    let mut cluster = one_node();
    cluster.format_file(VOLUME, &[]);
    let [kept, revoked] = ["kept", "revoked"].map(|it| token(&cluster, it, &[VOLUME]));
    forget(&mut cluster, |cluster| {
        cluster.admin("delete token revoked").success();
        backup(cluster, "create", &[]).success();
        mark(cluster, "first")
    });
    cluster.start_node(0);
    wait_read_only(&cluster, "behind");
    assert!(accepts(&cluster, &kept));
    assert!(!accepts(&cluster, &revoked));
}

#[test]
fn a_token_outlives_a_start_of_a_disk_that_is_older_than_it() {
    let mut cluster = one_node();
    cluster.format_file(VOLUME, &[BACKUP]);
    mark(&cluster, "first");
    let (disk, newer) = (
        cluster.nodes[0].data_dir.clone(),
        cluster.directory.join("newer"),
    );
    cluster.stop_node(0);
    run(Command::new("cp").arg("-a").args([&disk, &newer])).success();
    cluster.nodes[0].data_dir.clone_from(&newer);
    cluster.start_node(0);
    let valid = token(&cluster, "valid", &[VOLUME]);
    cluster.stop_node(0);

    cluster.nodes[0].data_dir = disk;
    cluster.start_node(0);
    (0..5).for_each(|number| drop(token(&cluster, &format!("other-{number}"), &[VOLUME])));
    mark(&cluster, "second");
    cluster.stop_node(0);

    cluster.nodes[0].data_dir = newer;
    cluster.start_node(0);
    wait_read_only(&cluster, "that the backup has");
    assert!(accepts(&cluster, &valid));
}

#[test]
fn of_two_running_copies_of_one_disk_the_one_that_falls_behind_stops() {
    let (mut original, mut twin) = (one_node(), one_node());
    original.format_file(VOLUME, &[BACKUP]);
    original.stop_node(0);
    twin.stop_node(0);
    let disks = [&original, &twin].map(|it| it.nodes[0].data_dir.clone());
    fs::remove_dir_all(&disks[1]).unwrap();
    run(Command::new("cp").arg("-a").args(disks)).success();
    twin.start_node(0);
    wait_for_status(&twin, "its backup", |it| it["state"] == "running");
    original.start_node(0);
    mark(&original, "ahead");
    let log = || twin.nodes[0].process.as_ref().unwrap().log();
    wait_for("the demotion", WITHIN, || {
        log().contains("now read-only").then_some(())
    });
    mark(&original, "alone");
    backup(&original, "verify", &[]).success();
}

#[test]
fn the_current_passphrase_outlasts_an_older_disk_and_an_older_dump() {
    let mut cluster = one_node();
    let [former, current] = ["former", "current"].map(|name| {
        let path = cluster.directory.join(name);
        fs::write(&path, format!("the {name} passphrase")).unwrap();
        run(Command::new("chmod").arg("600").arg(&path)).success();
        path.display().to_string()
    });
    let dump = cluster.directory.join("dump.json").display().to_string();
    cluster.format_file(VOLUME, &[BACKUP, "--encrypt", "--passphrase-file", &former]);
    on(&cluster, "dump", &[&dump]).success();
    let opened = ["--passphrase-file", &current];
    forget(&mut cluster, |cluster| {
        let change = [
            "--passphrase-file",
            &former,
            "--new-passphrase-file",
            &current,
        ];
        on(cluster, "config", &change).success();
        on(cluster, "config", &["--capacity", "1G"]).success();
        mark(cluster, "later");
        let verify = [
            "backup",
            "verify",
            &bucket(cluster),
            VOLUME,
            opened[0],
            opened[1],
        ];
        wait_for("the new catalog", WITHIN, || {
            (cluster.run(&verify).code == 0).then_some(())
        });
    });
    cluster.start_node(0);
    wait_read_only(&cluster, COUNTED);
    backup(&cluster, "recover", &["--in-place", opened[0], opened[1]]).success();
    backup(&cluster, "verify", &opened).success();

    cluster.kill_node(0);
    let other = one_node();
    on(&other, "load", &[&[&dump[..]], FORCED].concat()).success();
    backup(&other, "verify", &opened).success();
}
