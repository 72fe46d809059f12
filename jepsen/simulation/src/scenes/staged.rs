//! Staged data outlives its session.

use std::sync::Arc;

use heliofs_proto::v1::{self, command::Op};
use heliofs_vfs::{Errno, FsResult};
use meta_leader::Node;

use super::{content, save};
use crate::cluster::Cluster;
use crate::disk::Folder;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::Mount;
use crate::records::VOLUME;

/// A crash and a lost session end alike: the data is stored, or kept aside if `b` has changed or removed the file.
pub(super) async fn staged(cluster: &Arc<Cluster>, b: &Mount) -> FsResult<()> {
    let mut a = start(cluster, Some(Folder::new())).await;
    let (place, staged) = (a.directory("own").await?, [7; 9_000]);
    if rand::random() {
        save(&a, place, "file", b"old").await?;
        a.fs.flush_all().await;
        promote(cluster, &a).await;
    }
    a.bucket.set_down(true);
    let open = a.open(place, "file", true).await?;
    open.write_at(0, staged.into()).await?;
    open.sync().await?;
    open.close().await?;
    let folder = match rand::random() {
        true => a.kill(rand::random()),
        false => None,
    };
    a.link.set(false, false);
    pause(32_000..36_000).await;
    let expected = match rand::random_range(0..3) {
        0 => Some(&staged[..]),
        1 => {
            save(b, place, "file", b"newer").await?;
            Some(&b"newer"[..])
        }
        _ => b.unlink(place, "file").await.map(|()| None)?,
    };
    b.fs.flush_all().await;
    match folder {
        Some(folder) => a = start(cluster, Some(folder)).await,
        None => a.link.set(true, true),
    }
    a.bucket.set_down(false);
    pause(10_000..11_000).await;
    a.fs.flush_all().await;
    if expected == Some(b"newer") {
        clear_loss(&a, place).await?;
    }
    for mount in [&a, b] {
        let found = match content(mount, place, "file").await {
            Err(Errno::NOENT) => None,
            found => Some(found?),
        };
        if found.as_deref() != expected {
            let lengths = (found.map(|it| it.len()), expected.map(<[u8]>::len));
            broken(
                "covering",
                format!("lengths found and expected: {lengths:?}"),
            );
        }
    }
    let folder = a.staging.as_ref().expect("it has one").directory();
    let aside = std::fs::read_dir(folder.join("conflicts")).map_or(0, Iterator::count);
    if aside != usize::from(expected != Some(&staged)) {
        broken("refusals", format!("{aside} records are kept aside"));
    }
    if expected == Some(b"newer") {
        crash_beside_a_refused_record(cluster, a, place).await?;
    }
    Ok(())
}

/// A file that has lost synced data fails until an operator accepts that.
async fn clear_loss(mount: &Mount, place: u64) -> FsResult<()> {
    let read = content(mount, place, "file").await.map(|it| it.len());
    if read != Err(Errno::STALE) {
        broken("refusals", format!("a read after a loss gives {read:?}"));
    }
    mount.fs.losses().list(None, true).await.map(drop)
}

/// A record that could not be moved aside takes no later one with it, and covers nothing.
async fn crash_beside_a_refused_record(
    cluster: &Arc<Cluster>,
    a: Mount,
    place: u64,
) -> FsResult<()> {
    pause(6_000..7_000).await;
    a.bucket.set_down(true);
    let open = a.open(place, "file", true).await?;
    open.write_at(5, [8; 5_000].into()).await?;
    open.sync().await?;
    let folder = a.staging.as_ref().expect("it has one").directory();
    for record in std::fs::read_dir(folder.join("conflicts")).expect("it was counted") {
        let record = record.expect("it was counted");
        std::fs::rename(record.path(), folder.join(record.file_name())).expect("it is there");
    }
    let next = start(cluster, a.kill(true)).await;
    next.fs.losses().list(None, true).await?;
    let found = content(&next, place, "file").await?;
    if found != [&b"newer"[..], &[8; 5_000]].concat() {
        broken(
            "refusals",
            format!("{} bytes are found after the second crash", found.len()),
        );
    }
    Ok(())
}

async fn start(cluster: &Arc<Cluster>, folder: Option<Folder>) -> Mount {
    let mount = Mount::start(cluster, "c".to_owned(), folder).await;
    mount.expect("there is a leader in time")
}

/// As a planned promotion: the session goes on in another epoch, on another connection.
async fn promote(cluster: &Cluster, mount: &Mount) {
    let begin = Op::EpochBegin(v1::EpochBegin {
        epoch: 1,
        ..Default::default()
    });
    let leader = cluster.leader().expect("one is elected at the start");
    leader.propose(VOLUME, begin).await.expect("it leads");
    mount.link.reset();
    pause(1_000..2_000).await;
}
