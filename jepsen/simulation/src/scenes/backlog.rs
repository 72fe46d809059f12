//! A close returns early only if the mount can upload its backlog in about a second.

use std::sync::Arc;
use std::time::Duration;

use heliofs_vfs::FsResult;

use super::{any_directory, content, save, warm_up};
use crate::cluster::Cluster;
use crate::invariants::{broken, closes};
use crate::machine::elapsed;
use crate::mount::Mount;

const BYTES_PER_SECOND: u64 = 40_000;

/// Ten seconds of the link.
const TOTAL_BYTES: usize = 400_000;

/// The promised second, and a margin for the latencies of the bucket and the cluster.
const FLUSH_TAKES_MAX: Duration = Duration::from_secs(3);

pub(super) async fn slow_link(cluster: &Arc<Cluster>, b: &Mount) -> FsResult<()> {
    let a = Mount::start_limited(cluster, "slow".to_owned(), None, BYTES_PER_SECOND).await;
    let a = a.expect("there is a leader in time");
    let place = any_directory(&a, b).await?;
    if rand::random() {
        warm_up(&a, place).await?;
    }
    let files = [1, 4, 40][rand::random_range(0..3)];
    let written = vec![7; TOTAL_BYTES / files];
    for file in 0..files {
        save(&a, place, &file.to_string(), &written).await?;
    }
    let closed_at = elapsed();
    a.fs.flush_all().await;
    let took = elapsed() - closed_at;
    if took > FLUSH_TAKES_MAX {
        let how = format!("{files} files are flushed {took:?} after the last close");
        broken("backlog", how);
    }
    for name in (0..files).map(|file| file.to_string()) {
        closes::check(&name, &written, content(b, place, &name).await);
    }
    Ok(())
}
