//! What a user reads when something is not as it should be, and files as other systems save them.

use crate::support;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use support::cluster::{HELIOFS, run};
use support::mirror::{catch_up, mirror_of};
use support::mount::is_mounted;
use support::{Cluster, free_ports};

fn one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

fn private(path: &Path, bytes: impl AsRef<[u8]>) -> String {
    fs::write(path, bytes).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    path.to_str().unwrap().to_owned()
}

/// As Notepad saves it.
fn utf16(text: &str) -> Vec<u8> {
    let units = text.encode_utf16().flat_map(u16::to_le_bytes);
    [0xFF, 0xFE].into_iter().chain(units).collect()
}

#[test]
fn a_node_that_does_not_run_is_named_when_it_is_to_join() {
    let cluster = one_node();
    let absent = format!("127.0.0.1:{}", free_ports(1)[0]);
    cluster
        .run(&["raft", "add", &cluster.url(), "2", &absent])
        .failure(1, &format!("no metadata node responded at {absent}"));
}

#[test]
fn a_node_that_does_not_run_is_named_when_it_is_to_lead() {
    let mut cluster = Cluster::start();
    let dead = cluster.follower();
    cluster.kill_node(dead);
    let (id, address) = (
        cluster.nodes[dead].id.to_string(),
        cluster.nodes[dead].address(),
    );
    cluster
        .run(&["raft", "transfer", &cluster.url(), &id])
        .failure(1, &format!("no metadata node responded at {address}"));
}

#[test]
fn slips_are_named_and_their_hints_can_be_followed() {
    let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--metrics", &metrics]);
    let (url, folder) = (cluster.url(), cluster.directory.join("open"));
    fs::create_dir(&folder).unwrap();
    let settings = private(&folder.join("node.toml"), "id = 1\nlisten = “a:1”\n");
    let regions = private(&folder.join("edge.yaml"), "providers:\n- code: “near”\n");
    let (folder, closed) = (folder.display(), free_ports(1)[0]);
    let format = format!("format {url} photos --storage s3 --access-key a --secret-key s --bucket");
    for (words, code, why) in [
        (
            format!("status {url} --token-file {folder}"),
            1,
            "is a directory",
        ),
        (format!("status helio://{metrics}"), 1, "no metadata node"),
        (format!("stats {folder}"), 1, "name a mount point"),
        (
            format!("meta --config {settings}"),
            2,
            "line 2 has the typographic quote",
        ),
        (
            format!("admin apply {url} -f {regions}"),
            1,
            "line 2 has the typographic quote",
        ),
        (
            format!("{format} http://127.0.0.1:{closed}/photos"),
            1,
            "refused",
        ),
        (
            format!("{format} http://{}/photos", cluster.nodes[0].address()),
            1,
            "bucket",
        ),
    ] {
        let ran = cluster.run(&words.split(' ').collect::<Vec<_>>());
        let said = ran.failure(code, why).err;
        assert!(
            !said.contains("chmod") && !said.contains("Error("),
            "{said}"
        );
    }
}

#[test]
fn without_a_majority_the_nodes_status_says_what_to_do() {
    let mut cluster = Cluster::start();
    let status = |cluster: &Cluster| cluster.run(&["raft", "status", &cluster.url()]).err;
    cluster.kill_node(1);
    assert_eq!(status(&cluster), "");
    cluster.kill_node(2);
    assert!(status(&cluster).contains("only 1 of 3 nodes respond"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_hangs_is_unmounted_by_force_in_one_call() {
    let cluster = one_node();
    cluster.format_file("hangs", &[]);
    let mut mount = cluster.mount("hangs");
    fs::write(mount.join("file"), "text").unwrap();
    mount.process.freeze();
    let point = mount.path.to_str().unwrap().to_owned();
    // The test would be ended long before this timeout.
    let force = ["umount", "--force", "--timeout", "1h", &point];
    let ran = cluster.run(&force).success();
    assert!(ran.err.contains("killed"), "{}", ran.err);
    assert!(!is_mounted(&mount.path));
    assert!(!mount.process.wait(Duration::from_secs(5)).success());
    mount.process.signal(Signal::SIGCONT);
}

#[test]
fn the_token_of_a_mirror_s_source_is_found_where_its_nodes_find_it() {
    let source = one_node();
    source.format_file("photos", &[]);
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, "photos");
    let url = mirror.volume_url("photos");
    let verify = |token: &str| {
        mirror.run_with(&["mirror", "verify", &url], |command| {
            command.env("HELIOFS_MIRROR_TOKEN_FILE", token);
        })
    };
    let wrong = private(
        &mirror.directory.join("wrong"),
        "another-token-of-some-length",
    );
    verify(&wrong).failure(1, "rejected the token");
    verify(source.token_file.to_str().unwrap()).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn files_are_read_as_windows_and_editors_save_them() {
    let cluster = one_node();
    let secret = fs::read_to_string(&cluster.token_file).unwrap();
    let secret = secret.trim();
    let at = |name: &str| cluster.directory.join(name);
    for (name, bytes) in [
        ("marked", format!("\u{feff}{secret}\r\n").into_bytes()),
        ("wide", utf16(&format!("{secret}\r\n"))),
        ("blanks", format!("  {secret} \t\n\n").into_bytes()),
    ] {
        let token = private(&at(name), bytes);
        let mut command = std::process::Command::new(HELIOFS);
        command.args(["status", &cluster.url(), "--token-file", &token]);
        run(&mut command).success();
    }
    let binary = private(&at("binary"), [0xC3, 0x28, 0xA0, 0xA1].repeat(8));
    let mut command = std::process::Command::new(HELIOFS);
    command.args(["status", &cluster.url(), "--token-file", &binary]);
    run(&mut command).failure(1, "UTF-8");

    // Whoever types the passphrase does not type what the file has around it.
    let passphrase = private(&at("passphrase"), utf16("größte Vorsicht \r\n"));
    cluster.format_file("secret", &["--encrypt", "--passphrase-file", &passphrase]);
    let typed = private(&at("typed"), "größte Vorsicht");
    let mount = support::Mount::of(&cluster, "secret", &["--passphrase-file", &typed]);
    mount.unmount();

    let settings = at("node.toml");
    fs::write(&settings, utf16("colour = 1\r\n")).unwrap();
    let mut command = std::process::Command::new(HELIOFS);
    command
        .args([
            "meta",
            "--config",
            settings.to_str().unwrap(),
            "--token-file",
        ])
        .arg(&cluster.token_file);
    run(&mut command).failure(2, "colour");
}
