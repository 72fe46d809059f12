//! Protects data whose writer goes away without its commit.
//!
//! An open on another host waits for any writer. But `stat`, snapshots and hosts that have the file
//! open do not, and neither does a new leader that this mount has not reached yet. A delegation makes
//! them all wait, and it costs a commit only when a flush has failed or its program was killed.

use std::sync::Arc;

use heliofs_proto::ids::Ino;
use heliofs_proto::task::SpawnBoxed;
use meta_client::Session;
use tokio::time::{sleep, timeout};

use super::flusher::RETRY_MIN;
use crate::file::inode::Inode;
use crate::write::Data;

impl Data {
    /// Returns when a delegation keeps other hosts out of the file, or none can be had now. From
    /// then on the data commits only if no other host changes the file first, since that may repeat
    /// the job.
    pub(crate) async fn protect(self: &Arc<Self>, inode: &Arc<Inode>) {
        let session = self.cx.session();
        inode.state().data.writer_leaves();
        if self.try_protect(&session, inode).await {
            return;
        }
        // That host may have another part of the same job, so its commit must not reject this data.
        let (data, inode) = (self.clone(), inode.clone());
        self.cx.spawn_until_stop(async move {
            loop {
                sleep(RETRY_MIN).await;
                let is_committed = {
                    let state = inode.state();
                    state.data.is_empty() || state.data.is_in_progress()
                };
                if is_committed || data.try_protect(&session, &inode).await {
                    return;
                }
            }
        });
    }

    /// Returns false, and changes nothing, if another host has to return its delegation first.
    async fn try_protect(&self, session: &Session, inode: &Arc<Inode>) -> bool {
        let ino = Ino(inode.ino);
        let is_delegated = session.owes_write_lease(ino);
        if session.lease_valid() && inode.state().data.begin_reclaim(is_delegated) {
            let (asker, asked) = (session.clone(), inode.clone());
            // The request must not be dropped, so it goes on if the cluster stops responding.
            let mut reclaim = self.cx.runtime.spawn_boxed(async move {
                let grant = asker.reclaim_grant(ino, u64::MAX).await;
                if let Err(error) = &grant {
                    tracing::debug!(ino = ino.0, %error, "cannot reclaim a delegation");
                }
                let is_contended = matches!(grant, Ok(None));
                asked.state().data.end_reclaim(grant.ok().flatten());
                is_contended
            });
            while session.lease_valid() {
                match timeout(session.lease_left(), &mut reclaim).await {
                    Ok(Ok(true)) => return false,
                    Ok(_) => break,
                    Err(_) => {}
                }
            }
        }
        let mut state = inode.state();
        state.data.writer_gave_up();
        if !state.data.is_empty() && !session.owes_write_lease(ino) {
            self.unprotected.notify_one();
        }
        true
    }
}
