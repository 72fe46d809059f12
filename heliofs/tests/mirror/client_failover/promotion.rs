//! Clients follow the volume, or say that they cannot.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use heliofs_proto::v1::DemoteVolumeRequest;
use meta_client::{Cluster, ClusterOptions, Dial, Region, Session, SessionOptions, Token};
use meta_transport::{Files, Tls};

use super::deployment::{Deployment, content, eventually, shows, store, url};
use super::read_from::segments;
use crate::support::mirror::{VOLUME, catch_up, wait_complete};
use crate::support::token::{keep, token};
use crate::support::{free_ports, metric};

const FORCE: [&str; 2] = ["--force", "--i-know-the-source-is-dead"];

#[test]
#[ignore = "needs root and FUSE"]
fn gateways_mounts_and_workers_follow_a_planned_promotion_and_the_fail_back() {
    crate::support::always_upload();
    let site = Deployment::start();
    site.add_replica_bucket();
    let gateways = [
        site.gateway(&url(&site.a), &[]),
        site.gateway(&site.both(), &[]),
        site.gateway(&url(&site.b), &["-o", "follow-promotion,no-bgjob"]),
    ];
    // The override must stay with this bucket when the roles of the buckets are swapped.
    let bucket = site.file("bucket-a");
    let mount = site.mount(&url(&site.a), &["--follow-promotion", "--bucket", &bucket]);
    let _worker = site.worker(&site.both());
    gateways[0].make_bucket();
    assert_eq!(gateways[0].put("docs/key", "old"), 200);
    assert_eq!(gateways[2].put("docs/key", "rejected"), 403);
    // None of the running processes is given the new passphrase.
    let (old, new) = (site.file("passphrase"), site.file("new-passphrase"));
    keep(new.as_ref(), "the second passphrase");
    let change = ["--passphrase-file", &old, "--new-passphrase-file", &new];
    site.a
        .run(&[&["config", &url(&site.a)], &change[..]].concat())
        .success();
    fs::remove_file(old).unwrap();
    let mut open = File::create(mount.join("docs/open")).unwrap();
    let mut all_work = |word: &str| {
        open.write_all(content(word).as_bytes()).unwrap();
        open.sync_all().unwrap();
        store(&mount, "docs/key", word).unwrap();
        // A gateway that has not moved yet responds with 503, and never with the old content.
        for gateway in &gateways[..2] {
            let mut response = (0, String::new());
            eventually("a response other than 503", || {
                response = gateway.s3("docs/key", &[]);
                response.0 != 503
            });
            assert!(response == (200, content(word)), "status {}", response.0);
        }
        for (number, gateway) in gateways.iter().enumerate() {
            let path = format!("docs/{word}{number}");
            eventually("an upload", || gateway.put(&path, word) == 200);
            assert!(gateway.shows("docs/key", word) && shows(&mount, &path, word));
            gateway.wait_until_ready();
        }
    };

    site.promote(&site.b, &[]);
    all_work("promoted");
    let point = mount.path.to_str().unwrap();
    let mut command = std::process::Command::new(crate::HELIOFS);
    let position = crate::support::cluster::run(command.args(["mirror", "token", point]));
    assert!(position.success().out.starts_with("1:"));
    site.rejoin();
    // Only the worker can have done this: all other clients use `b`.
    wait_complete(&site.b, &site.a, VOLUME);
    site.promote(&site.a, &[]);
    all_work("back");
    let written = content("promoted") + &content("back");
    assert!(gateways[1].s3("docs/open", &[]) == (200, written));
}

#[test]
#[ignore = "needs root and FUSE"]
fn gateways_mounts_and_proxy_groups_follow_a_forced_promotion() {
    crate::support::always_upload();
    let mut site = Deployment::start();
    site.add_replica_bucket();
    let (lone_gateway, lone_proxy) = (site.gateway(&url(&site.a), &[]), site.proxy(&url(&site.a)));
    // The other clients have a different token for each cluster.
    let tokens = [&site.a, &site.b].map(|cluster| token(cluster, "regional", &[VOLUME]));
    let gateway = site.gateway(&site.both(), &["-o", "no-proxy-group"]);
    site.token = site.file("tokens").into();
    keep(
        &site.token,
        &tokens
            .map(|file| fs::read_to_string(file).unwrap())
            .join("\n"),
    );
    let proxy = site.proxy(&site.both());
    site.a
        .admin(&format!(
            "create proxy-group --code near --addresses {}",
            proxy.address
        ))
        .success();
    site.a
        .admin(&format!(
            "create volume-proxy-group --volume {VOLUME} --proxy-group near"
        ))
        .success();
    let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
    let mount = site.mount(&site.both(), &["--metrics", &metrics]);
    gateway.make_bucket();
    assert_eq!(gateway.put("docs/key", "old"), 200);
    catch_up(&site.a, &site.b, VOLUME);

    site.a.kill_node(0);
    site.promote(&site.b, &FORCE);
    eventually("an upload", || gateway.put("docs/key", "new") == 200);
    proxy.process.wait_for_line("served from another cluster");
    proxy.wait_until_ready();
    eventually("a read through the proxy group", || {
        assert_eq!(gateway.put("docs/key", "new"), 200);
        shows(&mount, "docs/key", "new") && metric(&metrics, "heliofs_group_gets_total") > 0
    });
    eventually("a ready mount", || {
        metric(&metrics, "heliofs_client_ready") == 1
    });

    // Those that know only the former source learn the new address when it is back.
    lone_gateway.wait_until_unready("no quorum");
    lone_proxy.wait_until_unready("no quorum");
    site.a.start_node(0);
    eventually("current data", || lone_gateway.shows("docs/key", "new"));
    assert_eq!(lone_gateway.put("docs/late", "late"), 200);
    assert!(gateway.shows("docs/late", "late"));
    lone_proxy
        .process
        .wait_for_line("served from another cluster");
    lone_proxy.wait_until_ready();
}

#[test]
#[ignore = "needs root and FUSE"]
fn clients_that_cannot_follow_report_it_and_a_gateway_serves_nothing_stale() {
    let site = Deployment::start();
    site.b.admin("delete token client").success();
    let (gateway, proxy) = (site.gateway(&url(&site.a), &[]), site.proxy(&url(&site.a)));
    let mount = site.mount(&url(&site.a), &[]);
    gateway.make_bucket();
    assert_eq!(gateway.put("docs/key", "old"), 200);

    site.promote(&site.b, &[]);
    assert_eq!(gateway.s3("docs/key", &[]).0, 503);
    let restarted = site.gateway(&url(&site.a), &[]);
    assert_eq!(restarted.s3("docs/key", &[]).0, 503);
    gateway.wait_until_unready("superseded");
    proxy.wait_until_unready("superseded");
    gateway.process.wait_for_line("cannot follow the volume");
    mount
        .process
        .wait_for_line(&format!("the volume is written at {}", url(&site.b)));

    let secret = site.token.display();
    site.b
        .admin(&format!(
            "create token {VOLUME} --name again --secret-file {secret}"
        ))
        .success();
    for gateway in [&gateway, &restarted] {
        eventually("an upload", || gateway.put("docs/key", "new") == 200);
    }
    proxy.wait_until_ready();
    site.rejoin();
    eventually("current data", || shows(&mount, "docs/key", "new"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn clients_work_without_the_former_source_s_directory_and_use_it_when_it_is_back() {
    crate::support::always_upload();
    let mut site = Deployment::start();
    site.add_replica_bucket();
    let gateway = site.gateway(&site.both(), &[]);
    gateway.make_bucket();
    assert_eq!(gateway.put("docs/uncopied", "old"), 200);
    catch_up(&site.a, &site.b, VOLUME);
    site.a.kill_node(0);
    let (bucket, aside) = (site.file("bucket-a"), site.file("aside"));
    fs::rename(&bucket, &aside).unwrap();
    site.promote(&site.b, &FORCE);

    let mount = site.mount(&url(&site.b), &["--io-timeout", "3s"]);
    mount.process.wait_for_line("bucket directory is missing");
    site.proxy(&url(&site.b)).wait_until_ready();
    // An upload before the gateway has moved would create the directory again.
    gateway.process.wait_for_line("resumed with a new session");
    eventually("an upload", || gateway.put("docs/key", "new") == 200);
    assert!(shows(&mount, "docs/key", "new"));
    assert!(fs::read(mount.join("docs/uncopied")).is_err());

    fs::rename(aside, bucket).unwrap();
    eventually("the old data", || shows(&mount, "docs/uncopied", "old"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_begins_during_a_handover_waits_for_the_new_source() {
    let site = Deployment::start();
    let files = Files {
        ca: site.file("ca.pem").into(),
        own: None,
    };
    let options = ClusterOptions {
        dial: Dial::new(Some(Tls::load(files, false).unwrap())),
        ..ClusterOptions::default()
    };
    let connect = |cluster: &crate::support::Cluster, token| {
        let token = Token::from_file(token).unwrap();
        Cluster::new(vec![cluster.nodes[0].address()], token, options.clone())
    };
    let demote = DemoteVolumeRequest {
        volume: VOLUME.to_owned(),
        successor: url(&site.b),
        hand_over: true,
        ..DemoteVolumeRequest::default()
    };
    let admin = connect(&site.a, &site.a.token_file);
    admin
        .demote_volume_within(demote, Duration::from_secs(60))
        .await
        .unwrap();

    let both = SessionOptions {
        volume: VOLUME.to_owned(),
        others: vec![Region {
            cluster: connect(&site.b, &site.token),
            volume: VOLUME.to_owned(),
        }],
        ..SessionOptions::default()
    };
    let mut attaching = tokio::spawn(Session::attach(connect(&site.a, &site.token), both));
    let early = tokio::time::timeout(Duration::from_secs(2), &mut attaching).await;
    assert!(early.is_err(), "a session began while no cluster writes");
    site.promote(&site.b, &[]);
    assert!(!attaching.await.unwrap().unwrap().welcome().mirror);
}

#[test]
#[ignore = "needs root and FUSE"]
fn neither_a_recovery_nor_a_mount_that_needs_the_source_begins_at_the_mirror() {
    let mut site = Deployment::start();
    let mount = site.mount(&site.both(), &[]);
    let mut file = File::create(mount.join("open")).unwrap();
    catch_up(&site.a, &site.b, VOLUME);
    site.a.kill_node(0);
    file.write_all(b"acknowledged").unwrap();
    nix::sys::signal::kill(mount.worker(), nix::sys::signal::SIGKILL).unwrap();
    // The next worker looks for its region for as long as this mount does.
    let (point, token) = (site.file("point"), site.token.to_str().unwrap());
    fs::create_dir(&point).unwrap();
    let late = site.b.run(&[
        "mount",
        &site.both(),
        &point,
        "-d",
        "--needs-source",
        "--token-file",
        token,
    ]);
    late.failure(1, "no metadata node responded");
    let stale = site
        .b
        .run(&["mirror", "token", &site.both(), "--token-file", token]);
    stale.failure(1, "name only its META-URL");
    site.a.start_node(0);
    file.sync_all().unwrap();
    let other = site.mount(&url(&site.a), &[]);
    assert_eq!(fs::read(other.join("open")).unwrap(), b"acknowledged");
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_address_stays_with_its_bucket_in_the_workers_after_a_promotion() {
    crate::support::always_upload();
    let site = Deployment::start();
    site.add_replica_bucket();
    let mount = site.mount(&site.both(), &["--bucket", &site.file("bucket-a")]);
    store(&mount, "before", "before").unwrap();
    let before = segments(&site, "bucket-a");
    site.promote(&site.b, &[]);
    store(&mount, "promoted", "promoted").unwrap();
    mount.crash_worker();
    store(&mount, "crashed", "crashed").unwrap();
    let upgrade = ["upgrade", mount.path.to_str().unwrap()];
    site.b.run(&upgrade).success();
    store(&mount, "upgraded", "upgraded").unwrap();
    assert_eq!(segments(&site, "bucket-a"), before);
}
