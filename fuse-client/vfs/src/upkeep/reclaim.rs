//! Takes delegations for acknowledged data that has none: the leader revoked them while this mount
//! was silent, they ended with a session, or they are about to end with a directory's delegation.

use std::sync::Arc;

use futures::{StreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::IN_FLIGHT_MAX;
use meta_client::{ClientError, Recalled, Session};
use tokio::time::sleep;

use super::Upkeep;
use crate::write::flusher::RETRY_MIN;

/// The files that a round of reclaims left without a delegation.
#[derive(Default)]
pub(super) struct Unprotected {
    /// Another attempt may succeed.
    for_now: Vec<u64>,
    /// The file has changed or is gone, or the leader is of an earlier release.
    for_good: Vec<u64>,
}

impl Upkeep {
    /// Reclaims delegations whenever some may be missing, until the mount ends.
    pub(super) async fn run_reclaims(self: Arc<Self>) {
        let mut inos = Vec::new();
        loop {
            tokio::select! {
                biased;
                () = self.data.unprotected.notified() => inos = self.deferred_files(),
                () = sleep(RETRY_MIN), if !inos.is_empty() => {}
            }
            inos = self.reclaim(&self.cx.session(), inos).await.for_now;
        }
    }

    /// The files whose data would be rejected if another mount changed them now.
    pub(super) fn deferred_files(&self) -> Vec<u64> {
        let session = self.cx.session();
        let mut inodes = self.cx.coherence.inodes.all();
        inodes.retain(|inode| {
            let is_delegated = session.owes_write_lease(Ino(inode.ino));
            inode.state().data.condition(is_delegated).is_some()
        });
        inodes.iter().map(|inode| inode.ino).collect()
    }

    /// Gives files that only a directory's delegation covers delegations of their own, so that the
    /// directory can go back without the bucket. A file that cannot have one is flushed instead.
    pub(super) async fn uncover(self: Arc<Self>, covered: Vec<Recalled>) {
        let session = self.cx.newest_session();
        let mut inos: Vec<u64> = covered.iter().map(|recall| recall.ino).collect();
        let mut to_flush = Vec::new();
        loop {
            let left = self.reclaim(&session, inos).await;
            to_flush.extend(left.for_good);
            inos = left.for_now;
            if inos.is_empty() {
                break;
            }
            sleep(RETRY_MIN).await;
        }
        let (to_flush, done): (Vec<_>, Vec<_>) = covered
            .into_iter()
            .partition(|recall| to_flush.contains(&recall.ino));
        for recall in done {
            session.return_lease(recall);
        }
        self.return_files(to_flush).await;
    }

    /// Asks once for the delegations of those files that have unflushed data.
    pub(super) async fn reclaim(&self, session: &Session, inos: Vec<u64>) -> Unprotected {
        let asked = stream::iter(inos).map(|ino| async move {
            let Some((inode, _)) = self.unflushed(ino) else {
                return (ino, Ok(true));
            };
            // The file's create may still be queued.
            if self.outbox.settled(&[ino]).await.is_err() {
                return (ino, Ok(false));
            }
            let known_seq = inode.state().data.base().known_seq;
            (ino, session.reclaim(Ino(ino), known_seq).await)
        });
        let mut asked = asked.buffer_unordered(IN_FLIGHT_MAX);
        let mut left = Unprotected::default();
        while let Some((ino, outcome)) = asked.next().await {
            match outcome {
                // The next session reclaims for itself.
                Ok(true) | Err(ClientError::SessionGone(_)) => {}
                Err(ClientError::Verdict(error)) => {
                    tracing::debug!(ino, ?error, "a delegation cannot be reclaimed");
                    left.for_good.push(ino);
                }
                Ok(false) | Err(_) => left.for_now.push(ino),
            }
        }
        left
    }
}
