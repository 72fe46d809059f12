//! A commit gets no reply, while another mount replaces what it may have stored. The commit must
//! take effect exactly once.

use std::sync::Arc;
use std::time::Duration;

use heliofs_vfs::FsResult;
use heliofs_vfs::fs::attr::AttrChange;

use super::{content, elect, warm_up};
use crate::cluster::Cluster;
use crate::invariants::attributes::Expected;
use crate::invariants::{broken, losses};
use crate::keeper::Keeper;
use crate::machine::pause;
use crate::mount::{File, Mount};
use crate::options::Options;

/// Writes that stay inline, that commit inline or share a segment, and that fill a segment.
const LENGTHS: [usize; 3] = [60, 5_000, 20_000];

/// It is longer than all that the first mount writes.
static REPLACEMENT: [u8; 50_000] = [9; 50_000];

/// Why the first mount stops waiting for the reply.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum End {
    Crash,
    Timeout,
}

pub(super) async fn play(cluster: &Arc<Cluster>, b: &Mount, end: End) -> FsResult<()> {
    let mut options = Options::any();
    if end == End::Timeout {
        options.io_timeout = Duration::from_secs(3);
    }
    let keeper = Keeper::start(cluster, options, None).await;
    let mut keeper = keeper.expect("there is a leader in time");
    let place = b.directory("shared").await?;
    warm_up(&keeper.worker, place).await?;
    if end == End::Crash && !keeper.worker.defers && rand::random_ratio(1, 3) {
        return attributes(cluster, &mut keeper, b, place).await;
    }
    // The file is open on both mounts, so neither has its delegation.
    let other = b.open(place, "file", true).await?;
    let mut open = keeper.worker.open(place, "file", true).await?;
    let (appends, mut written) = (rand::random(), Vec::new());
    write(&open, &mut written, appends, 1).await?;
    keeper.worker.link.set(rand::random_ratio(3, 4), false);
    let replaced = async {
        pause(0..400).await;
        // Below the size of a segment, this needs no reply from the cluster.
        if written.len() < LENGTHS[2] && rand::random() {
            write(&open, &mut written, appends, 2).await?;
        }
        pause(4_000..5_000).await;
        let seen = other.read_all().await?;
        // A truncation would wait for the silent writer, until its delegations are revoked.
        other.write_at(0, REPLACEMENT.into()).await?;
        other.store().await.map(|()| seen)
    };
    let seen = beside_sync(&open, replaced).await?;
    if end == End::Crash {
        recover(cluster, &mut keeper, &mut open).await;
    } else {
        keeper.worker.link.set(true, true);
        pause(2_000..3_000).await;
    }
    open.sync().await?;
    let mut expected = REPLACEMENT.to_vec();
    if appends {
        expected.extend(&written[seen.len()..]);
    } else {
        for (at, byte) in written.iter().enumerate() {
            if seen.get(at) != Some(byte) {
                expected[at] = *byte;
            }
        }
    }
    let found = content(b, place, "file").await?;
    if found != expected {
        let [seen, found, expected] = [seen, found, expected].map(|it| super::worker::runs(&it));
        let how = format!("after {seen:?} was replaced, the file has {found:?}, not {expected:?}");
        broken("repeats", how);
    }
    losses::check_none(&keeper.worker);
    Ok(())
}

/// The other mount sets a buffered mode back, so that a repeated commit would take effect again.
async fn attributes(
    cluster: &Arc<Cluster>,
    keeper: &mut Keeper,
    b: &Mount,
    place: u64,
) -> FsResult<()> {
    let mode = |mode| AttrChange {
        mode: Some(mode),
        ..AttrChange::default()
    };
    let mut open = keeper.worker.open(place, "file", true).await?;
    if rand::random() {
        open.write_at(0, b"data".into()).await?;
    }
    keeper.worker.set_attr(open.ino, mode(0o755)).await?;
    let is_sent = rand::random_ratio(3, 4);
    keeper.worker.link.set(is_sent, false);
    let mut expected = Expected::default();
    expected.set(mode(if is_sent { 0o644 } else { 0o755 }));
    let changed = async {
        pause(1_000..2_000).await;
        if is_sent {
            b.set_attr(open.ino, mode(0o644)).await?;
        }
        FsResult::Ok(())
    };
    beside_sync(&open, changed).await?;
    recover(cluster, keeper, &mut open).await;
    open.sync().await?;
    let found = b.open(place, "file", false).await?;
    expected.check("the other mount", &b.fs.get_attr(found.ino).await?.attr);
    Ok(())
}

/// Appends bytes of `value`, or writes them over a part of what is `written`.
async fn write(open: &File, written: &mut Vec<u8>, appends: bool, value: u8) -> FsResult<()> {
    let lengths = if written.is_empty() { 3 } else { 2 };
    let (bytes, size) = (
        vec![value; LENGTHS[rand::random_range(0..lengths)]],
        written.len(),
    );
    if appends {
        written.extend(&bytes);
        return open.append(size as u64, bytes).await;
    }
    let offset = rand::random_range(0..=size);
    written.splice(offset..size.min(offset + bytes.len()), bytes.clone());
    open.write_at(offset as u64, bytes).await
}

/// Does `work` while an `fsync` waits in vain.
async fn beside_sync<T>(open: &File, work: impl Future<Output = T>) -> T {
    let syncing = async {
        let synced = open.sync().await;
        tracing::info!(?synced, "the fsync has returned");
        std::future::pending().await
    };
    tokio::select! {
        done = work => done,
        never = syncing => never,
    }
}

async fn recover(cluster: &Arc<Cluster>, keeper: &mut Keeper, open: &mut File) {
    if rand::random_ratio(1, 4) {
        elect(cluster);
    }
    keeper
        .replace_worker()
        .await
        .expect("a successor takes over");
    open.move_to(&keeper.worker);
}
