//! Staged data outlives its session.

use std::sync::Arc;

use fuse_client::FsResult;

use super::{content, save};
use crate::cluster::Cluster;
use crate::disk::Folder;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::Mount;

/// A crash and a lost session end alike: the data is stored, or kept aside if `b` has changed or removed the file.
pub(super) async fn staged(cluster: &Arc<Cluster>, b: &Mount) -> FsResult<()> {
    let start = async |folder| {
        let mount = Mount::start(cluster, "c".to_owned(), folder).await;
        mount.expect("there is a leader in time")
    };
    let mut a = start(Some(Folder::new())).await;
    let (place, staged) = (a.directory("own").await?, [7; 9_000]);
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
        Some(folder) => a = start(Some(folder)).await,
        None => a.link.set(true, true),
    }
    a.bucket.set_down(false);
    pause(10_000..11_000).await;
    a.fs.flush_all().await;
    for mount in [&a, b] {
        let found = content(mount, place, "file").await.ok();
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
    Ok(())
}
