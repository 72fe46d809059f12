//! What a mount has buffered neither hides from another mount's later call, nor undoes it.

use std::sync::Arc;

use heliofs_vfs::fs::attr::{AttrChange, SetTime};
use heliofs_vfs::{Errno, FsResult};

use super::{any_directory, content, elect, save, warm_up};
use crate::cluster::Cluster;
use crate::invariants::attributes::{Expected, any_change};
use crate::invariants::{closes, losses};
use crate::machine::pause;
use crate::mount::Mount;

/// Too long to stay inline, and too short to fill a segment before the file is closed.
const WRITTEN: [u8; 9_000] = [7; 9_000];

pub(super) async fn unfinished_close(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let place = any_directory(a, b).await?;
    warm_up(a, place).await?;
    if rand::random() {
        save(a, place, "file", b"old").await?;
        if rand::random() {
            content(b, place, "file").await?;
        }
    }
    let open = a.open(place, "file", true).await?;
    a.bucket.set_down(true);
    open.write_at(0, WRITTEN.into()).await?;
    if rand::random() {
        let closed = open.close().await;
        tracing::info!(?closed, "the close has returned");
    } else {
        // The program is killed, and its close goes on without it.
        tokio::task::spawn_local(open.close());
        pause(1..1_500).await;
    }
    if rand::random_ratio(1, 4) {
        elect(cluster);
    }
    let mut expected = WRITTEN.to_vec();
    let next_job = async {
        pause(0..[5, 15_000][rand::random_range(0..2)]).await;
        let writes: bool = rand::random();
        let open = match b.open(place, "file", writes).await {
            // It has waited in vain.
            Err(Errno::IO) => return Ok(()),
            open => open?,
        };
        closes::check("file", &WRITTEN, open.read_all().await);
        if writes {
            open.write_at(0, b"later".into()).await?;
            expected[..5].copy_from_slice(b"later");
            open.sync().await?;
        }
        open.close().await
    };
    let outage = async {
        pause(2_000..[14_000, 70_000][rand::random_range(0..2)]).await;
        a.bucket.set_down(false);
        Ok(())
    };
    tokio::try_join!(next_job, outage)?;
    // Nobody asks the writer to flush: it has to retry by itself.
    pause(40_000..41_000).await;
    closes::check("file", &expected, content(b, place, "file").await);
    losses::check_none(a);
    Ok(())
}

pub(super) async fn later_attributes(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = any_directory(a, b).await?;
    let open = a.open(place, "file", true).await?;
    let former = a.fs.get_attr(open.ino).await?.attr;
    if rand::random() {
        open.write_at(0, b"data".into()).await?;
    }
    let mut expected = Expected::default();
    for _ in 0..rand::random_range(1..4) {
        let change = any_change();
        a.set_attr(open.ino, change).await?;
        expected.set(change);
        pause(0..[5, 1_500][rand::random_range(0..2)]).await;
        // To go back to the former value looks like no change at all.
        let back = AttrChange {
            mode: change.mode.and(Some(former.mode & 0o7777)),
            uid: change.uid.and(Some(former.uid)),
            gid: change.gid.and(Some(former.gid)),
            atime: change.atime.and(Some(SetTime::At(former.atime))),
            mtime: change.mtime.and(Some(SetTime::At(former.mtime))),
            ..AttrChange::default()
        };
        let later = if rand::random() { back } else { any_change() };
        let mount = if rand::random_ratio(1, 4) { a } else { b };
        tracing::info!(?change, ?later, "changing attributes");
        mount
            .set_attr(mount.find(place, "file").await?, later)
            .await?;
        expected.set(later);
    }
    open.store().await?;
    open.close().await?;
    for (name, mount) in [("a", a), ("b", b)] {
        let open = mount.open(place, "file", false).await?;
        expected.check(name, &mount.fs.get_attr(open.ino).await?.attr);
    }
    Ok(())
}
