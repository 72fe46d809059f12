//! A replacement is one step, and admits the same users as the file that it replaces.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use heliofs_sdk::{ErrorKind, Volume};

use super::{cluster, config, kind, names, open, open_with};
use crate::support::cluster::run;
use crate::support::mirror::VOLUME;
use crate::support::{Cluster, noise};

const LENGTHS: [usize; 3] = [0, 10, 1 << 20];

/// Owner, group, mode and ACL.
fn access(path: &Path) -> String {
    // An open sees the latest.
    File::open(path).unwrap();
    run(Command::new("getfacl").arg("-n").arg(path))
        .success()
        .out
}

async fn keeps_access(cluster: Cluster) {
    let mount = cluster.mount(VOLUME);
    let mut stranger = config(&cluster.token_file);
    (stranger.owner, stranger.umask) = ((1001, 100), 0o002);
    let volume = open_with(&cluster, stranger).await.unwrap();
    let change = |script: &str| {
        let mut shell = Command::new("sh");
        run(shell.args(["-c", script]).current_dir(mount.join(""))).success();
    };
    change("echo old | tee listed >plain; chown 7:8 listed plain; chmod 640 listed plain");
    change("setfacl -m u:9:r,g::- listed; setfacl -d -m u:10:rw .");
    for name in ["listed", "plain"] {
        let (path, before) = (mount.join(name), access(&mount.join(name)));
        for length in LENGTHS {
            volume.replace_with(name, noise(length, 1)).await.unwrap();
            assert_eq!(access(&path), before, "{length}");
            assert!(fs::read(&path).unwrap() == noise(length, 1));
        }
    }
    change("setfacl -k .");
    for length in LENGTHS {
        let mut next = volume.replace("plain").await.unwrap();
        next.write(noise(length, 2)).await.unwrap();
        volume.remove_file("plain").await.unwrap();
        next.commit().await.unwrap();
        assert_eq!(volume.metadata("plain").await.unwrap().mode(), 0o600);
    }
    for length in LENGTHS {
        let name = format!("new-{length}");
        volume.replace_with(&name, noise(length, 2)).await.unwrap();
        let made = volume.metadata(&name).await.unwrap();
        assert_eq!((made.uid(), made.mode(), made.nlink()), (1001, 0o664, 1));
        let mut second = volume.replace(&name).await.unwrap();
        second.write(noise(length, 3)).await.unwrap();
        assert_eq!(kind(second.commit_new().await), ErrorKind::AlreadyExists);
    }
    assert_eq!(names(&volume, "/").await.len(), 2 + LENGTHS.len());
    volume.close().await.unwrap();
    mount.unmount();
    let url = cluster.volume_url(VOLUME);
    cluster.run(&["fsck", &url, "--level", "data"]).success();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and FUSE"]
async fn a_replacement_keeps_the_owner_the_group_and_the_acl() {
    keeps_access(cluster(&[])).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and FUSE"]
async fn so_it_does_in_a_cluster_that_is_still_being_upgraded() {
    for level in ["13", "15"] {
        let cluster = Cluster::with_dirs(1, |_, _| None, &["--pretend-core-level", level]);
        cluster.format_file(VOLUME, &[]);
        keeps_access(cluster).await;
    }
}

async fn replace_often(volume: &Volume) {
    for round in 0..40 {
        let data = noise(300_000, round);
        volume.replace_with("d/file", data).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_listing_shows_a_second_name_or_none() {
    let cluster = cluster(&[]);
    let (writer, observer) = (open(&cluster).await, open(&cluster).await);
    writer.create_dir("d").await.unwrap();
    writer.write("d/file", "old").await.unwrap();
    let watch = async {
        loop {
            let mut seen = names(&observer, "d").await;
            seen.dedup();
            assert_eq!(seen, ["file"]);
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = replace_often(&writer) => {}
        () = watch => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trash_is_internal_only_in_the_root() {
    let cluster = cluster(&["--trash-days", "1"]);
    let volume = open(&cluster).await;
    volume.create_dir_all("d/.trash").await.unwrap();
    volume.write("removed", "x").await.unwrap();
    volume.remove_file("removed").await.unwrap();
    for (directory, is_internal) in [("d/..", true), ("d", false)] {
        let (mut listing, mut found) = (volume.read_dir(directory).await.unwrap(), None);
        while let Some(entry) = listing.next_entry().await.unwrap() {
            if entry.file_name() == ".trash" {
                found = Some(entry.is_internal());
            }
        }
        assert_eq!(found, Some(is_internal), "{directory}");
    }
}
