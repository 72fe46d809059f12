//! Brings a mount to a standstill, so that another process can take it over. It is not a stable API.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::text::plural;
pub use heliofs_vfs::handoff::{Crashed, KERNEL_CACHES_FOR, SharedState, Snapshot, inodes_at_risk};
use heliofs_vfs::shutdown::{Unstored, listed};
use meta_client::{ClientError, SessionState};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::Mounted;
use crate::fuse::Gate;

/// How long the first and the last attempts wait for running requests. One of them may itself wait
/// for a request that is not read while the mount is paused, so the mount has to move on in between.
const DRAIN_FIRST: Duration = Duration::from_millis(500);
const DRAIN_MAX: Duration = Duration::from_secs(4);

/// How long programs wait for the last flush and the leader, in one attempt.
const FLUSH_MAX: Duration = Duration::from_secs(10);

/// Programs run for this long between two attempts.
const BETWEEN_ATTEMPTS: Duration = Duration::from_millis(500);

/// A lock call may wait for ever, and each attempt stalls all other programs.
const LOCK_WAITS_MAX: usize = 4;

const POLL: Duration = Duration::from_millis(1);

/// Why a mount could not be paused. It keeps running.
#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    /// It is lazily unmounted, or something else is mounted over it.
    #[error("it is no longer attached to its mount point")]
    Detached,
    /// These files have data that only this process has.
    #[error("{} cannot be flushed: {}", plural(.0.len(), "file", "files"), listed(.0))]
    Unflushed(Vec<Unstored>),
    /// Requests are still running.
    #[error("running operations did not finish in time")]
    Busy,
    /// A lock call can be neither finished nor repeated.
    #[error(
        "a program is waiting for a file lock that would replace its own write lock, and such a call cannot be handed over"
    )]
    LockWait,
    /// The session did not become quiet.
    #[error("the metadata leader did not respond in time")]
    Silent,
    /// The session has failed.
    #[error(transparent)]
    Session(#[from] ClientError),
    /// The waking thread could not start.
    #[error(transparent)]
    System(#[from] std::io::Error),
}

/// A mount whose replies the kernel may not cache, until this is dropped.
#[derive(Debug)]
pub struct Uncached<'a> {
    mounted: &'a Mounted,
    since: Instant,
}

/// A mount that reads no requests and has no stream to the leader, until this is dropped.
#[derive(Debug)]
pub struct Paused<'a> {
    mounted: &'a Mounted,
    /// When programs began to wait.
    pub since: Instant,
}

impl Mounted {
    /// The first step of a hand-off. It needs [`KERNEL_CACHES_FOR`], so start it early.
    #[doc(hidden)]
    pub fn stop_kernel_caching(&self) -> Uncached<'_> {
        self.fs.hand_off().let_kernel_cache(false);
        Uncached {
            mounted: self,
            since: Instant::now(),
        }
    }
}

impl Drop for Uncached<'_> {
    fn drop(&mut self) {
        self.mounted.fs.hand_off().let_kernel_cache(true);
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        let hand_off = self.mounted.fs.hand_off();
        hand_off.carry_on();
        hand_off.withdraw_lock_waits(false);
        self.mounted.gate.open();
    }
}

/// A paused mount, and what its successor needs.
pub type Saved<'a> = (Paused<'a>, SessionState, Snapshot);

impl Uncached<'_> {
    /// Flushes everything to the bucket and pauses the mount. It keeps trying until `deadline`.
    pub fn pause(&self, deadline: Instant) -> BoxFuture<'_, Result<Saved<'_>, PauseError>> {
        Box::pin(async move {
            // The successor does not know which files have inline data. What programs write from
            // here on is left to the next compaction, so that they do not wait for it.
            let half = deadline.saturating_duration_since(Instant::now()) / 2;
            if timeout(half, self.mounted.fs.move_inline()).await.is_err() {
                tracing::info!("the hand-off leaves inline data to the next compaction");
            }
            sleep_until(self.since + KERNEL_CACHES_FOR).await;
            let (mut patience, mut lock_waits) = (DRAIN_FIRST, 0);
            loop {
                // Most data is uploaded here, while programs still run.
                let left = deadline.saturating_duration_since(Instant::now());
                self.flush(left.max(DRAIN_FIRST)).await?;
                match self.attempt(patience).await {
                    Err(error @ (PauseError::Busy | PauseError::LockWait | PauseError::Silent))
                        if Instant::now() + BETWEEN_ATTEMPTS < deadline =>
                    {
                        lock_waits += usize::from(matches!(error, PauseError::LockWait));
                        if lock_waits == LOCK_WAITS_MAX {
                            return Err(error);
                        }
                        tracing::info!(%error, "cannot pause the mount yet; trying again");
                        if !matches!(error, PauseError::LockWait) {
                            patience = DRAIN_MAX.min(patience * 2);
                        }
                    }
                    outcome => return outcome,
                }
                sleep(BETWEEN_ATTEMPTS).await;
            }
        })
    }

    async fn flush(&self, within: Duration) -> Result<(), PauseError> {
        let missing = self.mounted.store(within, true).await;
        match missing.is_empty() {
            true => Ok(()),
            false => Err(PauseError::Unflushed(missing)),
        }
    }

    async fn attempt(&self, patience: Duration) -> Result<Saved<'_>, PauseError> {
        let (mounted, hand_off) = (self.mounted, self.mounted.fs.hand_off());
        if mounted.ended.borrow().is_some() || !mounted.is_there() {
            return Err(PauseError::Detached);
        }
        let paused = Paused {
            mounted,
            since: Instant::now(),
        };
        hand_off.withdraw_lock_waits(true);
        mounted.gate.close(&mounted.mount_point, mounted.loops)?;
        let drained = timeout(patience, self.drain(&mounted.gate)).await;
        if drained.ok().transpose()?.is_none() {
            let (blocked, withdrawn) = hand_off.lock_waits();
            return Err(
                match blocked > withdrawn && mounted.gate.running() == blocked {
                    true => PauseError::LockWait,
                    false => PauseError::Busy,
                },
            );
        }
        let deadline = Instant::now() + FLUSH_MAX;
        self.flush(FLUSH_MAX).await?;
        // A flush skips data that a quota has rejected, but the mount keeps it until there is space.
        if mounted.shutdown.unflushed_count() > 0 {
            drop(paused);
            return Err(PauseError::Unflushed(mounted.shutdown.unflushed().await));
        }
        let suspended = timeout_at(deadline, hand_off.suspend()).await;
        let (session, snapshot) = suspended.map_err(|_| PauseError::Silent)??;
        Ok((paused, session, snapshot))
    }

    /// Waits until no event loop reads, and every request is answered or withdrawn.
    async fn drain(&self, gate: &Arc<Gate>) -> std::io::Result<()> {
        let withdrawn = || self.mounted.fs.hand_off().lock_waits().1;
        // In this order: only a loop that is not parked can start another request.
        while gate.parked() < self.mounted.loops
            || gate.running() != withdrawn()
            || self.mounted.fs.refresher().is_probing()
        {
            // A running request may be waiting for the requests of a probe.
            if self.mounted.fs.refresher().is_probing() {
                gate.open();
                sleep(POLL).await;
                gate.close(&self.mounted.mount_point, self.mounted.loops)?;
            }
            sleep(POLL).await;
        }
        Ok(())
    }
}
