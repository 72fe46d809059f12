//! A writer that is in contact with the cluster keeps its data, however long its bucket is away.

use std::sync::Arc;
use std::time::Duration;

use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::attr::{AttrChange, SetTime};
use heliofs_vfs::{Errno, FsResult};
use tokio::time::timeout;

use super::{any_directory, content, elect, save, warm_up};
use crate::cluster::Cluster;
use crate::invariants::{broken, closes, losses};
use crate::machine::pause;
use crate::mount::Mount;

/// Too long to be stored inline, and too short to fill a segment before the file is closed.
const WRITTEN: [u8; 9_000] = [7; 9_000];

/// Covers a leader change, and is shorter than every outage.
const LISTING_TAKES_MAX: Duration = Duration::from_secs(9);

/// Returns a directory in which `file` is missing, or has older content that `b` may have cached.
async fn prepare(a: &Mount, b: &Mount) -> FsResult<u64> {
    let place = any_directory(a, b).await?;
    warm_up(a, place).await?;
    if rand::random() {
        save(a, place, "file", b"old").await?;
        if rand::random() {
            content(b, place, "file").await?;
        }
        pause(2_000..3_000).await;
    }
    Ok(place)
}

/// Ends the outage after a time on either side of the I/O timeout. The leader may change meanwhile.
async fn end_outage(cluster: &Arc<Cluster>, writer: &Mount) -> FsResult<()> {
    pause(0..8_000).await;
    if rand::random_ratio(1, 3) {
        elect(cluster);
    }
    pause(14_000..[20_000, 70_000][rand::random_range(0..2)]).await;
    writer.bucket.set_down(false);
    Ok(())
}

pub(super) async fn next_job(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let place = prepare(a, b).await?;
    save(a, place, "file", &WRITTEN).await?;
    a.bucket.set_down(true);
    if rand::random_ratio(1, 4) {
        // A writer that has lost its session protects its data again once it is back in contact.
        a.link.set(false, false);
        pause(35_000..36_000).await;
        a.link.set(true, true);
        pause(8_000..9_000).await;
    }
    let mut expected = WRITTEN.to_vec();
    let job = async {
        for _ in 0..2 {
            pause(0..2_000).await;
            match use_file(b, place, &mut expected).await {
                // The call has waited in vain, and must have had no effect.
                Err(Errno::IO) => {}
                used => used?,
            }
        }
        Ok(())
    };
    tokio::try_join!(job, end_outage(cluster, a))?;
    // Nobody asks the writer to flush: it has to retry by itself.
    closes::check("file", &expected, content(b, place, "file").await);
    losses::check_none(a);
    Ok(())
}

/// Reads, touches, links or appends to the file.
async fn use_file(mount: &Mount, place: u64, expected: &mut Vec<u8>) -> FsResult<()> {
    let ino = mount.find(place, "file").await?;
    match rand::random_range(0..4) {
        0 => closes::check("file", expected, Ok(content(mount, place, "file").await?)),
        1 => {
            let touch = AttrChange {
                mtime: Some(SetTime::Now),
                ..Default::default()
            };
            mount.fs.set_attr(ino, touch, Caller::default()).await?;
        }
        2 => {
            let name = format!("link-{}", rand::random::<u32>());
            mount.hard_link(ino, place, &name).await?;
            closes::check(&name, expected, Ok(content(mount, place, &name).await?));
        }
        _ => {
            let open = mount.open(place, "file", true).await?;
            let size = mount.fs.get_attr(ino).await?.attr.size;
            open.write_at(size, b"appended".into()).await?;
            expected.extend(b"appended");
            open.sync().await?;
        }
    }
    Ok(())
}

pub(super) async fn listing(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let place = prepare(a, b).await?;
    let growing = a.open(place, "growing", true).await?;
    save(a, place, "file", &WRITTEN).await?;
    a.bucket.set_down(true);
    growing.write_at(0, WRITTEN.into()).await?;
    let listed = async {
        for round in 1..4 {
            pause(1_000..4_000).await;
            match timeout(LISTING_TAKES_MAX, b.list_sizes(place)).await {
                Ok(Ok(sizes)) if sizes.get("file") == Some(&(WRITTEN.len() as u64)) => {}
                other => broken("listings", format!("`ls -l` ends with {other:?}")),
            }
            let end = round * WRITTEN.len() as u64;
            growing.write_at(end, WRITTEN.into()).await?;
        }
        Ok(())
    };
    tokio::try_join!(listed, end_outage(cluster, a))?;
    growing.close().await?;
    closes::check("file", &WRITTEN, content(b, place, "file").await);
    let found = content(b, place, "growing").await;
    closes::check("growing", &WRITTEN.repeat(4), found);
    losses::check_none(a);
    Ok(())
}
