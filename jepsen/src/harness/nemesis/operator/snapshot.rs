//! A snapshot under load keeps its content in every region, is read-only, and exposes nothing.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use rand::rngs::StdRng;

use super::halfway;
use super::samples::Samples;
use crate::harness::hosts::MOUNTS;
use crate::harness::probe::store;
use crate::harness::secrets::must;
use crate::harness::site::{Site, VOLUME};
use crate::harness::user::User;

pub(super) fn run(site: &mut Site, random: &mut StdRng) {
    let samples = Samples::store(site, random);
    let url = site.cluster.volume_url(VOLUME);
    let name = format!("all-{}", site.faults.len());
    if site.user != User::ROOT {
        expect_privacy(site, &samples);
    }
    must(
        &site.cluster,
        &format!("snapshot create {url} /work --name {name}"),
    );
    samples.overwrite(site);
    // This also waits until the mirrors have caught up.
    halfway(site, random);

    let at_mirrors = site.mirrors.iter().map(|it| it.mount.join(".snapshots"));
    for snapshots in (0..MOUNTS)
        .map(|slot| snapshots(site, slot))
        .chain(at_mirrors)
    {
        let copy = snapshots.join(&name).join(&samples.directory);
        samples.compare(&copy).expect("reading the snapshot");
        assert!(
            store(&copy.join("new"), b"new").is_err(),
            "a snapshot is writable"
        );
    }
    must(&site.cluster, &format!("snapshot rm {url} {name}"));
}

fn snapshots(site: &Site, slot: usize) -> PathBuf {
    site.roots()[slot].read().with_file_name(".snapshots")
}

/// Files that only an ancestor's mode protects stay private in a snapshot that omits the ancestor.
fn expect_privacy(site: &Site, samples: &Samples) {
    let (url, directory) = (site.cluster.volume_url(VOLUME), &samples.directory);
    let original = site.roots()[0].read().join(directory);
    let read = User::STRANGER.does(|| samples.compare(&original));
    read.expect("reading public files as another user");
    let parent = original.parent().expect("the samples are two levels deep");
    fs::set_permissions(parent, Permissions::from_mode(0o700)).expect("hiding the samples");

    let name = format!("private-{}", site.faults.len());
    must(
        &site.cluster,
        &format!("snapshot create {url} /work/{directory} --name {name}"),
    );
    let copy = snapshots(site, 1).join(&name);
    samples.compare(&copy).expect("reading the snapshot");
    assert_eq!(
        User::STRANGER
            .does(|| samples.compare(&copy))
            .map_err(|error| error.kind()),
        Err(ErrorKind::PermissionDenied),
        "a snapshot exposes private files"
    );
    must(&site.cluster, &format!("snapshot rm {url} {name}"));
}
