//! Flushes the files that other clients wait for, and returns their delegations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use futures::future::join_all;
use heliofs_proto::task::SpawnBoxed;
use meta_client::{Recalled, Session};
use tokio::task::JoinHandle;

use super::Upkeep;
use crate::errno::FsResult;
use crate::file::inode::Inode;
use crate::write::flusher::RETRY_MIN;

/// Recalls answered together.
pub(super) const RECALLS_MAX: usize = 256;

/// The longest pause between two flushes of a recalled file. Other hosts are waiting for it.
const RETRY_MAX: Duration = Duration::from_secs(3);

/// Successful flushes after which a file that is still being written goes back. The second one
/// covers what was written while the first waited for the bucket. A writer that never pauses
/// would starve other hosts otherwise, and its `close` waits for the rest.
const FLUSHES_MAX: usize = 2;

impl Upkeep {
    /// Handles recalls until the mount ends.
    pub(super) async fn run_recalls(self: Arc<Self>) {
        let Some(mut recalls) = self.cx.coherence.recalls() else {
            tracing::error!(
                "the receiver of recalls is already taken, so delegations will not be returned"
            );
            return;
        };
        loop {
            let mut recalled = Vec::new();
            if recalls.recv_many(&mut recalled, RECALLS_MAX).await == 0 {
                return;
            }
            if let Some(deferral) = &self.outbox.deferral {
                deferral.take_recalls(&mut recalled);
            }
            self.cx
                .spawn_until_stop(self.clone().return_files(recalled));
        }
    }

    /// Flushes files and returns each delegation once its data is committed, however long that
    /// takes. Only an explicit `--recall-wait` returns one earlier.
    pub(super) async fn return_files(self: Arc<Self>, recalled: Vec<Recalled>) {
        // A file may have been closed and opened again in between, so that two grants of it are wanted back.
        let mut recalls: BTreeMap<u64, Vec<Recalled>> = BTreeMap::new();
        for recall in recalled {
            recalls.entry(recall.ino).or_default().push(recall);
        }
        let session = self.cx.newest_session();
        let give_back = |ino| {
            for recall in &recalls[&ino] {
                session.return_lease(*recall);
            }
        };
        let inos = recalls.keys().copied().collect();
        self.flush_for_others(&session, inos, FLUSHES_MAX, &give_back)
            .await;
    }

    /// Calls `done` for each file as soon as other hosts need not wait for it any more: it is
    /// clean, or `flushes_max` flushes have succeeded, or an explicit `--recall-wait` has passed.
    pub(super) async fn flush_for_others(
        &self,
        session: &Session,
        inos: Vec<u64>,
        flushes_max: usize,
        done: &(impl Fn(u64) + Sync),
    ) {
        let mut dirty = Vec::new();
        for ino in inos {
            match self.must_flush(ino) {
                Some(sized) => dirty.push(sized),
                None => done(ino),
            }
        }
        let drain = async |mut inodes: Vec<Arc<Inode>>| {
            let drained = self.drain(session, &mut inodes, flushes_max, done);
            let Some(wait) = self.recall_wait() else {
                return drained.await;
            };
            if self
                .data
                .storage
                .while_data_moves(wait, drained)
                .await
                .is_some()
            {
                return;
            }
            for inode in inodes {
                self.cx.log_of(inode.ino, |path| {
                    tracing::warn!(path, "--recall-wait has expired, so a write delegation is returned without its data: other clients see the last committed version");
                });
                inode.state().data.let_others_in();
                done(inode.ino);
            }
        };
        join_all(self.data.groups(dirty).into_iter().map(drain)).await;
    }

    /// The explicit `--recall-wait` of a mount with writeback.
    pub(super) fn recall_wait(&self) -> Option<Duration> {
        let staging = self
            .data
            .storage
            .staging
            .as_ref()
            .filter(|it| it.is_active())?;
        Some(staging.recall_wait()).filter(|wait| *wait != Duration::MAX)
    }

    /// A file and its unflushed bytes, if other hosts have to wait for them.
    ///
    /// They do not wait for data that the cluster rejected for lack of space before any `close` or
    /// `fsync` succeeded. Its writer gets that error, and other hosts must be able to remove the
    /// partial file to free space.
    pub(super) fn unflushed(&self, ino: u64) -> Option<(Arc<Inode>, u64)> {
        let inode = self.cx.coherence.inodes.get(ino)?;
        let state = inode.state();
        let is_rejected = state.data.is_rejected();
        (!state.data.is_empty() && !is_rejected)
            .then(|| (inode.clone(), state.data.pieces().bytes()))
    }

    /// Like [`Self::unflushed`], for a caller that returns the delegation on `None`. Rejected data
    /// must not overwrite what other hosts write from then on.
    fn must_flush(&self, ino: u64) -> Option<(Arc<Inode>, u64)> {
        let unflushed = self.unflushed(ino);
        if unflushed.is_none()
            && let Some(inode) = self.cx.coherence.inodes.get(ino)
        {
            let mut state = inode.state();
            if state.data.health.is_refused() {
                state.data.let_others_in();
            }
        }
        unflushed
    }

    /// Whether commits go through `session`. They do not while it is taking over from another.
    pub(super) fn is_in_use(&self, session: &Session) -> bool {
        self.cx.session().id() == session.id()
    }

    /// It goes on when nobody waits any more: broken off, a commit would have no answer here.
    pub(super) fn flush_apart(&self, inodes: Vec<Arc<Inode>>) -> JoinHandle<Vec<FsResult<()>>> {
        self.data.seal_all_awaited(&inodes);
        let data = self.data.clone();
        let flush = async move { data.flush_many(&inodes).await };
        self.cx.runtime.spawn_boxed(flush)
    }

    /// Flushes until every file is taken out of `inodes` and given back, or the session has ended.
    async fn drain(
        &self,
        session: &Session,
        inodes: &mut Vec<Arc<Inode>>,
        flushes_max: usize,
        give_back: &(impl Fn(u64) + Sync),
    ) {
        let mut flushes: BTreeMap<u64, usize> = BTreeMap::new();
        let mut pauses = ExponentialBuilder::new()
            .with_min_delay(RETRY_MIN / 8)
            .with_max_delay(RETRY_MAX)
            .without_max_times()
            .build();
        while !inodes.is_empty() && session.gone().is_none() {
            // Retries do not queue behind each other, or the writer's fsync would wait for all.
            let mut due = inodes.clone();
            due.retain(|inode| {
                let is_retry = inode.state().data.health.is_retrying();
                self.is_in_use(session) && (!is_retry || inode.changing.try_lock().is_ok())
            });
            let outcomes = self.flush_apart(due.clone()).await.unwrap_or_else(|error| {
                tracing::error!(%error, "a flush was aborted");
                Vec::new()
            });
            for (inode, outcome) in due.iter().zip(&outcomes) {
                *flushes.entry(inode.ino).or_default() += usize::from(outcome.is_ok());
            }
            inodes.retain(|inode| {
                // A directory's delegation may have let another close return in the meantime.
                let is_flushed = flushes.get(&inode.ino) >= Some(&flushes_max)
                    && !inode.state().data.closes().is_held_back();
                let is_done = is_flushed || self.must_flush(inode.ino).is_none();
                if is_done {
                    give_back(inode.ino);
                }
                !is_done
            });
            if !inodes.is_empty() && !outcomes.iter().any(Result::is_ok) {
                tokio::time::sleep(pauses.next().unwrap_or(RETRY_MAX)).await;
            }
        }
    }
}
