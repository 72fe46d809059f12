//! A mount's changes of one file keep their order, and keep no other file waiting.

use std::pin::pin;

use futures::FutureExt;
use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::{Errno, FsResult};

use super::{content, save};
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::Mount;

pub(super) async fn cut_after_close(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = b.directory("shared").await?;
    let ino = save(a, place, "file", b"longer").await?;
    a.truncate(ino, 3).await?;
    let found = content(b, place, "file").await?;
    if found != b"lon" {
        broken("histories", format!("the file has {found:?}"));
    }
    Ok(())
}

pub(super) async fn chmod_beside_commit(a: &Mount, b: &Mount) -> FsResult<()> {
    let open = a.open(b.directory("shared").await?, "file", true).await?;
    open.write_at(0, b"written".into()).await?;
    let change = AttrChange {
        mode: Some(0o600),
        ..Default::default()
    };
    let mut changed = pin!(a.fs.set_attr(open.ino, change, Caller::default()));
    // It is sent, and its task is slow to take the answer in.
    let early = changed.as_mut().now_or_never();
    open.store().await?;
    let size = match early {
        Some(changed) => changed?.attr.size,
        None => changed.await?.attr.size,
    };
    if size != 7 {
        broken("histories", format!("the kernel is told of {size} bytes"));
    }
    Ok(())
}

pub(super) async fn open_beside_removal(a: &Mount, b: &Mount) -> FsResult<()> {
    let maker = [a, b][rand::random_range(0..2)];
    let place = maker.directory("place").await?;
    let ino = save(a, place, "file", b"written").await?;
    a.unlink(place, "file").await?;
    pause(0..40).await;
    let found = match a.open_found(ino).await {
        Err(Errno::STALE) => return Ok(()),
        opened => opened?.read_all().await?,
    };
    if found != b"written" {
        broken("histories", format!("the file has {found:?}"));
    }
    Ok(())
}

pub(super) async fn crossed(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = b.directory("shared").await?;
    let (x, y) = (
        a.open(place, "x", true).await?,
        b.open(place, "y", true).await?,
    );
    for open in [&x, &y] {
        open.write_at(0, b"longer".into()).await?;
    }
    tokio::try_join!(a.truncate(y.ino, 3), b.truncate(x.ino, 3)).map(drop)
}

pub(super) async fn refused_save(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = b.directory("shared").await?;
    save(b, place, "file", b"old").await?;
    let ino = save(a, place, "new", b"saved").await?;
    a.link.set(false, false);
    b.truncate(ino, 1).await?;
    a.link.set(true, true);
    // The refusal comes with the rename, or before it.
    pause(0..4_000).await;
    let renamed = a.rename(place, "new", "file").await;
    let found = content(b, place, "file").await?;
    if found != renamed.map_or(&b"old"[..], |()| b"s") {
        broken(
            "histories",
            format!("the file has {found:?} after {renamed:?}"),
        );
    }
    Ok(())
}
