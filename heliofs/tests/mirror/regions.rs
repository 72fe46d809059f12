//! After a promotion the other mirrors and the former source follow it without a restart.

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use support::cluster::{HELIOFS, run};
use support::mirror::{VOLUME, catch_up, give_bucket, mirror_of, mirror_status, wait_for_status};
use support::token::token;
use support::{Cluster, Mount, Ran, Relay, noise, scratch, wait_for};

const WITHIN: Duration = Duration::from_secs(60);
const FORCE: &[&str] = &["--force", "--i-know-the-source-is-dead"];

fn cluster(flags: &[&str]) -> Cluster {
    Cluster::with_dirs(1, |_, _| None, flags)
}

fn source() -> Cluster {
    let source = cluster(&[]);
    source.format_file(VOLUME, &[]);
    source
}

fn mirror(source: &Cluster) -> Cluster {
    let mirror = mirror_of(source, &source.url(), 1, &[]);
    catch_up(source, &mirror, VOLUME);
    mirror
}

/// A mirror whose link to the source can be cut.
fn distant_mirror(source: &Cluster) -> (Cluster, Relay) {
    let link = Relay::start(&source.nodes[0].address(), Duration::ZERO);
    let url = format!("helio://{}", link.address());
    let mirror = mirror_of(source, &url, 1, &["--mirror-name", "distant"]);
    catch_up(source, &mirror, VOLUME);
    (mirror, link)
}

fn mount(region: &Cluster) -> Mount {
    match &region.tls_ca {
        Some(ca) => Mount::of(region, VOLUME, &["--tls-ca", text(ca)]),
        None => region.mount(VOLUME),
    }
}

fn write(region: &Cluster, name: &str) {
    let mount = mount(region);
    let mut file = File::create(mount.join(name)).unwrap();
    file.write_all(&noise(50_000, 1)).unwrap();
    file.sync_all().unwrap();
    drop(file);
    mount.unmount();
}

fn assert_reads(region: &Cluster, names: &[&str]) {
    let mount = mount(region);
    for name in names {
        assert!(
            fs::read(mount.join(name)).unwrap() == noise(50_000, 1),
            "{name}"
        );
    }
    mount.unmount();
}

fn promote(region: &Cluster, flags: &[&str]) {
    let url = region.volume_url(VOLUME);
    region
        .run(&[&["mirror", "promote", &url], flags].concat())
        .success();
}

fn rejoin(old: &Cluster, new: &Cluster, flags: &[&str]) -> Ran {
    let (old_url, new_url) = (old.volume_url(VOLUME), new.volume_url(VOLUME));
    let tail = old.directory.join("tail.json");
    let ask = [
        "mirror",
        "rejoin",
        &old_url,
        "--of",
        &new_url,
        "--export",
        text(&tail),
    ];
    old.run(&[&ask[..], flags].concat())
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn wait_doing(region: &Cluster, doing: &str) -> Value {
    wait_for_status(region, VOLUME, doing, |status| status["doing"] == doing)
}

fn wait_follows(mirror: &Cluster, source: &Cluster) -> Value {
    let status = wait_for_status(mirror, VOLUME, "the new source", |status| {
        status["doing"] == "following" && status["source"] == source.url()
    });
    catch_up(source, mirror, VOLUME);
    status
}

fn restart(region: &mut Cluster) {
    region.stop_node(0);
    region.start_node(0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn other_mirrors_move_once_the_new_bucket_is_filled_and_stay_after_a_restart() {
    support::always_upload();
    let mut a = source();
    write(&a, "old");
    let (b, mut shares, copies) = (mirror(&a), mirror(&a), mirror(&a));
    for region in [&b, &copies] {
        give_bucket(region, VOLUME, &region.directory.join("own"), &[]).success();
    }
    promote(&b, &[]);
    wait_doing(&shares, "waiting");
    assert_reads(&shares, &["old"]);
    b.run(&["mirror", "worker", &b.volume_url(VOLUME), "--once"])
        .success();
    for region in [&shares, &copies] {
        let status = wait_follows(region, &b);
        assert_eq!(status["load_reason"], "for the first time", "{status}");
    }
    a.kill_node(0);
    fs::remove_dir_all(a.directory.join("bucket").join(VOLUME)).unwrap();
    restart(&mut shares);
    write(&b, "new");
    for region in [&shares, &copies] {
        wait_follows(region, &b);
        assert_reads(region, &["old", "new"]);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_that_was_down_during_a_forced_promotion_finds_the_new_source() {
    let mut a = source();
    let (b, mut c) = (mirror(&a), mirror(&a));
    c.stop_node(0);
    catch_up(&a, &b, VOLUME);
    a.kill_node(0);
    promote(&b, FORCE);
    write(&b, "new");
    c.start_node(0);
    wait_follows(&c, &b);
    assert_reads(&c, &["new"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_that_is_ahead_of_the_promoted_one_keeps_its_data_until_it_rejoins() {
    let mut a = source();
    let (b, link) = distant_mirror(&a);
    let c = mirror(&a);
    link.cut();
    write(&a, "last-copy");
    catch_up(&a, &c, VOLUME);
    a.kill_node(0);
    promote(&b, FORCE);
    let status = wait_doing(&c, "refused");
    assert!(
        status["detail"].as_str().unwrap().contains("mirror rejoin"),
        "{status}"
    );
    assert_reads(&c, &["last-copy"]);
    rejoin(&c, &b, &[]).success();
    let tail = fs::read_to_string(c.directory.join("tail.json")).unwrap();
    assert!(tail.contains("last-copy"), "{tail}");
    wait_follows(&c, &b);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_partitioned_source_stops_at_the_bucket_marker_and_learns_its_successor_later() {
    let a = source();
    let (b, link) = distant_mirror(&a);
    let mount = a.mount(VOLUME);
    link.cut();
    promote(&b, FORCE);
    assert_eq!(wait_doing(&a, "handed-over")["source"], "");
    let rejected = File::create(mount.join("late")).and_then(|file| file.sync_all());
    assert_eq!(rejected.unwrap_err().raw_os_error(), Some(libc::EROFS));
    drop(mount);
    link.heal();
    wait_for_status(&a, VOLUME, "the successor", |status| {
        status["source"] == b.volume_url(VOLUME)
    });
}

#[test]
fn a_source_that_cannot_read_its_bucket_stops_when_the_promoted_cluster_reaches_it() {
    let mut a = source();
    let mut b = mirror(&a);
    a.kill_node(0);
    promote(&b, FORCE);
    restart(&mut b);
    let _outage = crate::support::Outage::begin(&a.directory.join("bucket"));
    a.start_node(0);
    assert_eq!(
        wait_doing(&a, "handed-over")["source"],
        b.volume_url(VOLUME)
    );
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_clean_rejoin_warns_of_nothing_and_survives_a_restart() {
    let mut a = source();
    let b = mirror(&a);
    // It moves to the new source, so the former one never hears from it again.
    let mount = Mount::of_all(&[(&a, VOLUME), (&b, VOLUME)], &[]);
    fs::write(mount.join("before"), "x").unwrap();
    promote(&b, &[]);
    fs::write(mount.join("after"), "x").unwrap();
    mount.unmount();
    let said = rejoin(&a, &b, &[]).success().out;
    assert!(
        !said.contains("mount") && !said.contains("--mirror-of"),
        "{said}"
    );
    wait_follows(&a, &b);
    restart(&mut a);
    write(&b, "new");
    wait_follows(&a, &b);
    assert_reads(&a, &["new"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn three_regions_fail_over_and_back_with_tls_and_replication_tokens() {
    let keys = scratch();
    let create = ["cert", "create", "127.0.0.1", "--dir", text(keys.path())];
    run(Command::new(HELIOFS).args(create)).success();
    let [ca, cert, seal] = ["ca.pem", "127.0.0.1.pem", "seal"].map(|it| keys.path().join(it));
    support::token::keep(&seal, &"5".repeat(64));
    let secure = [
        "--tls-ca",
        text(&ca),
        "--tls-cert",
        text(&cert),
        "--tls-required",
        "--seal-key-file",
        text(&seal),
    ];
    let mut a = cluster(&secure);
    a.format_file(VOLUME, &[]);
    write(&a, "first");
    let (url, shared) = (a.url(), token(&a, "mirrors", &["--for", "replication"]));
    let follow = ["--mirror-of", &url, "--mirror-token-file", text(&shared)];
    let [b, c] = [(); 2].map(|()| {
        let mirror = cluster(&[&secure[..], &follow].concat());
        wait_follows(&mirror, &a);
        mirror
    });
    promote(&b, &[]);
    let status = wait_doing(&c, "refused");
    assert!(
        status["detail"].as_str().unwrap().contains("token"),
        "{status}"
    );
    b.admin(&format!(
        "create token --name mirrors --for replication --secret-file {}",
        text(&shared)
    ))
    .success();
    wait_follows(&c, &b);

    let mounts = token(&b, "mounts", &[VOLUME]);
    rejoin(&a, &b, &["--of-token-file", text(&mounts)]).failure(1, "token");
    assert_eq!(mirror_status(&a, VOLUME).unwrap()["doing"], "handed-over");
    let own = token(&b, "former", &[VOLUME, "--for", "replication"]);
    rejoin(&a, &b, &["--of-token-file", text(&own)]).success();
    restart(&mut a);
    wait_follows(&a, &b);
    b.admin("delete token former").success();
    wait_doing(&a, "refused");
    rejoin(&a, &b, &["--of-token-file", text(&shared)]).success();
    write(&b, "second");
    wait_follows(&a, &b);

    promote(&a, &[]);
    rejoin(&b, &a, &[]).success();
    write(&a, "third");
    for region in [&b, &c] {
        wait_follows(region, &a);
        assert_reads(region, &["first", "second", "third"]);
    }
    wait_for("the release of all slots", WITHIN, || {
        let slots = b.run(&["mirror", "list", &b.volume_url(VOLUME), "--json"]);
        slots.success().json().as_array()?.is_empty().then_some(())
    });
}

#[test]
fn a_replication_token_stops_the_former_source_but_cannot_redirect_its_clients() {
    let mut a = source();
    let file = token(&a, "mirrors", &["--for", "replication"]);
    let b = cluster(&["--mirror-of", &a.url(), "--mirror-token-file", text(&file)]);
    wait_follows(&b, &a);
    a.kill_node(0);
    promote(&b, FORCE);
    fs::remove_dir_all(a.directory.join("bucket")).unwrap();
    a.start_node(0);
    assert_eq!(wait_doing(&a, "handed-over")["source"], "");
    rejoin(&a, &b, &[]).success();
    wait_follows(&a, &b);
}

#[test]
#[ignore = "needs root and FUSE"]
fn mounts_of_the_other_regions_read_from_the_new_bucket_without_a_remount() {
    support::always_upload();
    let a = source();
    let (b, c) = (mirror(&a), mirror(&a));
    give_bucket(&b, VOLUME, &b.directory.join("own"), &[]).success();
    b.run(&["mirror", "worker", &b.volume_url(VOLUME), "--once"])
        .success();
    let mounts = [mount(&a), mount(&c)];
    promote(&b, &[]);
    rejoin(&a, &b, &[]).success();
    write(&b, "new");
    for mount in mounts {
        wait_for("the new file", WITHIN, || {
            (fs::read(mount.join("new")).ok()? == noise(50_000, 1)).then_some(())
        });
        mount.unmount();
    }
}

/// Two mirrors that were both promoted by force, each while the other was down. The first has the
/// file `only-b` and the second `only-c`.
fn rivals(is_c_ahead: bool, same_epoch: bool) -> [Cluster; 3] {
    let mut a = source();
    let (mut b, mut c) = (mirror(&a), mirror(&a));
    b.stop_node(0);
    if is_c_ahead {
        (0..3).for_each(|number| write(&a, &format!("ahead-{number}")));
        catch_up(&a, &c, VOLUME);
    }
    c.stop_node(0);
    a.kill_node(0);
    for (region, name) in [(&mut b, "only-b"), (&mut c, "only-c")] {
        region.start_node(0);
        if same_epoch {
            give_bucket(region, VOLUME, &region.directory.join("own"), &[]).success();
        }
        promote(region, &[FORCE, &["--even-if-superseded"]].concat());
        write(region, name);
        region.stop_node(0);
        if same_epoch {
            // As if the promotion had not reached the old bucket.
            for marker in [".heliofs-epoch", ".heliofs-lineage"] {
                fs::remove_file(a.directory.join("bucket").join(VOLUME).join(marker)).unwrap();
            }
        }
    }
    b.start_node(0);
    c.start_node(0);
    [a, b, c]
}

fn assert_gave_way(b: &Cluster, c: &Cluster) {
    let tail = fs::read_to_string(b.directory.join("tail.json")).unwrap();
    assert!(tail.contains("only-b"), "{tail}");
    wait_follows(b, c);
    support::mirror::assert_mirror_equal(c, b, VOLUME);
    assert_reads(b, &["only-c"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_promoted_region_that_is_superseded_stops_and_exports_its_whole_epoch() {
    let [_a, b, c] = rivals(true, false);
    wait_doing(&b, "handed-over");
    rejoin(&b, &c, &[]).success();
    assert_gave_way(&b, &c);
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_operator_chooses_between_two_regions_in_the_same_epoch() {
    let [_a, b, c] = rivals(false, true);
    // Both reach the old bucket again, where the earlier promotion finds the later one.
    wait_doing(&b, "handed-over");
    rejoin(&b, &b, &["--force"]).failure(1, "no later epoch");
    rejoin(&b, &c, &[]).failure(1, "both regions were promoted");
    rejoin(&b, &c, &["--force"]).success();
    assert_gave_way(&b, &c);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_promoted_region_learns_the_new_address_of_the_bucket_that_it_copies_from() {
    support::always_upload();
    let a = source();
    write(&a, "old");
    let b = mirror(&a);
    give_bucket(&b, VOLUME, &b.directory.join("own"), &[]).success();
    promote(&b, &[]);
    rejoin(&a, &b, &[]).success();
    wait_follows(&a, &b);
    let moved = a.directory.join("moved");
    fs::rename(a.directory.join("bucket"), &moved).unwrap();
    give_bucket(&a, VOLUME, &moved, &[]).success();
    wait_for("the new address", WITHIN, || {
        let log = b.nodes[0].process.as_ref()?.log();
        log.contains("former source's new storage settings")
            .then_some(())
    });
    assert_reads(&b, &["old"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn no_command_takes_an_outdated_copy_for_the_bucket() {
    support::always_upload();
    let a = cluster(&[]);
    let (bucket, url) = (a.directory.join("store"), a.url());
    let create = ["admin", "create", "block-store", &url, "--code", "main"];
    let place = ["--storage", "file", "--bucket", text(&bucket)];
    a.run(&[&create[..], &place].concat()).success();
    a.run(&["format", &url, VOLUME, "--block-store", "main"])
        .success();
    let b = mirror(&a);
    let outdated = |bucket: &Path, writer: &Cluster| {
        let copy = bucket.with_extension("copy");
        run(Command::new("cp").arg("-a").arg(bucket).arg(&copy)).success();
        write(writer, "later");
        copy
    };
    let copy = outdated(&bucket, &a);
    catch_up(&a, &b, VOLUME);
    let config = ["config", &b.volume_url(VOLUME), "--bucket", text(&copy)];
    b.run(&config).failure(1, "only a copy");

    let update = [
        "admin",
        "update",
        "block-store",
        &url,
        "main",
        "--bucket",
        text(&copy),
    ];
    a.run(&update).failure(1, "only a copy");
    fs::rename(&bucket, a.directory.join("away")).unwrap();
    a.run(&update).failure(1, "lacks the object");
    fs::rename(a.directory.join("away"), &bucket).unwrap();

    let replica = b.directory.join("own");
    give_bucket(&b, VOLUME, &replica, &[]).success();
    b.run(&["mirror", "worker", &b.volume_url(VOLUME), "--once"])
        .success();
    promote(&b, &[]);
    give_bucket(&b, VOLUME, &outdated(&replica, &b), &[]).failure(1, "only a copy");
    assert_reads(&b, &["later"]);
}
