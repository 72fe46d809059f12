//! Compacts the volume in the background, when it is this mount's turn.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::try_join_all;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, maintain::Ask, maintained::Answer};
use meta_client::Session;
use tokio::time::sleep;

use super::Upkeep;
use crate::options::CompactionOptions;
use crate::upkeep::compact::survey::Survey;
use crate::upkeep::compact::{CompactError, Compacted, Compactor, Sightings, is_sparse};

/// The requests of a survey in one turn.
const SURVEY_REQUESTS: usize = 16;

/// The rest between two surveys is this many times as long as the requests of the first took.
const SURVEY_REST_FACTOR: u32 = 100;

/// Segments that are remembered as damaged.
const UNREADABLE_MAX: usize = 4096;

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
                ..v1::ListSegments::default()
            })));
        }
        let answers = try_join_all(lookups).await?;
        for (id, answer) in ids.iter().zip(answers) {
            let Answer::Segments(page) = answer else {
                return Err(CompactError::Answer);
            };
            if let Some(segment) = page.segments.first()
                && segment.id == *id
                && is_sparse(segment.live_bytes, segment.data_bytes, live_percent_max)
            {
                sparse.push(*id);
            }
        }
    }
    Ok(sparse)
}

/// The surveys of one mount.
#[derive(Default)]
struct Surveys {
    current: Option<Survey>,
    /// The volume's position when the last one began, and how long its requests have taken.
    position: Option<Position>,
    searched: Duration,
    rests_until: Option<Instant>,
    unreadable: BTreeSet<u64>,
}

impl Surveys {
    /// Begins a survey, unless one is under way or the volume has not changed since the last.
    async fn begin(
        &mut self,
        compactor: &Compactor<'_>,
        live_percent_max: u32,
    ) -> Result<(), CompactError> {
        if self.current.is_some() || self.rests_until.is_some_and(|it| Instant::now() < it) {
            return Ok(());
        }
        let (_, position) = compactor.session.walk(Bytes::new()).await?;
        if self.position.replace(position) != Some(position) {
            let unreadable = self.unreadable.clone();
            self.current = Some(Survey::new(
                compactor.segment_bytes,
                live_percent_max,
                unreadable,
            ));
            self.searched = Duration::ZERO;
        }
        Ok(())
    }

    /// Continues the survey until it has compacted a batch, or the turn is over.
    async fn advance(&mut self, compactor: &Compactor<'_>) -> Result<Compacted, CompactError> {
        let Some(survey) = &mut self.current else {
            return Ok(Compacted::default());
        };
        for _ in 0..SURVEY_REQUESTS {
            if !survey.has_batch() {
                let began = Instant::now();
                survey.search(compactor).await?;
                self.searched += began.elapsed();
            }
        }
        if survey.has_ended() {
            self.current = None;
            self.rests_until = Some(Instant::now() + self.searched * SURVEY_REST_FACTOR);
            return Ok(Compacted::default());
        }
        if !survey.has_batch() {
            return Ok(Compacted::default());
        }
        let done = survey.compact(compactor).await;
        // What has failed is tried again, even if the volume stays as it is.
        let done = done.inspect_err(|_| self.position = None)?;
        let unreadable = done.unreadable.iter().map(|(_, extent, _)| extent.segment);
        self.unreadable.extend(unreadable);
        if !done.unreadable.is_empty() {
            self.position = None;
        }
        while self.unreadable.len() > UNREADABLE_MAX {
            self.unreadable.pop_first();
        }
        Ok(done)
    }
}

impl Upkeep {
    /// Takes turns until the mount ends.
    pub(super) async fn run_compaction(self: Arc<Self>, options: CompactionOptions) {
        let mut sightings = Sightings::new(options.pause);
        let mut surveys = Surveys::default();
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
            let turn = self.compact_some(&options, &mut sightings, &mut surveys, sweeps);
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
        surveys: &mut Surveys,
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
        if !sparse.leased {
            return Ok(Left::Nothing);
        }
        if sweeps {
            self.sweep_inline(&compactor).await;
            surveys.begin(&compactor, options.live_percent_max).await?;
        }
        let mut has_work = sightings.unsettled;
        if !chosen.is_empty() {
            let done = compactor.compact(&chosen).await?;
            self.note_compacted(&done);
            // Each turn costs a pass over the extents: without a pause only as long as there is much to do.
            let only_met = done.segments == 0 && sightings.unsettled;
            let busy = done.moved_bytes > 0 || sightings.unsettled;
            has_work = only_met || urgent && busy;
        }
        let done = surveys.advance(&compactor).await?;
        self.note_compacted(&done);
        Ok(match (has_work, sparse.more || surveys.current.is_some()) {
            (true, _) => Left::Work,
            (false, true) => Left::Search,
            (false, false) => Left::Nothing,
        })
    }

    fn note_compacted(&self, done: &Compacted) {
        if done.written_segments > 0 {
            self.cx.metrics.compacted_bytes.inc_by(done.written_bytes);
            tracing::info!(
                segments = done.segments,
                moved_bytes = done.moved_bytes,
                written_bytes = done.written_bytes,
                "compacted segments"
            );
        }
    }

    /// Moves the inline data that no writer will move, because it has crashed or because the data
    /// is a copy. After an error it is left for the next sweep.
    async fn sweep_inline(&self, compactor: &Compactor<'_>) {
        let is_indexed = self
            .data
            .inline
            .reaches_feature_version(Feature::InlineWrites);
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
