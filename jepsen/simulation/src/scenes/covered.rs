//! Files that a mount holds with their directory, and opens without a word to the leader.

use std::cell::Cell;
use std::sync::Arc;

use fuse_client::FsResult;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;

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
    if is_private && holds() > before {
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
