//! Protects data whose writer goes away without its commit.
//!
//! An open on another host waits for any writer. But `stat`, snapshots and hosts that have the file
//! open do not, and neither does a new leader that this mount has not reached yet. A delegation makes
//! them all wait, and it costs a commit only when a flush has failed or its program was killed.

use std::sync::Arc;

use heliofs_proto::ids::Ino;
use heliofs_proto::task::SpawnBoxed;
use tokio::time::timeout;

use crate::data::Data;
use crate::inode::Inode;

impl Data {
    /// Returns when the file's delegation covers its data, or cannot be had now. From then on the
    /// data commits only if no other host changes the file first, since that may repeat the job.
    pub(crate) async fn protect(self: &Arc<Self>, inode: &Arc<Inode>) {
        let (session, ino) = (self.cx.session(), Ino(inode.ino));
        let is_delegated = session.owes_write_lease(ino);
        if session.lease_valid() && inode.state().data.begin_reclaim(is_delegated) {
            let (asker, asked) = (session.clone(), inode.clone());
            // The request must not be dropped, so it goes on if the cluster stops responding.
            let mut reclaim = self.cx.runtime.spawn_boxed(async move {
                let grant = asker.reclaim_grant(ino, u64::MAX).await;
                let grant = grant.unwrap_or_else(|error| {
                    tracing::debug!(ino = ino.0, %error, "cannot reclaim a delegation");
                    None
                });
                asked.state().data.end_reclaim(grant);
            });
            while timeout(session.lease_left(), &mut reclaim).await.is_err()
                && session.lease_valid()
            {}
        }
        let mut state = inode.state();
        state.data.writer_gave_up();
        if !state.data.is_empty() && !session.owes_write_lease(ino) {
            self.unprotected.notify_one();
        }
    }
}
