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
use crate::file::unflushed::Departure;
use crate::write::Data;

impl Data {
    /// Returns when a delegation keeps other hosts out of the file, or none can be had now. From
    /// then on the data commits only if no other host changes the file first, since that may repeat
    /// the job.
    pub(crate) async fn protect(self: &Arc<Self>, inode: &Arc<Inode>) {
        let session = self.cx.session();
        let departure = inode.state().data.depart();
        if self.try_protect(&session, inode, departure).await {
            return;
        }
        // That host may have another part of the same job, so its commit must not reject this data.
        let (data, inode) = (self.clone(), inode.clone());
        self.cx.spawn_until_stop(async move {
            loop {
                sleep(RETRY_MIN).await;
                let is_committed = !inode.state().data.has_data_before(departure);
                if is_committed || data.try_protect(&session, &inode, departure).await {
                    return;
                }
            }
        });
    }

    /// Returns false, and changes nothing, if another host has to return its delegation first.
    async fn try_protect(
        &self,
        session: &Session,
        inode: &Arc<Inode>,
        departure: Departure,
    ) -> bool {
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
        // Later data is another program's, which may be writing beside other hosts.
        if state.data.has_data_before(departure) {
            state.data.writer_gave_up();
            if !session.owes_write_lease(ino) {
                self.unprotected.notify_one();
            }
        }
        true
    }

    /// Whether [`Self::regain_delegation`] would ask.
    pub(crate) fn wants_delegation(&self, inode: &Inode) -> bool {
        let stages = (self.storage.staging.as_ref()).is_some_and(|it| it.is_active());
        if !stages {
            return false;
        }
        let session = self.cx.session();
        session.lease_valid() && !session.owes_write_lease(Ino(inode.ino)) && {
            let state = inode.state();
            state.data.is_empty() && state.needs_the_bucket(self.inline.inline_bytes_max())
        }
    }

    /// Asks for the delegation of a file that has lost it or never had one, so that its next `fsync`
    /// can be staged. The leader grants it if no other host has the file open.
    pub(crate) async fn regain_delegation(&self, inode: &Arc<Inode>) {
        let (session, ino) = (self.cx.session(), Ino(inode.ino));
        if !self.wants_delegation(inode) || !inode.state().data.begin_regain() {
            return;
        }
        let (inode, lease_left) = (inode.clone(), session.lease_left());
        let asking = self.cx.runtime.spawn_boxed(async move {
            let grant = session.ask_for_delegation(ino).await;
            inode
                .state()
                .data
                .end_reclaim(grant.as_ref().ok().copied().flatten());
            grant
        });
        let outcome = timeout(lease_left, asking).await;
        tracing::trace!(ino = ino.0, ?outcome, "asked for a delegation");
    }
}
