//! Flushes the files that other clients are about to open, publish or change.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::error::FsError;
use heliofs_proto::v1::FlushScope;
use meta_client::{ClientError, FlushRequest, Session};
use tokio::time::{sleep, timeout_at};

use super::Upkeep;
use crate::errno::Errno;
use crate::file::inode::Inode;
use crate::write::flusher::RETRY_MIN;

/// How long an open waits for data whose writers are still at work. They have promised nothing yet,
/// and a full buffer on a slow link would outlast the open's timeout.
const IN_PROGRESS_WAIT: Duration = Duration::from_secs(10);

impl Upkeep {
    /// Responds to each request once its file is flushed. One flush serves equal requests. Unequal
    /// ones run apart, because collecting mapped pages waits for a local `chmod`, which may be
    /// waiting for the other client's flush.
    pub(super) fn flush_on_request(self: &Arc<Self>, requests: Vec<FlushRequest>) {
        let mut by_work: BTreeMap<(u64, FlushScope), Vec<FlushRequest>> = BTreeMap::new();
        for request in requests {
            let work = (request.ino(), request.scope());
            by_work.entry(work).or_default().push(request);
        }
        for ((ino, scope), requests) in by_work {
            let (upkeep, session) = (self.clone(), self.cx.newest_session());
            self.cx.spawn_until_stop(async move {
                let error = match scope {
                    FlushScope::Attributes => upkeep.flush_attributes(&session, ino).await,
                    FlushScope::Finished if upkeep.is_in_progress(ino) => FsError::None,
                    FlushScope::Finished | FlushScope::Buffered => {
                        upkeep.flush_buffered(&session, ino).await
                    }
                    FlushScope::All => upkeep.flush_with_mappings(&session, ino).await,
                };
                for request in requests {
                    session.flushed(request, error);
                }
            });
        }
    }

    async fn flush_attributes(&self, session: &Session, ino: u64) -> FsError {
        while session.gone().is_none() {
            match self.data.settle_attributes(ino).await {
                Ok(()) => break,
                Err(ClientError::Verdict(error)) => return error,
                Err(error) => tracing::debug!(ino, %error, "cannot commit attributes yet"),
            }
            sleep(RETRY_MIN).await;
        }
        FsError::None
    }

    async fn flush_buffered(&self, session: &Session, ino: u64) -> FsError {
        let inode = self.cx.coherence.inodes.get(ino);
        let is_refused = |it: &&Arc<Inode>| it.state().data.health.is_refused();
        if let Some(inode) = inode.as_ref().filter(is_refused) {
            // The data may fit by now, or another host may have replaced the file.
            let outcome = self.flush_apart(vec![inode.clone()]).await;
            tracing::debug!(ino, ?outcome, "rejected data was tried again");
        }
        let is_late = inode.as_ref().is_some_and(|it| it.state().data.is_late());
        // Nobody waits a second time for data that has outlasted `--recall-wait`.
        if !is_late || self.recall_wait().is_none() {
            // What a writer adds after the request need not be visible, so one flush is enough.
            self.flush_for_others(session, vec![ino], 1, &|_| {}).await;
        }
        match inode.and_then(|it| it.state().data.health.failure()) {
            Some(Errno::NOSPC) => FsError::NoSpace,
            Some(Errno::DQUOT) => FsError::QuotaExceeded,
            _ => FsError::None,
        }
    }

    fn is_in_progress(&self, ino: u64) -> bool {
        let inode = self.cx.coherence.inodes.get(ino);
        inode.is_some_and(|it| it.state().data.is_in_progress())
    }

    /// Flushes for an open. Data that is in progress delays all opens together only once.
    async fn flush_for_open(&self, session: &Session, ino: u64) -> FsError {
        let Some(inode) = self.cx.coherence.inodes.get(ino) else {
            return self.flush_buffered(session, ino).await;
        };
        let mut flush = pin!(self.flush_buffered(session, ino));
        let since = inode.state().data.awaited_since(Instant::now());
        match timeout_at((since + IN_PROGRESS_WAIT).into(), &mut flush).await {
            Ok(error) => error,
            Err(_) if self.is_in_progress(ino) => FsError::None,
            Err(_) => flush.await,
        }
    }

    async fn flush_with_mappings(&self, session: &Session, ino: u64) -> FsError {
        let collected = self.kernel.write_back_mappings(ino).await;
        let flushed = self.flush_for_open(session, ino).await;
        match (flushed, collected) {
            // The pages of fenced programs are rejected on purpose.
            (FsError::None, Err(error)) if self.kernel.has_working_writer(ino) => {
                self.cx.log_of(ino, move |path| {
                    tracing::warn!(path, %error, "cannot write mapped pages back, so another client's open fails");
                });
                FsError::Busy
            }
            (error, _) => error,
        }
    }
}
