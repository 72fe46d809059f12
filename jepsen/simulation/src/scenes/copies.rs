//! The flush before a snapshot commits all closed files of its tree, and waits for no other writer.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, maintain::Ask, maintained::Answer};
use heliofs_vfs::{Errno, FsResult};
use meta_core::query;
use tokio::time::timeout;

use super::{any_directory, content, elect, save, warm_up};
use crate::cluster::Cluster;
use crate::disk::Folder;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::Mount;
use crate::records::VOLUME;

const WRITTEN: &[u8] = &[7; 9_000];

/// Shorter than a lease, which is what a dead writer would cost.
const UNRELATED_MAX: Duration = Duration::from_millis(500);

/// Asks as the command does. Returns `false` if a mount cannot flush.
async fn flush_below(mount: &Mount, below: u64) -> FsResult<bool> {
    let session = mount.fs.session();
    let mut ask = v1::StoreAll {
        below,
        wait_ms: 3_000,
        ..Default::default()
    };
    loop {
        let Answer::Stored(stored) = session.maintain(Ask::StoreAll(ask.clone())).await? else {
            return Err(Errno::IO);
        };
        if stored.unstored.is_empty() || stored.unstored.iter().any(|it| it.files > 0) {
            return Ok(stored.unstored.is_empty());
        }
        (ask.call, ask.sessions) = (stored.call, stored.sessions);
    }
}

fn check_committed(cluster: &Cluster, ino: u64) {
    let attr = query::get_attr(&cluster.memory.0.read().records, VOLUME, Ino(ino));
    if !attr.is_ok_and(|it| it.size == WRITTEN.len() as u64) {
        broken("closes", "a snapshot would lack a closed file");
    }
}

/// A mount that has staged a file in `/staged` and cannot upload it, the directory and the file.
async fn stuck_writer(cluster: &Arc<Cluster>, folder: Folder) -> FsResult<(Mount, u64, u64)> {
    let writer = Mount::start(cluster, "writer".to_owned(), Some(folder)).await;
    let writer = writer.expect("there is a leader in time");
    writer.fs.session().set_inline_max(0);
    let place = writer.directory("staged").await?;
    warm_up(&writer, place).await?;
    writer.bucket.set_down(true);
    let file = writer.open(place, "file", true).await?;
    let ino = file.ino;
    file.write_at(0, WRITTEN.into()).await?;
    file.sync().await?;
    file.close().await?;
    Ok((writer, place, ino))
}

async fn perhaps_elect(cluster: &Arc<Cluster>) {
    if rand::random() {
        elect(cluster);
        pause(8_000..9_000).await;
    }
}

pub(super) async fn beside_writers(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, unused) = (any_directory(a, b).await?, a.directory("unused").await?);
    b.list(unused).await?;
    let (stuck, ..) = stuck_writer(cluster, Folder::patient()).await?;
    perhaps_elect(cluster).await;
    warm_up(a, place).await?;
    let ino = save(a, a.directory_in(place, "new").await?, "file", WRITTEN).await?;
    if rand::random() {
        stuck.kill(rand::random());
    }
    let flushed = timeout(UNRELATED_MAX, flush_below(b, unused)).await;
    if flushed != Ok(Ok(true)) || !flush_below(b, place).await? {
        broken("bystanders", "a snapshot depends on an unrelated writer");
    }
    check_committed(cluster, ino);
    Ok(())
}

pub(super) async fn of_late_data(cluster: &Arc<Cluster>, b: &Mount) -> FsResult<()> {
    let gives_way = rand::random();
    let folder = if gives_way {
        Folder::new()
    } else {
        Folder::patient()
    };
    let (writer, place, ino) = stuck_writer(cluster, folder).await?;
    writer.link.set(gives_way, gives_way);
    // This waits for `--recall-wait` or for the revocation.
    content(b, place, "file").await?;
    pause(0..30_000).await;
    writer.link.set(true, true);
    pause(8_000..9_000).await;
    perhaps_elect(cluster).await;
    writer.bucket.set_down(rand::random());
    if flush_below(b, place).await? {
        check_committed(cluster, ino);
    }
    Ok(())
}
