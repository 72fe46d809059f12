//! The leader acts only on the latest of what a mount has said about its files.

use std::sync::Arc;
use std::time::Duration;

use heliofs_vfs::FsResult;
use tokio::time::timeout;

use super::{content, elect, save, warm_up};
use crate::cluster::Cluster;
use crate::invariants::{broken, open_files};
use crate::machine::pause;
use crate::mount::Mount;

pub(super) async fn open_across_election(
    cluster: &Arc<Cluster>,
    a: &Mount,
    b: &Mount,
) -> FsResult<()> {
    let place = b.directory("work").await?;
    save(b, place, "file", b"kept").await?;
    let (session, open) = (a.fs.session(), a.open(place, "file", false).await?);
    elect(cluster);
    b.unlink(place, "file").await?;
    pause(4_000..6_000).await;
    let read = open.read_all().await;
    open_files::check("a", &session, &read);
    read.map(drop)
}

pub(super) async fn lock_across_election(
    cluster: &Arc<Cluster>,
    a: &Mount,
    b: &Mount,
) -> FsResult<()> {
    let place = b.directory("work").await?;
    let at_a = a.open(place, "file", true).await?;
    let at_b = b.open(place, "file", true).await?;
    at_a.lock().await?;
    elect(cluster);
    if timeout(Duration::from_secs(5), at_b.lock()).await.is_ok() {
        broken("locks", "two mounts have the same exclusive lock");
    }
    Ok(())
}

pub(super) async fn held_again(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = a.directory("work").await?;
    b.list(b.directory("work").await?).await?;
    warm_up(a, place).await?;
    save(a, place, "file", &[1; 5_000]).await?;
    a.fs.flush_all().await;
    // The return of the first delegation is logged up to half a second later.
    pause(1..50).await;
    save(a, place, "file", &[2; 6_000]).await?;
    pause(0..700).await;
    // An open also asks the file's writers to flush, so only a stat depends on the delegation.
    if b.fs.get_attr(b.find(place, "file").await?).await?.attr.size != 6_000 {
        broken("histories", "a stat misses the last close");
    }
    if content(b, place, "file").await? != [2; 6_000] {
        broken("histories", "an open misses the last close");
    }
    Ok(())
}
