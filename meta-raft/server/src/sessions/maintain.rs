//! What gc, fsck, compaction and copies ask.

mod check;
mod view;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Ino, SegmentId, VolumeId};
use heliofs_proto::inline::FILES_PER_QUERY;
use heliofs_proto::v1::{self, FsError, maintain::Ask, maintained::Answer, response::Body};
use meta_core::Corruption;
use meta_core::query::{self, Claim, PAGE_MAX};
use meta_core::records::SegmentRecord;
pub use meta_leader::chores::CompactionLease;
use meta_leader::{Failed, gather};

use super::deletions::{self, Shown};
use super::hub::VolumeSessions;
use super::reads::refusal;
use super::{Context, carrying, store_error};
use crate::store::{State, segment_index};

/// Segments looked at for one answer about sparse ones; the next question goes on behind them.
const SEGMENTS_EXAMINED_MAX: usize = 16 * PAGE_MAX;

/// One question lasts at most this long while mounts store what they hold back; clients ask again.
const STORE_WAIT_MAX: Duration = Duration::from_secs(4);

/// Sparse segments in one answer, and how many may be left out of it.
const SPARSE_MAX: usize = 1024;
const EXCEPT_MAX: usize = 4096;

/// Answers at a position that no earlier acknowledged change is missing from.
pub(super) async fn serve(
    ctx: &Context,
    volume: &VolumeSessions,
    session: u64,
    ask: v1::Maintain,
) -> Result<v1::Response, Failed> {
    let Some(ask) = ask.ask else {
        return Ok(refusal(FsError::Invalid));
    };
    if !matches!(ask, Ask::ReadView(_)) {
        ctx.gate.linearizable().await?;
    }
    let (state, id) = (&ctx.state, volume.id);
    let answer = match ask {
        Ask::ListSegments(ask) => Answer::Segments(list_segments(state, id, &ask)?),
        Ask::Surveyed(survey) => {
            state.surveyed(id, &survey, survey.live_percent_max);
            Answer::Segments(v1::SegmentPage::default())
        }
        Ask::CheckSegments(ask) => {
            if ask.ids.len() > PAGE_MAX {
                return Ok(refusal(FsError::Invalid));
            }
            let shown = deletions::shown(ctx, volume);
            let epoch = ctx.position_of(id).epoch;
            let retention = query::retention(&state.view(), id)?;
            let states = ask.ids.iter().map(|segment| {
                let segment = SegmentId(*segment);
                // The records before the queue: what leaves the records enters the queue in the same batch. The other way
                // round a segment that is freed in between would look leaked, and lose its time of grace.
                let claim = state.snapshot_view(|view| query::claim(view, id, segment))?;
                // What is freed and copied nevertheless enters the queue when that is reported.
                let waits = state.missing(id, segment).map_err(store_error)?.is_some()
                    || state.is_former(id, segment)?
                    || state
                        .is_waiting_for_deletion(id, segment)
                        .map_err(store_error)?;
                let claim = match claim {
                    Claim::Unknown if retention.has_abandoned(segment) => Claim::Closed,
                    claim => claim,
                };
                // After the records and the queue, which a load replaces together with this.
                let is_retained = retention.may_need(segment, epoch)
                    || claim == Claim::Closed && state.needs_unqueued(id);
                Ok(match claim {
                    Claim::Live => v1::SegmentState::Live,
                    _ if waits => v1::SegmentState::Deleting,
                    Claim::Open => v1::SegmentState::Open,
                    Claim::Closed if is_retained || is_shown(&shown, id, segment)? => {
                        v1::SegmentState::Deleting
                    }
                    Claim::Closed => v1::SegmentState::Leaked,
                    Claim::Unknown => v1::SegmentState::Unknown,
                } as i32)
            });
            let states = states.collect::<Result<_, Corruption>>()?;
            Answer::States(v1::SegmentStates { states })
        }
        Ask::FindExtents(ask) => {
            let wanted: BTreeSet<SegmentId> = ask.segments.iter().copied().map(SegmentId).collect();
            let from = (Ino(ask.from_ino), ask.from_offset);
            let find = move |state: State| {
                state.snapshot_view(|view| {
                    let mut placed =
                        segment_index::extents_of(view, &view.local(), id, from, &wanted)?;
                    // Nobody reads a keeper's extents.
                    let keepers = query::segments::keepers(view, id)?;
                    placed.extents.retain(|(ino, ..)| !keepers.contains(ino));
                    Ok::<_, Corruption>(placed)
                })
            };
            let mut placed = search(ctx, find).await??;
            if ask.omits_kept
                && state
                    .copy_state(id)
                    .is_some_and(|it| it.kept_inline_bytes > 0)
            {
                let omit = move |state: State| {
                    for found in std::mem::take(&mut placed.extents) {
                        if !state.is_kept(id, &found.2)? {
                            placed.extents.push(found);
                        }
                    }
                    Ok::<_, Corruption>(placed)
                };
                placed = search(ctx, omit).await??;
            }
            let next = placed.next.unwrap_or_default();
            let extents = placed.extents.into_iter();
            let extents = extents.map(|(ino, offset, extent)| v1::PlacedExtent {
                ino: ino.0,
                extent: Some(extent.extent(offset)),
            });
            Answer::Extents(v1::PlacedExtents {
                end: placed.next.is_none(),
                next_ino: next.0.0,
                next_offset: next.1,
                extents: extents.collect(),
            })
        }
        Ask::FindInline(ask) => {
            let find =
                move |state: State| state.snapshot_view(|view| query::find_inline(view, id, &ask));
            Answer::Inline(search(ctx, find).await??)
        }
        Ask::ListInline(ask) => {
            if ask.inos.len() > FILES_PER_QUERY {
                return Ok(refusal(FsError::Invalid));
            }
            let find =
                move |state: State| state.snapshot_view(|view| query::list_inline(view, id, &ask));
            Answer::InlineFiles(search(ctx, find).await??)
        }
        Ask::ReadInline(ask) => {
            if ask.inos.len() > FILES_PER_QUERY {
                return Ok(refusal(FsError::Invalid));
            }
            let find =
                move |state: State| state.snapshot_view(|view| query::read_inline(view, id, &ask));
            Answer::Inline(search(ctx, find).await??)
        }
        Ask::CheckRecords(ask) => {
            if ask.part >= ask.parts.max(1) {
                return Ok(refusal(FsError::Invalid));
            }
            Answer::Records(check::poll(ctx, id, session, ask.parts).await)
        }
        Ask::ListQuotas(ask) => {
            let max = (ask.quotas_max as usize).min(PAGE_MAX);
            let after = (ask.after_kind(), ask.after_id);
            let quotas = state.snapshot_view(|view| query::quotas(view, id, after, max))?;
            Answer::Quotas(v1::QuotaPage {
                end: quotas.len() < max,
                quotas,
            })
        }
        Ask::TakeSparse(ask) => Answer::Sparse(take_sparse(ctx, volume, session, ask).await?),
        Ask::PinView(ask) => match view::pin(ctx, volume, session, ask)? {
            Ok(answer) => answer,
            Err(error) => return Ok(refusal(error)),
        },
        Ask::ReadView(ask) => match view::read(volume, session, ask)? {
            Ok(answer) => answer,
            Err(error) => return Ok(refusal(error)),
        },
        Ask::StoreAll(mut ask) => {
            let mut began_pause = false;
            if ask.keeper != 0 {
                let Some(is_new) = volume.soft().pause_staging(session, ask.keeper) else {
                    return Ok(refusal(FsError::Changed));
                };
                // What an earlier leader has found was true only during its own pause.
                if is_new {
                    (ask.call, ask.sessions) = (0, Vec::new());
                }
                began_pause = is_new;
            }
            let wait = Duration::from_millis(ask.wait_ms.into()).min(STORE_WAIT_MAX);
            let until = Instant::now() + wait;
            Answer::Stored(v1::StoredAll {
                began_pause,
                ..gather::store_for_copy_by(volume, session, &ask, until).await?
            })
        }
    };
    let answer = Some(answer);
    Ok(carrying(Body::Maintained(v1::Maintained { answer })))
}

fn list_segments(
    state: &State,
    volume: VolumeId,
    ask: &v1::ListSegments,
) -> Result<v1::SegmentPage, Corruption> {
    let (after, max) = (
        SegmentId(ask.after),
        (ask.segments_max as usize).min(PAGE_MAX),
    );
    let mut page = v1::SegmentPage::default();
    let found = if ask.live_percent_max == 0 {
        state.snapshot_view(|view| query::segments(view, volume, after, max))?
    } else {
        let found = state.segments_to_examine(volume, (after, max), ask.live_percent_max)?;
        (page.seq, page.only_changed) = (found.seq, found.only_changed);
        found.segments
    };
    let with_dirty = |(segment, record)| v1::Segment {
        dirty: state.is_dirty(volume, segment),
        ..as_segment((segment, record))
    };
    page.end = found.len() < max;
    page.segments = found.into_iter().map(with_dirty).collect();
    Ok(page)
}

/// Whether a reader may be shown records that refer to a segment to which those of now don't.
fn is_shown(shown: &Shown, volume: VolumeId, segment: SegmentId) -> Result<bool, Corruption> {
    match shown {
        Shown::Latest => Ok(false),
        Shown::Pinned(pin) => Ok(query::claim(&pin.view(), volume, segment)? == Claim::Live),
        Shown::Unknown => Ok(true),
    }
}

/// Reads much, on a thread that may block.
async fn search<T: Send + 'static>(
    ctx: &Context,
    read: impl FnOnce(State) -> T + Send + 'static,
) -> Result<T, Corruption> {
    let state = ctx.state.clone();
    let found = tokio::task::spawn_blocking(move || read(state)).await;
    found.map_err(|error| Corruption::Store(format!("the search was aborted: {error}")))
}

async fn take_sparse(
    ctx: &Context,
    volume: &VolumeSessions,
    session: u64,
    ask: v1::TakeSparse,
) -> Result<v1::SparseSegments, Failed> {
    let Some(after) = volume.soft().compaction.take(session, Instant::now()) else {
        return Ok(v1::SparseSegments::default());
    };
    let max = (ask.segments_max as usize).min(SPARSE_MAX);
    if max == 0 {
        return Ok(v1::SparseSegments {
            leased: true,
            ..v1::SparseSegments::default()
        });
    }
    let mut except: HashSet<u64> = ask.except.into_iter().take(EXCEPT_MAX).collect();
    // Compaction reads from the bucket.
    except.extend(ctx.state.dirty_segments(volume.id, usize::MAX));
    let id = volume.id;
    let read = move |state: State| sparse(&state, id, after, max, ask.live_percent_max, &except);
    let (sparse, next) = search(ctx, read).await??;
    volume.soft().compaction.go_on(session, next);
    Ok(sparse)
}

/// The sparsest of the segments behind `after`, and where to go on: at the front when all were seen.
fn sparse(
    state: &State,
    volume: VolumeId,
    mut after: SegmentId,
    max: usize,
    live_percent_max: u32,
    except: &HashSet<u64>,
) -> Result<(v1::SparseSegments, SegmentId), Corruption> {
    let mut sparse = v1::SparseSegments {
        leased: true,
        ..v1::SparseSegments::default()
    };
    // The fullest is last: it is the first to go when there are too many.
    let (mut kept, mut only_changed) = (BTreeMap::new(), false);
    for _ in 0..SEGMENTS_EXAMINED_MAX / PAGE_MAX {
        let page = state.segments_to_examine(volume, (after, PAGE_MAX), live_percent_max)?;
        let whole = page.segments.len() == PAGE_MAX;
        only_changed |= page.only_changed;
        for (id, record) in page.segments {
            after = id;
            sparse.live_bytes = sparse.live_bytes.saturating_add(record.live_bytes);
            let live = u128::from(record.live_bytes) * 100;
            if live > u128::from(record.data_bytes) * u128::from(live_percent_max) {
                continue;
            }
            let dead = record.data_bytes.saturating_sub(record.live_bytes);
            sparse.dead_bytes = sparse.dead_bytes.saturating_add(dead);
            if except.contains(&id.0) {
                continue;
            }
            let permille =
                u128::from(record.live_bytes) * 1000 / u128::from(record.data_bytes.max(1));
            let permille = u32::try_from(permille).unwrap_or(u32::MAX);
            kept.insert((permille, id), as_segment((id, record)));
            if kept.len() > max {
                kept.pop_last();
            }
        }
        if !whole {
            after = SegmentId(0);
            break;
        }
    }
    if only_changed {
        // The segments that were left out are live too.
        sparse.live_bytes = query::counters(&state.view(), volume)?.used_bytes;
    }
    sparse.more = after != SegmentId(0);
    sparse.segments = kept.into_values().collect();
    sparse.segments.sort_unstable_by_key(|segment| segment.id);
    Ok((sparse, after))
}

fn as_segment((id, record): (SegmentId, SegmentRecord)) -> v1::Segment {
    v1::Segment {
        dirty: false,
        id: id.0,
        length: record.length,
        checksum: record.checksum,
        live_bytes: record.live_bytes,
        data_bytes: record.data_bytes,
    }
}
