//! Metadata disks that fill up: changes are refused in time, and nothing has to be replaced.

use crate::support;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use support::{Cluster, Disk, wait_for};

/// Takes what is free but for `left` bytes.
fn fill_but(disk: &Disk, left: i64) {
    let found = nix::sys::statvfs::statvfs(disk.path()).unwrap();
    let free = i64::try_from(found.blocks_available() * found.fragment_size()).unwrap();
    let file = File::create(disk.path().join("filler")).unwrap();
    nix::fcntl::posix_fallocate(&file, 0, free - left).unwrap();
}

fn is_full(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::StorageFull
}

#[test]
#[ignore = "needs root and FUSE"]
fn full_disks_refuse_what_is_new_and_go_on_when_there_is_room() {
    let disks: Vec<_> = (0..3).map(|_| Disk::new(320)).collect();
    let place = |id: u64, _: &Path| Some(disks[id as usize - 1].path().join("node"));
    let cluster = Cluster::with_dirs(3, place, &[]);
    cluster.format_file("room", &[]);
    let mount = cluster.mount_deferred("room");
    for index in 0..20 {
        let mut file = File::create(mount.join(format!("old-{index}"))).unwrap();
        file.write_all(b"old").unwrap();
        file.sync_all().unwrap();
    }
    fs::create_dir(mount.join("private")).unwrap();
    for disk in &disks {
        fill_but(disk, 20 << 20);
    }
    let mut made = 0;
    let refused = wait_for("a refusal", Duration::from_secs(30), || {
        made += 1;
        File::create(mount.join(format!("new-{made}"))).err()
    });
    assert!(is_full(&refused), "{refused}");
    // Also where the mount answers by itself.
    let refused = wait_for("a refusal", Duration::from_secs(30), || {
        made += 1;
        File::create(mount.join(format!("private/{made}"))).err()
    });
    assert!(is_full(&refused), "{refused}");
    let shown = cluster.run(&["raft", "status", &cluster.url()]).success();
    assert!(shown.out.contains("disk nearly full"), "{}", shown.out);
    // Reading and making room work.
    assert_eq!(fs::read_to_string(mount.join("old-0")).unwrap(), "old");
    fs::remove_file(mount.join("old-1")).unwrap();
    fs::rename(mount.join("old-2"), mount.join("old-3")).unwrap();

    for disk in &disks {
        fs::remove_file(disk.path().join("filler")).unwrap();
    }
    wait_for("room", Duration::from_secs(30), || {
        fs::write(mount.join("later"), "later").ok()
    });
    mount.unmount();
    cluster.assert_replicas_equal("room");
    for node in &cluster.nodes {
        let log = node.process.as_ref().unwrap().log();
        assert!(!log.contains("replace it"), "{log}");
    }
    drop(cluster);
}

#[test]
#[ignore = "needs root"]
fn a_node_on_a_full_disk_asks_for_room_and_not_for_another_node() {
    let disk = Disk::new(128);
    let place = |_: u64, _: &Path| Some(disk.path().join("node"));
    let mut cluster = Cluster::with_dirs(1, place, &[]);
    cluster.format_file("asks", &[]);
    cluster.stop_node(0);
    let filler = disk.fill();
    cluster.spawn_node(0);
    let process = cluster.nodes[0].process.as_mut().unwrap();
    let status = process.wait(Duration::from_secs(60));
    assert_eq!(status.code(), Some(1), "{}", process.log_tail());
    let log = process.log();
    assert!(log.contains("free some space"), "{log}");
    assert!(log.contains("no data is lost"), "{log}");
    assert!(!log.contains("replace"), "{log}");
    fs::remove_file(filler).unwrap();
    cluster.start_node(0);
    cluster.leader();
    assert_eq!(cluster.volume("asks")["name"], "asks");
    drop(cluster);
}

#[test]
#[ignore = "needs root"]
fn a_mirror_on_a_nearly_full_disk_waits_and_then_catches_up() {
    use crate::support::mirror::{catch_up, wait_for_status};

    let (disk, source) = (Disk::new(256), Cluster::with_dirs(1, |_, _| None, &[]));
    source.format_file("tight", &[]);
    let (url, token) = (source.url(), source.token_file.to_str().unwrap());
    let flags = ["--mirror-of", &url, "--mirror-token-file", token];
    let mirror = Cluster::with_dirs(1, |_, _| Some(disk.path().join("node")), &flags);
    catch_up(&source, &mirror, "tight");
    fill_but(&disk, 20 << 20);
    wait_for_status(&mirror, "tight", "the wait", |it| it["doing"] == "waiting");
    let change = ["config", &source.volume_url("tight"), "--capacity", "1G"];
    source.run(&change).success();
    let reload = ["mirror", "reload", &mirror.volume_url("tight")];
    mirror.run(&reload).success();
    wait_for_status(&mirror, "tight", "the load's wait", |it| {
        it.to_string().contains("cannot be loaded until")
    });
    fs::remove_file(disk.path().join("filler")).unwrap();
    catch_up(&source, &mirror, "tight");
}
