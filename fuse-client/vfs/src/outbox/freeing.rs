//! Repeats a command that lacks space which this mount has kept the cluster from freeing.
//!
//! The session and the leader see to the files that the cluster could have freed. But a removal may
//! also be deferred, and the mount keeps a removed file open until its kernel forgets it.

use heliofs_proto::error::FsError;
use heliofs_proto::v1;
use meta_client::ClientError;

use super::Outbox;
use crate::cancel;
use crate::deferral::queue::Request;
use crate::errno::FsResult;

/// A copy of a command that is sent while this mount may be holding back removed files.
pub(super) struct Retry<T> {
    command: T,
    /// The newest deferred operation that the command may have overtaken, or 0.
    overtaken: u64,
}

impl Outbox {
    /// Call this just before `command` is sent. `overtaken` must precede it in the queue, because
    /// later operations may wait for it.
    pub(super) fn prepare_retry<T: Clone>(
        &self,
        command: &T,
        overtaken: u64,
    ) -> Option<Box<Retry<T>>> {
        let coherence = &self.cx.coherence;
        let may_hold_back = !coherence.ahead.lock().queue.is_done_up_to(overtaken)
            || !coherence.dentries.removed.is_empty();
        may_hold_back.then(|| {
            let command = command.clone();
            Box::new(Retry { command, overtaken })
        })
    }

    /// If `answer` is a rejection for lack of space, hands the removed files over to the cluster,
    /// and returns the command to send again.
    pub(super) async fn free_for_retry<T>(
        &self,
        retry: Option<Box<Retry<T>>>,
        answer: &Result<v1::Reply, ClientError>,
    ) -> Option<T> {
        let verdict = match answer {
            Ok(reply) if reply.files.is_empty() && reply.applied == 0 => reply.error(),
            Err(ClientError::Verdict(verdict)) => *verdict,
            _ => return None,
        };
        let retry =
            retry.filter(|_| matches!(verdict, FsError::NoSpace | FsError::QuotaExceeded))?;
        if let Err(error) = self.hand_over_removed(retry.overtaken).await {
            // The caller reports the rejection.
            tracing::debug!(%error, "cannot wait for deferred removals");
            return None;
        }
        // If the caller has given up meanwhile, the names may belong to newer files by now.
        cancel::check().is_ok().then_some(retry.command)
    }

    /// Lets the cluster free all files that programs on this mount have removed and closed.
    pub(crate) async fn free_removed(&self) -> FsResult<()> {
        let last = self.cx.coherence.ahead.lock().queue.last_deferred();
        self.hand_over_removed(last).await
    }

    /// The same, but it waits only for the deferred operations up to `last`.
    async fn hand_over_removed(&self, last: u64) -> FsResult<()> {
        self.enqueue(Request::Barrier(last)).wait().await?;
        let removed = &self.cx.coherence.dentries.removed;
        removed.release_unbound(removed.all()).await;
        Ok(())
    }
}
