//! Files that a mount holds with their directory, and opens without a word to the leader.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;
use heliofs_vfs::FsResult;
use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::file::OpenHow;
use tokio::time::timeout;

use super::{content, elect, save};
use crate::cluster::Cluster;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::Mount;

/// A directory of the mount, and a file in it that is stored and closed.
async fn old_file(mount: &Mount) -> FsResult<(u64, u64)> {
    let place = mount.directory("own").await?;
    let ino = save(mount, place, "file", b"old").await?;
    mount.fs.flush_all().await;
    pause(1_000..1_200).await;
    Ok((place, ino))
}

pub(super) async fn reopened(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, ino) = old_file(a).await?;
    let holds = || {
        let state = cluster.memory.0.read();
        let commands = state.changelog.iter();
        commands
            .filter(|it| matches!(it.op, Some(Op::Hold(_))))
            .count()
    };
    let (before, is_private) = (holds(), a.fs.session().holds_directory(Ino(place)));
    let written = vec![7; [60, 5_000][rand::random_range(0..2)]];
    save(a, place, "file", &written).await?;
    if is_private && a.defer_names && holds() > before {
        broken("liveness", "the open has waited for the log");
    }
    if rand::random_ratio(1, 3) {
        elect(cluster);
    }
    pause(0..[5, 1_500][rand::random_range(0..2)]).await;
    let found = match rand::random() {
        true => content(b, place, "file").await?.len(),
        false => b.fs.get_attr(ino).await?.attr.size as usize,
    };
    if found != written.len() {
        broken("histories", format!("another mount finds {found} bytes"));
    }
    Ok(())
}

pub(super) async fn reopened_and_silent(a: &Mount, b: &Mount) -> FsResult<()> {
    let ((place, _), is_closed) = (old_file(a).await?, Cell::new(false));
    a.link.set(false, rand::random());
    let first = async {
        save(a, place, "file", b"first").await?;
        is_closed.set(true);
        Ok(())
    };
    let writes = rand::random();
    let later = async {
        pause(100..200).await;
        let came_later = is_closed.get();
        let open = b.open(place, "file", true).await?;
        if writes {
            open.write_at(0, b"later".into()).await?;
            open.sync().await?;
        }
        a.link.set(true, true);
        open.close().await.map(|()| came_later)
    };
    let ((), came_later) = tokio::try_join!(first, later)?;
    let unstored = a.fs.flush_all().await;
    let found = content(b, place, "file").await?;
    let what = format!("the file has {found:?}; not stored: {unstored:?}");
    match writes {
        true if came_later && found != b"later" => broken("covering", what),
        false if found != b"first" => broken("refusals", what),
        _ => {}
    }
    Ok(())
}

pub(super) async fn reopened_without_bucket(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, ino) = old_file(a).await?;
    let (other, root) = (a.directory("other").await?, Ino::ROOT.0);
    let open = a.open(place, "file", true).await?;
    if !a.fs.session().holds_write_lease(Ino(ino)) {
        return Ok(());
    }
    a.bucket.set_down(true);
    open.write_at(0, vec![7; 5_000]).await?;
    open.close().await?;
    // By its number, so that the first mount is not alone with it when it hears of that.
    let wanted = b.fs.open(ino, OpenHow::default(), Caller::default());
    let mended = async {
        pause(4_000..5_000).await;
        a.bucket.set_down(false);
        Ok(())
    };
    let worked = async {
        pause(300..400).await;
        let made = timeout(Duration::from_secs(2), a.open(other, "new", true)).await;
        if made.is_err() {
            broken("liveness", "another directory waits for the bucket");
        }
        a.fs.link(ino, root, b"linked", Caller::default()).await?;
        let found = b.fs.get_attr(b.find(root, "linked").await?).await?;
        if found.attr.size != 5_000 {
            broken("histories", format!("its other name has {found:?}"));
        }
        Ok(())
    };
    tokio::try_join!(wanted, mended, worked).map(drop)
}

pub(super) async fn reopened_unstored(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, _) = old_file(b).await?;
    let other = b.open(place, "file", true).await?;
    let first = a.open(place, "file", true).await?;
    pause(7_000..8_000).await;
    first.write_at(0, b"first".into()).await?;
    other.write_at(0, b"other".into()).await?;
    other.sync().await?;
    other.close().await?;
    pause(0..300).await;
    a.fs.get_attr(place).await?;
    // No close in between: that would store it.
    let mut opens = vec![first];
    for _ in 0..6 {
        opens.push(a.open(place, "file", true).await?);
    }
    opens[6].write_at(0, b"later".into()).await?;
    for open in opens {
        open.close().await?;
    }
    let unstored = a.fs.flush_all().await;
    let found = content(b, place, "file").await?;
    if found != b"later" {
        let what = format!("the file has {found:?}; not stored: {unstored:?}");
        broken("refusals", what);
    }
    Ok(())
}
