//! Responds when another host runs `stat` on a file that is delegated to this mount.
//!
//! If the file can be flushed promptly, the delegation goes back and the other host may cache the
//! attributes. Otherwise the mount reports size and mtime, and its writer goes on undisturbed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1;
use meta_client::{HolderNotice, Session};
use tokio::time::{sleep, timeout};

use super::Upkeep;
use super::recalls::RECALLS_MAX;
use crate::file::inode::Inode;

/// How long `stat` on another host waits for a flush. A healthy bucket takes a segment in less.
const PROMPTLY: Duration = Duration::from_millis(500);

/// Up to this length, an explicit `--recall-wait` applies to `stat` as it does to `open`. With a
/// longer one, `stat` would reach its deadline first and fail.
const STAT_WAIT_MAX: Duration = Duration::from_secs(20);

impl Upkeep {
    /// Handles the session's [`HolderNotice`]s until the mount ends.
    pub(super) async fn run_holder_notices(self: Arc<Self>) {
        let Some(mut receiver) = self.cx.coherence.holder_notices() else {
            tracing::error!(
                "the receiver of attribute queries is already taken, so they will get no response"
            );
            return;
        };
        let overdue = Arc::new(AtomicUsize::new(0));
        let mut notices = Vec::new();
        while receiver.recv_many(&mut notices, RECALLS_MAX).await > 0 {
            let (mut queries, mut flushes) = (Vec::new(), Vec::new());
            for notice in notices.drain(..) {
                match notice {
                    HolderNotice::AttrQuery(query) => queries.push(query),
                    HolderNotice::Flush(request) => flushes.push(request),
                    _ => self.data.unprotected.notify_one(),
                }
            }
            self.flush_on_request(flushes);
            let responded = self.clone().respond(queries, overdue.clone());
            self.cx.spawn_until_stop(responded);
        }
    }

    /// `overdue` counts the flushes for earlier queries that have exceeded [`PROMPTLY`]. While
    /// there is one, no other starts, so that `ls -l` waits once and not once for each file.
    async fn respond(self: Arc<Self>, queries: Vec<v1::AttrQuery>, overdue: Arc<AtomicUsize>) {
        let session = self.cx.newest_session();
        if self.recall_wait().is_some_and(|wait| wait <= STAT_WAIT_MAX) {
            return self
                .respond_by_returning(&session, &queries, STAT_WAIT_MAX)
                .await;
        }
        let is_stalled = overdue.load(Ordering::Relaxed) > 0 || !self.is_in_use(&session);
        let (mut clean, mut dirty) = (Vec::new(), Vec::new());
        for query in &queries {
            match self.unflushed(query.ino) {
                None => clean.push(*query),
                Some((inode, _)) if is_stalled || inode.state().data.health.is_retrying() => {
                    self.report(&session, *query);
                }
                Some(sized) => dirty.push(sized),
            }
        }
        dirty.sort_unstable_by_key(|(inode, _)| inode.ino);
        dirty.dedup_by_key(|(inode, _)| inode.ino);
        let flush = async |inodes: Vec<Arc<Inode>>| {
            let mut queries = queries.clone();
            queries.retain(|query| inodes.iter().any(|inode| inode.ino == query.ino));
            let mut flush = self.flush_apart(inodes);
            let flushed = timeout(PROMPTLY, &mut flush).await;
            if matches!(&flushed, Ok(Ok(outcomes)) if outcomes.iter().all(Result::is_ok)) {
                return self
                    .respond_by_returning(&session, &queries, PROMPTLY)
                    .await;
            }
            overdue.fetch_add(1, Ordering::Relaxed);
            for query in queries {
                self.report(&session, query);
            }
            if flushed.is_err()
                && let Err(error) = flush.await
            {
                tracing::error!(%error, "a flush was aborted");
            }
            overdue.fetch_sub(1, Ordering::Relaxed);
        };
        let flushes = join_all(self.data.groups(dirty).into_iter().map(flush));
        futures::join!(
            self.respond_by_returning(&session, &clean, PROMPTLY),
            flushes
        );
    }

    async fn respond_by_returning(
        &self,
        session: &Session,
        queries: &[v1::AttrQuery],
        within: Duration,
    ) {
        for query in queries {
            session.recall((*query).into());
        }
        // A write may have slipped in before the recall, and its flush may stall.
        sleep(within).await;
        for query in queries {
            if session.owes_write_lease(Ino(query.ino)) || self.unflushed(query.ino).is_some() {
                self.report(session, *query);
            }
        }
    }

    fn report(&self, session: &Session, query: v1::AttrQuery) {
        let mut report = v1::Unflushed {
            query: Some(query),
            ..v1::Unflushed::default()
        };
        if let Some((inode, bytes)) = self.unflushed(query.ino) {
            let state = inode.state();
            (report.end, report.bytes, report.mtime) =
                (state.data.pieces().end(), bytes, state.data.mtime());
        }
        session.report_unflushed(report);
    }
}
