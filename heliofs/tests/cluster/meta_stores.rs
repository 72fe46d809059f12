//! Volumes in several Raft groups: one address and one set of tokens for all, and each group goes on without the others.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::cluster::HELIOFS;
use crate::support::mirror::{catch_up, mirror_of, wait_for_status, with_volume_id_1};
use crate::support::odd_s3::{Habit, OddS3};
use crate::support::token::{keep, token};
use crate::support::{Cluster, Mount, Process, Proxy, Ran, free_ports, noise, wait_for};

const WITHIN: Duration = Duration::from_secs(60);

fn of_one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

fn join(first: &Cluster, code: &str, store: &Cluster) -> Ran {
    let addresses = store.url().replace("helio://", "");
    first.admin(&format!(
        "create meta-store --code {code} --addresses {addresses}"
    ))
}

fn store(mount: &Mount, name: &str) -> io::Result<()> {
    fs::write(mount.join(name), noise(100_000, 1))?;
    fs::File::open(mount.join(name))?.sync_all()
}

fn info(at: &Cluster, volume: &str, token: &Path) -> Ran {
    at.run(&[
        "info",
        &at.volume_url(volume),
        "/",
        "--token-file",
        token.to_str().unwrap(),
    ])
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_of_a_further_store_is_used_through_the_first_and_outlives_it() {
    let (mut first, mut second) = (with_volume_id_1(1, "near"), with_volume_id_1(3, "far"));
    join(&first, "second", &second).success();
    assert_eq!(first.volume("near")["id"], second.volume("far")["id"]);
    let listed = first.admin("list volume --json").success().json();
    assert_eq!(
        [&listed[0]["meta_store"], &listed[1]["meta_store"]],
        [&json!(null), &json!("second")]
    );

    // Though both volumes have the same id, each token opens its own alone.
    let [near, far] = ["near", "far"].map(|volume| token(&first, volume, &[volume]));
    info(&first, "far", &far).success();
    info(&first, "near", &far).failure(1, "no volume");
    info(&first, "far", &near).failure(1, "no volume");
    info(&second, "far", &near).failure(1, "token");

    let mount = Mount::with_token(&first, "far", &far, &[]);
    fs::create_dir(mount.join("plain")).unwrap();
    first
        .admin("create token far --name bob --directory /plain")
        .failure(1, "was not created for a token");
    first
        .admin("show token bob")
        .failure(1, "there is no token");
    let ann = token(&first, "ann", &["far", "--directory", "/ann"]);
    let inside = Mount::with_token(&first, "far", &ann, &[]);
    store(&inside, "hers").unwrap();
    assert!(mount.join("ann/hers").exists());
    inside.unmount();

    first.kill_node(0);
    let leader = second.leader();
    second.kill_node(leader);
    store(&mount, "alone").unwrap();
    first.start_node(0);
    first.admin("delete token far").success();
    wait_for("the revocation", WITHIN, || {
        store(&mount, "late")
            .err()
            .filter(|it| it.kind() == ErrorKind::PermissionDenied)
    });

    // A store that is away learns it later, and the operator is told.
    (0..3).for_each(|node| second.kill_node(node));
    let revoked = first.admin("delete token ann").success();
    assert!(revoked.err.contains("`second`"), "{}", revoked.err);
    info(&first, "near", &near).success();
    (0..3).for_each(|node| second.start_node(node));
    wait_for("the revocation", WITHIN, || {
        Some(info(&second, "far", &ann)).filter(|it| it.err.contains("token"))
    });
}

#[test]
fn names_and_references_hold_across_stores() {
    let [first, mut second, other] = [(); 3].map(|()| of_one_node());
    join(&first, "itself", &first).failure(1, "first meta store itself");
    second.admin("create provider --code own").success();
    join(&first, "second", &second).failure(1, "provider `own` of its own");
    second.admin("delete provider own").success();
    second.format_file("before", &[]);
    join(&first, "second", &second).success();
    join(&first, "again", &second).failure(1, "already the meta store `second`");
    join(&other, "second", &second).failure(1, "another deployment");
    let wrong = format!(
        "update meta-store second --addresses {}",
        other.nodes[0].address()
    );
    first.admin(&wrong).failure(1, "is not the meta store");
    second
        .admin("create provider --code own")
        .failure(1, "its first meta store");

    let bucket = first.directory.join("bucket");
    let format = |more: &str| {
        first.admin(&format!(
            "create volume {more} --bucket {}",
            bucket.display()
        ))
    };
    format("before").failure(1, "already");
    format("near").success();
    format("near --meta-store second").failure(1, "already");
    format("new --meta-store third").failure(1, "no meta-store `third`");
    first
        .admin("delete meta-store second")
        .failure(1, "in use by the volume `before`");
    for volume in ["near", "before"] {
        first
            .admin(&format!("delete volume {volume}"))
            .failure(1, "heliofs destroy");
    }

    // A token does not open a later volume of the same name.
    let old = token(&first, "old", &["before"]);
    first
        .run(&["destroy", &first.volume_url("before"), "--yes"])
        .success();
    format("before --meta-store second").success();
    info(&second, "before", &old).failure(1, "token");

    // The nodes' secret stays while any store uses it.
    let next = fs::read_to_string(token(&first, "next", &["--for", "admin"])).unwrap();
    keep(&first.token_file, &next);
    let delete = || first.admin("delete token cluster-secret");
    wait_for("the first store's new token", WITHIN, || {
        Some(delete()).filter(|it| it.err.contains("the node of `second`"))
    });
    keep(&second.token_file, &next);
    wait_for("the second store's new token", WITHIN, || {
        Some(delete()).filter(|it| it.code == 0)
    });

    // A lost store can be forgotten.
    second.kill_node(0);
    first.admin("delete volume before").success();
    first.admin("delete meta-store second").success();
    format("before --force").success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn one_process_hosts_two_stores_and_one_file_makes_the_deployment() {
    let first = of_one_node();
    let s3 = OddS3::start(&[Habit::Keys("old".to_owned())]);
    let (folder, ports) = (&first.directory, free_ports(3));
    let files =
        ["one", "two"].map(|name| folder.join(format!("{name}.toml")).display().to_string());
    for (file, port) in files.iter().zip(&ports) {
        fs::write(
            file,
            format!("id = 1\ndata_dir = '{file}.data'\nlisten = '127.0.0.1:{port}'\n"),
        )
        .unwrap();
    }
    let meta = [
        "meta", "--init", "--config", &files[0], "--config", &files[1],
    ];
    first
        .run(&[&meta[..], &["--listen", "127.0.0.1:1"]].concat())
        .failure(2, "two nodes would use");
    let start = |log: &str, nodes: usize| {
        let process = Process::start(
            "two nodes",
            &folder.join(log),
            Path::new(HELIOFS),
            |command| {
                command
                    .args(meta)
                    .arg(crate::support::ALWAYS_UPLOAD)
                    .arg("--token-file")
                    .arg(&first.token_file);
            },
        );
        wait_for("the nodes", WITHIN, || {
            (process.log().matches("ready: ").count() == nodes).then_some(())
        });
        process
    };
    let mut process = start("both.log", 2);
    assert!(process.log().contains("store=\"two\""), "{}", process.log());

    let apply = |key: &str| {
        let text = format!(
            "block-stores:
- {{ code: main, storage: s3, bucket: '{}', access-key: {key}, secret-key-env: SECRET }}
meta-stores:
- {{ code: one, addresses: ['127.0.0.1:{}'] }}
- {{ code: two, addresses: ['127.0.0.1:{}'] }}
volumes:
- {{ code: photos, block-store: main, meta-store: one }}
- {{ code: music, block-store: main, meta-store: two }}
proxy-groups:
- {{ code: near, addresses: ['127.0.0.1:{}'] }}
volume-proxy-groups:
- {{ volume: music, proxy-group: near }}
",
            s3.url("bucket"),
            ports[0],
            ports[1],
            ports[2]
        );
        let file = folder.join("all.yaml");
        fs::write(&file, text).unwrap();
        let apply = ["admin", "apply", &first.url(), "-f", file.to_str().unwrap()];
        let done = first.run_with(&apply, |command| {
            command.env("SECRET", "secret");
        });
        done.success().out.lines().count()
    };
    assert_eq!([apply("old"), apply("old")], [7, 0]);
    first
        .admin("delete block-store main")
        .failure(1, "in use by the volume");
    s3.set(&[Habit::Keys("new".to_owned())]);
    assert_eq!(apply("new"), 1);
    let _proxy = Proxy::start(
        &first,
        "music",
        format!("127.0.0.1:{}", ports[2]),
        &folder.join("cache"),
        &[],
    );
    let [photos, music] = ["photos", "music"].map(|volume| first.mount(volume));
    store(&photos, "file").and(store(&music, "file")).unwrap();
    wait_for("the volume's proxy group", WITHIN, || {
        let status = first
            .run(&["status", &first.volume_url("music"), "--json"])
            .success()
            .json();
        (status["mounts"][0]["proxy_group"] == "near").then_some(())
    });

    // One store's lost log is nothing to the other.
    photos.unmount();
    process.signal(Signal::SIGTERM);
    assert!(process.wait(WITHIN).success());
    fs::remove_dir_all(format!("{}.data/log", files[0])).unwrap();
    let mut process = start("one.log", 1);
    store(&music, "later").unwrap();
    music.unmount();
    process.signal(Signal::SIGTERM);
    assert!(!process.wait(WITHIN).success());
    assert!(process.log().contains("the others keep running"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn running_mounts_and_mirrors_follow_a_store_to_its_new_address() {
    let (first, mut second) = (of_one_node(), of_one_node());
    join(&first, "second", &second).success();
    first.format_file("far", &["--meta-store", "second"]);
    let mount = Mount::with_token(&first, "far", &token(&first, "far", &["far"]), &[]);
    store(&mount, "before").unwrap();
    let mirror = mirror_of(&first, &first.url(), 1, &[]);
    catch_up(&first, &mirror, "far");

    let port = free_ports(1)[0];
    second.stop_node(0);
    second.nodes[0].port = port;
    second.start_node(0);
    let address = second.nodes[0].address();
    second
        .run(&["raft", "move", &second.url(), "1", &address])
        .success();
    first
        .admin(&format!("update meta-store second --addresses {address}"))
        .success();

    store(&mount, "after").unwrap();
    catch_up(&first, &mirror, "far");
    mount.unmount();
    let status = wait_for_status(&mirror, "far", "the new address", |it| {
        it["source"] == second.url() && it["doing"] == "following"
    });
    assert_eq!(status["loads"], 1);
    mirror
        .run(&["mirror", "promote", &mirror.volume_url("far")])
        .success();
}
