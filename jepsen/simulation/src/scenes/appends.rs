//! A mount syncs small writes to a log, which are committed inline and moved to the bucket later.

use std::sync::Arc;

use heliofs_proto::v1;
use heliofs_vfs::FsResult;
use heliofs_vfs::compact::Compactor;
use heliofs_vfs::write::segment_ids::SegmentIds;
use meta_core::query;

use super::{any_directory, content, elect};
use crate::cluster::Cluster;
use crate::invariants::{broken, closes};
use crate::machine::pause;
use crate::mount::Mount;
use crate::records::VOLUME;

fn has_inline_appends(cluster: &Cluster) -> bool {
    let ask = v1::ListInline::default();
    let state = cluster.memory.0.read();
    let page = query::list_inline(&state.records, VOLUME, &ask).expect("records can be read");
    let charge = query::inline_charge(&state.records, VOLUME).expect("records can be read");
    charge > 0 || !page.files.is_empty()
}

/// What the mount that compacts the volume does in each of its turns.
async fn sweep(mount: &Mount) {
    let (session, store) = (mount.fs.session(), mount.fs.store());
    let compactor = Compactor {
        session: &session,
        store: &store,
        ids: &SegmentIds::default(),
        segment_bytes: 16 << 10,
        bytes_per_second: 0,
        leased: None,
    };
    let swept = compactor.move_all_inline().await;
    tracing::info!(?swept, "swept");
}

pub(super) async fn synced_log(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let place = any_directory(a, b).await?;
    let log = a.open(place, "log", true).await?;
    let mut synced = vec![255; 5_000];
    log.write_at(0, synced.clone()).await?;
    log.sync().await?;
    // Every sync below would fail if it needed the bucket.
    let is_down = rand::random_ratio(1, 3);
    a.bucket.set_down(is_down);
    let writer = async {
        for record in 0..rand::random_range(1..40) {
            let data = vec![record; rand::random_range(1..6_000)];
            // A database also rewrites the last page of its log.
            let offset = synced.len() - [0, 0, 700][rand::random_range(0..3)];
            log.write_at(offset as u64, data.clone()).await?;
            log.sync().await?;
            synced.resize(synced.len().max(offset + data.len()), 0);
            synced[offset..][..data.len()].copy_from_slice(&data);
            pause(0..[5, 2_000][rand::random_range(0..2)]).await;
        }
        FsResult::Ok(())
    };
    let others = async {
        pause(0..10_000).await;
        if rand::random_ratio(1, 3) {
            elect(cluster);
            // Until a session resumes, it may be of a release that cannot read encrypted inline
            // data. The leader grants no allowance meanwhile, so these syncs have to upload.
            if is_down && crate::records::ENCRYPTION.get().is_some() {
                a.bucket.set_down(false);
                pause(2_000..2_001).await;
                a.bucket.set_down(true);
            }
        }
        sweep(b).await;
    };
    let (written, ()) = tokio::join!(writer, others);
    written?;
    if rand::random() {
        pause(0..12_000).await;
        a.kill(rand::random());
        closes::check("log", &synced, content(b, place, "log").await);
        sweep(b).await;
    } else {
        a.bucket.set_down(false);
        pause(60_000..61_000).await;
        closes::check("log", &synced, log.read_all().await);
    }
    if has_inline_appends(cluster) {
        broken("liveness", "inline appends have not reached the bucket");
    }
    closes::check("log", &synced, content(b, place, "log").await);
    Ok(())
}
