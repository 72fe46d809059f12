//! Repeats a command that lacks space or inodes which are about to become free.
//!
//! The session and the leader see to the files that the cluster could have freed. But a removal may
//! also be deferred, and the mount keeps a removed file open until its kernel forgets it.

use std::time::{Duration, Instant};

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::v1::{self, command::Op};
use meta_client::ClientError;

use super::Outbox;
use crate::cancel;
use crate::errno::{Errno, FsResult};
use crate::types::Caller;

/// How long a rejected create waits for idle reservations, which live mounts return sooner.
const CONTENDED_WAIT: Duration = Duration::from_secs(3);
const CONTENDED_PAUSE: Duration = Duration::from_millis(200);

/// A copy of a command that is sent while this mount may be holding back removed files.
pub(super) struct Retry<T> {
    command: T,
    /// The newest deferred operation that the command may have overtaken.
    overtaken: Option<u64>,
}

impl Outbox {
    /// Call this just before `command` is sent. `overtaken` must precede it in the queue, because
    /// later operations may wait for it.
    pub(super) fn prepare_retry<T: Clone>(
        &self,
        command: &T,
        overtaken: Option<u64>,
    ) -> Option<Box<Retry<T>>> {
        let may_hold_back = overtaken.is_some() || !self.cx.coherence.dentries.removed.is_empty();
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
        self.hand_over_removed(self.last_pending()).await
    }

    /// The same, but it waits only for the deferred operations up to `last`.
    async fn hand_over_removed(&self, last: Option<u64>) -> FsResult<()> {
        self.settled_up_to(last).await?;
        let removed = &self.cx.coherence.dentries.removed;
        removed.release_unbound(removed.all()).await;
        Ok(())
    }

    /// Whether a create that failed with `errno` fits once idle reservations have been returned.
    pub(crate) async fn fits_soon(&self, errno: Errno, parent: u64, mut caller: Caller) -> bool {
        let session = self.cx.session();
        let level = session.welcome().settings.unwrap_or_default().core_level;
        // An older cluster would take the request for one that returns all reserved bytes.
        if ![Errno::DQUOT, Errno::NOSPC].contains(&errno)
            || level < Feature::DelegationTerms.version()
        {
            return false;
        }
        if let Some((directory, _)) = self.cx.coherence.cache.attr(parent)
            && directory.mode & libc::S_ISGID != 0
        {
            caller.gid = directory.gid;
        }
        let probe = v1::Reserve {
            ino: parent,
            inodes: 1,
            keeps_bytes: true,
            keeps_inodes: true,
            for_creates: true,
            dry_run: true,
            ..v1::Reserve::default()
        };
        let until = Instant::now() + CONTENDED_WAIT;
        loop {
            let granted = match session
                .mutate(caller.into(), Op::Reserve(probe.clone()))
                .await
            {
                Ok(reply) => reply.granted.unwrap_or_default(),
                Err(error) => {
                    // The caller reports the rejection of the create.
                    tracing::debug!(%error, "cannot look for reserved inodes");
                    return false;
                }
            };
            if !granted.contended || Instant::now() >= until {
                return granted.inodes > 0;
            }
            tokio::time::sleep(CONTENDED_PAUSE).await;
        }
    }
}
