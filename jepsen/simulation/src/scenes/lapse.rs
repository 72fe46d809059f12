//! A lease that is renewed late costs a mount only the cache entries that have changed.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;
use heliofs_vfs::fs::namespace::NewNode;
use heliofs_vfs::{Errno, FsResult};

use super::{content, elect, save};
use crate::cluster::Cluster;
use crate::invariants::broken;
use crate::machine::{elapsed, pause};
use crate::mount::Mount;

/// A lease, and the time until its end has been noticed.
const LAPSED_MS: u64 = 1_060;

/// A partition of this length ends no stream.
const HARMLESS: Duration = Duration::from_millis(1_100);

async fn size(mount: &Mount, place: u64, name: &str) -> FsResult<Option<u64>> {
    match mount.find(place, name).await {
        Err(Errno::NOENT) => Ok(None),
        found => Ok(Some(mount.fs.get_attr(found?).await?.attr.size)),
    }
}

/// Returns just after the next renewal of the mount's lease.
async fn renewal(mount: &Mount) {
    let session = mount.fs.session();
    loop {
        let left = session.lease_left();
        pause(1..2).await;
        if session.lease_left() > left {
            return;
        }
    }
}

/// Changes `file` in some way, and returns its content.
async fn change(mount: &Mount, place: u64) -> FsResult<Option<Vec<u8>>> {
    match rand::random_range(0..4) {
        0 => return mount.unlink(place, "file").await.map(|()| None),
        1 => mount.rename(place, "next", "file").await?,
        _ => drop(save(mount, place, "file", b"longer").await?),
    }
    Ok(Some(b"longer".to_vec()))
}

/// The reply to a mkdir arrives after the lease has ended, so its delegation may be revoked already.
async fn late_grant(mount: &Mount) -> FsResult<()> {
    let node = NewNode {
        kind: FileKind::Directory,
        mode: 0o755,
        umask: 0,
        rdev: 0,
        target: Default::default(),
    };
    renewal(mount).await;
    mount.link.set(true, false);
    let heal = async {
        pause(LAPSED_MS..LAPSED_MS + 1).await;
        mount.link.set(true, true);
    };
    // The root is never delegated, so this is not deferred.
    let made = mount
        .fs
        .make_node(Ino::ROOT.0, b"late", node, Default::default());
    let ino = tokio::join!(made, heal).0?.attr.ino;
    if mount.fs.session().holds_directory(Ino(ino)) {
        broken("leases", "a delegation from before a lapse was accepted");
    }
    Ok(())
}

pub(super) async fn late_renewal(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, quiet) = (b.directory("work").await?, b.directory("quiet").await?);
    save(b, quiet, "same", b"old").await?;
    save(b, place, "file", b"old").await?;
    save(b, place, "next", b"longer").await?;
    b.fs.flush_all().await;
    // The first round recalls the delegations, and inline data moves meanwhile.
    for _ in 0..2 {
        pause(6_500..6_501).await;
        size(a, quiet, "same").await?;
        size(a, place, "file").await?;
    }
    if rand::random() {
        content(a, place, "file").await?;
    }
    renewal(a).await;
    let began = elapsed();
    a.link.set(rand::random(), false);
    let expected = tokio::join!(change(b, place), pause(LAPSED_MS..LAPSED_MS + 1)).0?;
    let mut keeps_stream = false;
    match rand::random_range(0..6) {
        0 => a.link.reset(),
        1 => elect(cluster),
        _ => keeps_stream = elapsed() - began < HARMLESS,
    }
    a.link.set(true, true);
    if rand::random() {
        renewal(a).await;
        // A delayed pong may be older than the change, which `stat` need not show yet.
        renewal(a).await;
    }
    let found = size(a, place, "file").await?;
    if found != expected.as_ref().map(|it| it.len() as u64) {
        broken("histories", format!("the size is {found:?} after a lapse"));
    }
    if let Some(expected) = expected
        && content(a, place, "file").await? != expected
    {
        broken("histories", "an open misses a change after a lapse");
    }
    renewal(a).await;
    let asked = elapsed();
    size(a, quiet, "same").await?;
    if keeps_stream && elapsed() - asked >= Duration::from_millis(1) {
        broken("leases", "a late renewal has emptied the cache");
    }
    late_grant(a).await
}
