//! Work does not wait for a dead mount that holds nothing, or for a removal in another volume.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::support::{Cluster, Process, cluster::HELIOFS, noise, wait_for};

pub(super) const PATIENCE: Duration = Duration::from_secs(120);

/// No session expires during a test, so whatever waits for a dead mount never finishes.
pub(super) fn without_expiry(nodes: usize) -> Cluster {
    let cluster = Cluster::with_dirs(nodes, |_, _| None, &["--session-timeout", "1h"]);
    cluster.format_file("vol", &[]);
    cluster
}

pub(super) fn sync(path: &Path) {
    File::open(path).unwrap().sync_all().unwrap();
}

pub(super) fn write_checkpoint(path: &Path) {
    fs::write(path, noise(2 << 20, 1)).unwrap();
    sync(path);
}

pub(super) fn wait_until_checkpoint_is_freed(cluster: &Cluster) {
    wait_for("the release of the file's space", PATIENCE, || {
        (cluster.volume("vol")["used_bytes"].as_u64().unwrap() < 1 << 20).then_some(())
    });
}

fn fill(directory: &Path, files: usize) {
    fs::create_dir_all(directory).unwrap();
    for number in 0..files {
        File::create(directory.join(number.to_string())).unwrap();
    }
    sync(directory);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_frozen_idle_mount_delays_neither_a_large_rename_nor_freeing_space() {
    let cluster = without_expiry(1);
    let (here, idle) = (cluster.mount_deferred("vol"), cluster.mount_deferred("vol"));
    // The leader does not search a tree of this size for delegations.
    fill(&here.join("before"), 2_100);
    write_checkpoint(&here.join("checkpoint"));
    idle.process.freeze();

    fs::rename(here.join("before"), here.join("after")).unwrap();
    fs::remove_file(here.join("checkpoint")).unwrap();
    sync(&here.path);
    wait_until_checkpoint_is_freed(&cluster);
    // A rename that waited for the mount would have ended with this revocation.
    let log = cluster.nodes[0].process.as_ref().unwrap().log();
    assert!(!log.contains("no longer wait for its leases"), "{log}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_snapshot_waits_for_no_dead_idle_mount_even_at_the_next_leader() {
    let mut cluster = without_expiry(1);
    let [here, mut killed, frozen] = [(); 3].map(|()| cluster.mount_deferred("vol"));
    fs::create_dir(here.join("project")).unwrap();
    killed.process.kill();
    frozen.process.freeze();

    let snapshot = |cluster: &Cluster, name: &str| {
        fs::write(here.join("project/file"), name).unwrap();
        let (url, log) = (cluster.volume_url("vol"), cluster.directory.join(name));
        let mut process = Process::start("the snapshot", &log, Path::new(HELIOFS), |command| {
            command
                .args(["snapshot", "create", &url, "/project", "--name", name])
                .env("HELIOFS_TOKEN_FILE", &cluster.token_file);
        });
        assert!(process.wait(PATIENCE).success());
        let copy = here.join(format!(".snapshots/{name}/file"));
        assert_eq!(fs::read_to_string(copy).unwrap(), name);
    };
    snapshot(&cluster, "first");
    cluster.kill_node(0);
    cluster.start_node(0);
    snapshot(&cluster, "second");
}

/// When the volume last freed an inode. These timestamps sort as text.
fn last_reap(cluster: &Cluster, volume: &str) -> String {
    let url = cluster.volume_url(volume);
    let log = cluster.run(&["changelog", &url, "--json"]).success().out;
    let mut entries = log
        .lines()
        .map(|it| serde_json::from_str::<Value>(it).unwrap());
    let last = entries.rfind(|it| it["op"] == "reap" || it["op"] == "reap-many");
    last.unwrap()["time"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_is_freed_before_an_earlier_removal_in_another_volume_ends() {
    let cluster = without_expiry(1);
    cluster.format_file("large", &[]);
    let (here, large) = (cluster.mount("vol"), cluster.mount_deferred("large"));
    write_checkpoint(&here.join("checkpoint"));
    fill(&large.join("data/0/0"), 1_000);
    large.unmount();
    // The removal of 30,000 files takes about 75 turns, and the other volume needs one.
    let url = cluster.volume_url("large");
    for (parent, copies) in [("/data/0", 5), ("/data", 6)] {
        for copy in 1..copies {
            let [from, to] = [0, copy].map(|it| format!("{parent}/{it}"));
            cluster.run(&["clone", &url, &from, &to]).success();
        }
    }

    cluster.run(&["rmr", &url, "/data"]).success();
    fs::remove_file(here.join("checkpoint")).unwrap();
    sync(&here.path);
    wait_until_checkpoint_is_freed(&cluster);
    wait_for("the end of the removal", PATIENCE, || {
        (cluster.volume("large")["used_inodes"].as_u64().unwrap() < 10).then_some(())
    });
    let [file, tree] = ["vol", "large"].map(|it| last_reap(&cluster, it));
    assert!(file < tree, "freed the file at {file}, the tree at {tree}");
}

/// The kernel checks no permissions when the reply to its CREATE is another host's file.
#[test]
#[ignore = "needs root and FUSE"]
fn user_0_without_capabilities_opens_no_private_file_whose_creation_it_has_lost() {
    let cluster = super::vanishing::without_expiry(1);
    let mounts =
        [(); 2].map(|()| crate::support::Mount::of(&cluster, "vol", &["-o", "allow_other"]));
    let script = "
import ctypes, os, sys
here, there = (os.open(it, os.O_RDONLY) for it in sys.argv[1:])
os.fchmod(here, 0o777)
go, ready = os.pipe()
def create(directory, n):
    return os.open(str(n), os.O_RDWR | os.O_CREAT, 0o600, dir_fd=directory)
if os.fork() == 0:
    os.close(ready)
    os.setuid(1000)
    while step := os.read(go, 1):
        try:
            os.close(create(there, step[0]))
        except PermissionError:
            pass
    os._exit(0)
header, nothing = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
assert ctypes.CDLL(None).capset(header, nothing) == 0
for n in range(200):
    os.write(ready, bytes([n]))
    try:
        with open(create(here, n)) as file:
            assert os.fstat(file.fileno()).st_uid == 0, n
    except PermissionError:
        pass
os.close(ready)
assert os.wait()[1] == 0
";
    let mut python = std::process::Command::new("python3");
    python
        .args(["-c", script])
        .args(mounts.iter().map(|it| &it.path));
    assert!(python.status().unwrap().success());
}
