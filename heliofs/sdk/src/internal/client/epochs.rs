//! Tells the buckets in which epoch the volume is written: whoever is in an earlier one then deletes nothing that lives in it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use blockstore::{Kind, SegmentStore};
use heliofs_vfs::Fs;
use meta_client::Session;
use tokio_util::sync::CancellationToken;

/// How often it is looked whether the volume was promoted.
const LOOK: Duration = Duration::from_secs(1);

/// After a bucket did not answer.
const AGAIN: Duration = Duration::from_secs(10);

/// The epoch in which the session writes; 0, of which nobody has to be told, where the volume is a mirror.
fn written(session: &Session) -> u32 {
    match session.welcome().mirror {
        true => 0,
        false => session.seen().epoch.0,
    }
}

/// Tells the region's own bucket and the other one's of each epoch in which the volume is written here, until `stop` or the mount's end.
pub(super) async fn tell(fs: Weak<Fs>, store: Arc<SegmentStore>, stop: CancellationToken) {
    let mut told = 0;
    // Says in the log if the bucket's key may not list.
    store.bucket().epoch().await.ok();
    while let Some(epoch) = fs.upgrade().map(|fs| written(&fs.session())) {
        let mut pause = LOOK;
        if epoch > told {
            told = epoch;
            for bucket in std::iter::once(store.bucket()).chain(store.second_bucket()) {
                let Err(error) = bucket.check_epoch(epoch).await else {
                    continue;
                };
                tracing::warn!(epoch, %error, "cannot record the volume's epoch in a bucket");
                if matches!(error.kind(), Kind::Unavailable | Kind::Retry) {
                    (told, pause) = (0, AGAIN);
                }
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}
