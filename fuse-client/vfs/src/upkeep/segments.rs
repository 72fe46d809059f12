//! Deletes segments that nothing refers to.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use blockstore::Kind;
use heliofs_proto::ids::SegmentId;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;

use super::Upkeep;

/// Dead segments leased at once.
const DELETIONS: u32 = 512;

/// Pause between two questions for dead segments: after some were found, and the longest when none are.
const DELETION_PAUSE_MIN: Duration = Duration::from_millis(500);
const DELETION_PAUSE_MAX: Duration = Duration::from_secs(10);

/// Abandoned segments deleted together.
const ABANDONED: usize = 64;

/// Abandoned segments that are kept in mind while the bucket does not delete them.
const LEFT_MAX: usize = 4096;

/// How long a client that stops waits for its uploads while none of them finishes.
const CLEAN_UP_WAIT: Duration = Duration::from_secs(5);

impl Upkeep {
    /// Deletes segments that this mount has stored, or may have, and that no commit will name.
    /// Returns after the last upload of a client that stops.
    pub(super) async fn run_abandoned(self: Arc<Self>, mut unnamed: UnboundedReceiver<SegmentId>) {
        let _done = self.has_cleaned_up.clone().drop_guard();
        let uploads = &self.data.uploader.segment_ids.uploads;
        // Those that the bucket did not delete when it was away.
        let mut left: VecDeque<SegmentId> = VecDeque::new();
        let mut again = tokio::time::interval(DELETION_PAUSE_MAX);
        again.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let mut ids = Vec::new();
            tokio::select! {
                () = self.cx.stop.cancelled() => return,
                _ = unnamed.recv_many(&mut ids, ABANDONED) => {}
                _ = again.tick(), if !left.is_empty() => {
                    ids.extend(left.drain(..left.len().min(ABANDONED)));
                }
                () = uploads.wait() => {
                    if unnamed.is_empty() {
                        return;
                    }
                    continue;
                }
            }
            let store = self.data.store();
            // A volume that has taken the prefix over uses the same object names.
            let outcomes = match self.unless_stopped(store.bucket().check_owner()).await {
                None => return,
                Some(Ok(())) => store.delete(&ids).await,
                Some(Err(error)) => ids.iter().map(|id| (*id, Err(error.clone()))).collect(),
            };
            for (id, deleted) in outcomes {
                match deleted {
                    Ok(()) => self.cx.metrics.deleted_segments.inc(),
                    Err(error) if error.kind() == Kind::Unavailable && left.len() < LEFT_MAX => {
                        left.push_back(id);
                    }
                    // Left for gc.
                    Err(error) => {
                        tracing::warn!(segment = id.0, %error, "an abandoned segment could not be deleted");
                    }
                }
            }
        }
    }

    /// Ends compaction, and waits until each segment that this client has uploaded is named or
    /// deleted. Whatever a failing bucket or cluster prevents is left for gc.
    pub(crate) async fn leave_no_segment_behind(&self) {
        let uploads = &self.data.uploader.segment_ids.uploads;
        uploads.close();
        if !uploads.is_empty() {
            tracing::info!("waiting for unfinished uploads");
        }
        let cleaned_up = self.has_cleaned_up.cancelled();
        let storage = &self.data.storage;
        if (storage.while_data_moves(CLEAN_UP_WAIT, cleaned_up).await).is_none() {
            tracing::info!("some uploads were abandoned; `heliofs gc --delete` removes them");
        }
    }

    /// Deletes segments that nothing references any more.
    pub(super) async fn run_deletions(self: Arc<Self>) {
        let mut done: Vec<SegmentId> = Vec::new();
        let mut store = self.data.store();
        let mut pause = DELETION_PAUSE_MIN;
        while self.unless_stopped(sleep(pause)).await.is_some() {
            if !Arc::ptr_eq(&store, &self.data.store()) {
                // What was deleted in one region's bucket may be in the other's.
                done.clear();
                store = self.data.store();
            }
            let uuid = store.bucket().uuid();
            let session = self.cx.session();
            let (taken, epoch) = match session.take_deletions(DELETIONS, &done, uuid).await {
                Ok(taken) => taken,
                Err(error) => {
                    tracing::debug!(%error, "cannot lease dead segments for deletion");
                    pause = DELETION_PAUSE_MAX;
                    continue;
                }
            };
            done.clear();
            if !Arc::ptr_eq(&store, &self.data.store()) {
                // Nor is it known in which of them these are dead; they are leased again.
                continue;
            }
            if taken.is_empty() {
                pause = (pause * 2).min(DELETION_PAUSE_MAX);
                continue;
            }
            if let Err(error) = store.check_epoch(epoch).await {
                // Leased again later.
                tracing::warn!(%error, "skipping the deletion of dead segments");
                pause = DELETION_PAUSE_MAX;
                continue;
            }
            pause = DELETION_PAUSE_MIN;
            for (id, deleted) in store.delete(&taken).await {
                match deleted {
                    Ok(()) => {
                        self.cx.metrics.deleted_segments.inc();
                        done.push(id);
                    }
                    // It is leased again later.
                    Err(error) => {
                        tracing::warn!(segment = id.0, %error, "a dead segment could not be deleted")
                    }
                }
            }
        }
    }
}
