//! Deletes segments that nothing refers to, and compacts sparse ones.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blockstore::Kind;
use futures::future::try_join_all;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::limits::CORE_LEVEL_FAST_PATHS;
use heliofs_proto::v1::{self, maintain::Ask, maintained::Answer};
use meta_client::Session;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::sleep;

use super::Upkeep;
use crate::compact::{CompactError, Compactor, Sightings};
use crate::options::CompactionOptions;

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

/// Sparse segments asked for at once.
const SPARSE: u32 = 256;

/// Segments that are looked up together, which leaves most of the session's requests to programs.
const LOOKUPS: usize = 16;

/// Within a search, the rest after a turn is this many times as long as the turn took.
const SEARCH_REST_FACTOR: u32 = 20;

/// What a turn at compacting leaves to do.
#[derive(Clone, Copy)]
enum Left {
    Nothing,
    /// The search has not reached the volume's last segment.
    Search,
    Work,
}

impl Left {
    fn rest(self, took: Duration, shortest: Duration, longest: Duration) -> Duration {
        match self {
            Self::Nothing => longest,
            Self::Search => (took * SEARCH_REST_FACTOR).clamp(shortest, longest),
            Self::Work => shortest,
        }
    }
}

/// Those of `ids` that exist, and of which at most `live_percent_max` is live.
async fn still_sparse(
    session: &Session,
    ids: &[u64],
    live_percent_max: u32,
) -> Result<Vec<u64>, CompactError> {
    let mut sparse = Vec::new();
    for ids in ids.chunks(LOOKUPS) {
        let mut lookups = Vec::new();
        for id in ids {
            lookups.push(session.maintain(Ask::ListSegments(v1::ListSegments {
                after: id.saturating_sub(1),
                segments_max: 1,
            })));
        }
        let answers = try_join_all(lookups).await?;
        for (id, answer) in ids.iter().zip(answers) {
            let Answer::Segments(page) = answer else {
                return Err(CompactError::Answer);
            };
            if let Some(segment) = page.segments.first()
                && segment.id == *id
                && u128::from(segment.live_bytes) * 100
                    <= u128::from(segment.data_bytes) * u128::from(live_percent_max)
            {
                sparse.push(*id);
            }
        }
    }
    Ok(sparse)
}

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

    /// Copies what lives in sparse segments together, when it is this mount's turn.
    pub(super) async fn run_compaction(self: Arc<Self>, options: CompactionOptions) {
        let mut sightings = Sightings::new(options.pause);
        let mut wait = options.pause;
        let mut unswept = Duration::ZERO;
        while self.unless_stopped(sleep(wait)).await.is_some() {
            if self.cx.session().welcome().mirror {
                // Its objects are the source's, which compacts them.
                continue;
            }
            // Not in each turn of a busy compaction: a sweep also takes data that is about to die.
            unswept += wait;
            let sweeps = unswept >= options.pause;
            if sweeps {
                unswept = Duration::ZERO;
            }
            let began = Instant::now();
            let turn = self.compact_some(&options, &mut sightings, sweeps);
            wait = match self.unless_stopped(turn).await {
                None => return,
                Some(Ok(left)) => left.rest(began.elapsed(), sightings.settle, options.pause),
                Some(Err(error)) => {
                    // Left for the next turn, perhaps another mount's.
                    tracing::debug!(%error, "compaction ended early");
                    if !matches!(error, CompactError::Store(_)) {
                        sightings.clear();
                    }
                    options.pause
                }
            };
        }
    }

    /// One turn at compacting.
    async fn compact_some(
        &self,
        options: &CompactionOptions,
        sightings: &mut Sightings,
        sweeps: bool,
    ) -> Result<Left, CompactError> {
        let session = self.cx.session();
        let ask = Ask::TakeSparse(v1::TakeSparse {
            segments_max: SPARSE,
            live_percent_max: options.live_percent_max,
            except: sightings.tried(Instant::now()),
        });
        let Answer::Sparse(sparse) = session.maintain(ask).await? else {
            return Err(CompactError::Answer);
        };
        let mut ids: Vec<u64> = sparse.segments.iter().map(|segment| segment.id).collect();
        if sparse.leased {
            let earlier = sightings.left_behind(&ids);
            ids.extend(still_sparse(&session, &earlier, options.live_percent_max).await?);
        }
        let chosen = sightings.choose(Instant::now(), ids.into_iter());
        let urgent = u128::from(sparse.dead_bytes) * 100
            > u128::from(sparse.live_bytes) * u128::from(options.urgent_dead_percent);
        let store = self.data.store();
        let compactor = Compactor {
            session: &session,
            store: &store,
            ids: &self.data.uploader.segment_ids,
            segment_bytes: self.cx.options.segment_bytes,
            bytes_per_second: match urgent {
                true => options.urgent_bytes_per_second,
                false => options.bytes_per_second,
            },
            leased: Some(&|| Arc::ptr_eq(&store, &self.data.store())),
        };
        if sparse.leased && sweeps {
            self.sweep_inline(&compactor).await;
        }
        let left = |has_work: bool| match (has_work, sparse.more) {
            (true, _) => Left::Work,
            (false, true) => Left::Search,
            (false, false) => Left::Nothing,
        };
        if chosen.is_empty() {
            return Ok(left(sightings.unsettled));
        }
        let done = compactor.compact(&chosen).await?;
        if done.written_segments > 0 {
            tracing::info!(
                segments = done.segments,
                moved_bytes = done.moved_bytes,
                written_bytes = done.written_bytes,
                "compacted sparse segments"
            );
        }
        // Each turn costs a pass over the extents: without a pause only as long as there is much to do.
        let only_met = done.segments == 0 && sightings.unsettled;
        let busy = done.moved_bytes > 0 || sightings.unsettled;
        Ok(left(only_met || urgent && busy))
    }

    /// Moves the inline data that no writer will move, because it has crashed or because the data
    /// is a copy. After an error it is left for the next sweep.
    async fn sweep_inline(&self, compactor: &Compactor<'_>) {
        let is_indexed = self
            .data
            .inline
            .reaches_feature_version(CORE_LEVEL_FAST_PATHS);
        if is_indexed.await == Ok(true)
            && let Err(error) = compactor.move_all_inline().await
        {
            tracing::debug!(%error, "cannot move inline data to the bucket yet");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unfinished_search_continues_sooner_the_less_it_costs() {
        let ms = Duration::from_millis;
        for (took, rest) in [(10, 1000), (200, 4000), (9000, 60_000)] {
            assert_eq!(Left::Search.rest(ms(took), ms(1000), ms(60_000)), ms(rest));
        }
        assert_eq!(Left::Nothing.rest(ms(10), ms(1000), ms(60_000)), ms(60_000));
    }
}
