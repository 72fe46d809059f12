//! Tokens in use: what a mount may do with one, what becomes of it when the token ends, and how the nodes' own secret is replaced.

use crate::support;

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use support::cluster::HELIOFS;
use support::token::{keep, token};
use support::{Cluster, Load, Mount, Process, free_ports, wait_for};

const VOLUME: &str = "photos";

fn errno<T: std::fmt::Debug>(result: std::io::Result<T>) -> ErrorKind {
    result.unwrap_err().kind()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_can_do_what_its_token_allows() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    cluster.format_file("hidden", &[]);
    let writer = token(&cluster, "writer", &[VOLUME, "--noexec", "--nodev"]);
    let reader = token(&cluster, "reader", &[VOLUME, "--read-only"]);
    let mount = Mount::with_token(&cluster, VOLUME, &writer, &[]);
    let program = mount.join("program");
    fs::write(&program, "#!/bin/sh\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    File::open(&program).unwrap().sync_all().unwrap();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = mounts
        .lines()
        .find(|line| line.contains(mount.path.to_str().unwrap()));
    assert!(line.unwrap().contains("nodev,noexec"), "{line:?}");

    let readable = Mount::with_token(&cluster, VOLUME, &reader, &[]);
    assert_eq!(fs::read(readable.join("program")).unwrap(), b"#!/bin/sh\n");
    assert_eq!(
        errno(File::create(readable.join("new"))),
        ErrorKind::ReadOnlyFilesystem
    );

    let with = |file: &Path, arguments: &[&str]| {
        let file = file.to_owned();
        cluster.run_with(arguments, |command| {
            command.env("HELIOFS_TOKEN_FILE", file);
        })
    };
    let url = cluster.url();
    let status = with(&writer, &["status", &url, "--json"]).success().json();
    assert_eq!(status["volumes"].as_array().unwrap().len(), 1);
    with(&writer, &["status", &url, "hidden"]).failure(1, "no volume `hidden`");
    with(&writer, &["config", &url, VOLUME, "--trash-days", "3"])
        .failure(1, "requires an admin token");
    let shown = cluster.run(&["admin", "show", "token", &url, "writer", "--json"]);
    let shown = shown.success().json();
    assert_eq!(shown["mounts"].as_array().unwrap().len(), 1);
    assert_eq!(shown["noexec"], true);
    cluster
        .run(&["admin", "create", "token", &url, VOLUME, "--name", "writer"])
        .failure(1, "a token `writer` already exists");
    cluster
        .run(&["admin", "create", "token", &url, VOLUME, "--from", "10.1"])
        .failure(1, "`10.1` is not a network");
    readable.unmount();
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_whose_token_is_revoked_keeps_its_data_until_it_has_another() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let file = token(&cluster, "first", &[VOLUME]);
    let mount = Mount::with_token(&cluster, VOLUME, &file, &["--deferred"]);
    fs::write(mount.join("stored"), "stored").unwrap();
    let mut held = File::create(mount.join("held")).unwrap();
    held.write_all(b"before").unwrap();
    held.sync_all().unwrap();
    let url = cluster.url();
    cluster
        .run(&["admin", "delete", "token", &url, "first"])
        .success();
    wait_for("the mount to be cut off", Duration::from_secs(20), || {
        let refused = errno_of_create(&mount.join("new"))?;
        (refused == ErrorKind::PermissionDenied).then_some(())
    });
    held.write_all(b" and after").unwrap();
    assert_eq!(errno(held.sync_all()), ErrorKind::PermissionDenied);
    let log = mount.process.log();
    assert!(log.contains("the cluster rejects this session"), "{log}");
    assert!(log.contains("was revoked"), "{log}");

    let second = token(&cluster, "second", &[VOLUME]);
    keep(&file, &fs::read_to_string(second).unwrap());
    wait_for("the mount to go on", Duration::from_secs(30), || {
        held.sync_all().ok()?;
        let closed = File::open(mount.join("stored"));
        closed.and_then(|closed| closed.sync_all()).ok()
    });
    drop(held);
    let other = cluster.mount(VOLUME);
    assert_eq!(fs::read(other.join("held")).unwrap(), b"before and after");
    assert_eq!(fs::read(other.join("stored")).unwrap(), b"stored");
    other.unmount();
    mount.unmount();
}

fn errno_of_create(path: &Path) -> Option<ErrorKind> {
    File::create(path).err().map(|error| error.kind())
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_nodes_secret_is_replaced_while_a_mount_writes() {
    let mut cluster = Cluster::start();
    cluster.format_file(VOLUME, &[]);
    let mount = cluster.mount(VOLUME);
    let load = Load::start(&mount.path, 2);
    load.wait_for_more(20, Duration::from_secs(60));
    let url = cluster.url();
    let new = token(&cluster, "next-secret", &["--for", "admin"]);
    let delete = ["admin", "delete", "token", &url, "cluster-secret"];
    cluster
        .run(&delete)
        .failure(1, "still authenticates to other nodes with it");
    // The nodes and the mount have one token file.
    keep(&cluster.token_file, &fs::read_to_string(&new).unwrap());
    let leader = cluster.leader();
    cluster.kill_node(leader);
    load.wait_for_more(20, Duration::from_secs(60));
    cluster.start_node(leader);
    wait_for("all nodes to take it up", Duration::from_secs(60), || {
        let shown = cluster.run(&["admin", "show", "token", &url, "next-secret", "--json"]);
        let nodes = shown.success().json()["nodes"].as_array()?.len();
        (nodes == 3).then_some(())
    });
    cluster.run(&delete).success();
    load.wait_for_more(50, Duration::from_secs(60));
    let written = load.stop();
    assert!(written.errors.is_empty(), "{:?}", written.errors);
    let old = cluster.directory.join("old");
    keep(&old, "0123456789abcdef0123456789abcdef\n");
    cluster
        .run_with(&["status", &url], |command| {
            command.env("HELIOFS_TOKEN_FILE", old);
        })
        .failure(1, "rejected the token");
    mount.unmount();
    cluster.assert_replicas_equal(VOLUME);
}

#[test]
fn a_node_that_has_not_joined_keeps_nobody_from_asking_the_others() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &[]);
    let reader = token(&cluster, "reader", &[VOLUME, "--read-only"]);
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let log = cluster.directory.join("alone.log");
    let _alone = Process::start("node 9", &log, Path::new(HELIOFS), |command| {
        command
            .args(["meta", "--id", "9", "--listen", &address, "--data-dir"])
            .arg(cluster.directory.join("alone"))
            .arg("--token-file")
            .arg(&cluster.token_file);
    });
    wait_for("its listening", Duration::from_secs(60), || {
        TcpStream::connect(&address).ok()
    });
    let url = format!("helio://{address},{}", cluster.nodes[0].address());
    // Which one is asked first is chosen by chance.
    for _ in 0..10 {
        let status = cluster.run_with(&["changelog", &format!("{url}/{VOLUME}")], |command| {
            command.env("HELIOFS_TOKEN_FILE", &reader);
        });
        status.success();
    }
}

#[test]
fn no_token_is_made_before_all_nodes_know_tokens() {
    let mut cluster = Cluster::with_dirs(3, |_, _| None, &["--keep-core-level"]);
    cluster.format_file(VOLUME, &[]);
    let older = cluster.follower();
    cluster.stop_node(older);
    let url = cluster.url();
    let create = ["admin", "create", "token", &url, VOLUME];
    cluster.run(&create).failure(1, "does not respond");
    cluster.flags = ["--pretend-core-level", "6"].map(str::to_owned).to_vec();
    cluster.start_node(older);
    cluster
        .run(&create)
        .failure(1, "upgrade all metadata nodes first");
    cluster.stop_node(older);
    cluster.flags.clear();
    cluster.start_node(older);
    cluster.run(&create).success();
    cluster.assert_replicas_equal(VOLUME);
}

#[test]
fn the_token_of_a_destroyed_volume_does_not_open_one_that_is_loaded_under_its_id() {
    let [here, mut there] = [VOLUME, "music"].map(|it| support::mirror::with_volume_id_1(1, it));
    let old = token(&here, "old", &[VOLUME]);
    let dump = format!("{}/dump.json", here.directory.display());
    there
        .run(&["dump", &there.volume_url("music"), &dump])
        .success();
    there.kill_node(0);
    here.run(&["destroy", &here.volume_url(VOLUME), "--yes"])
        .success();
    let music = here.volume_url("music");
    here.run(&["load", &music, &dump]).success();
    here.run(&["info", &music, "/", "--token-file", old.to_str().unwrap()])
        .failure(1, "token");
}
