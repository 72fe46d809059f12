//! The deletion queue's other end: dead segments are leased to sessions, which delete them from the bucket.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Epoch, SegmentId, UnixNanos, VolumeId};
use heliofs_proto::v1::{self, FsError, local_command::Op, response};
use meta_core::{Corruption, View, keys, query};
pub use meta_leader::chores::SegmentLeases;
use meta_leader::{Failed, Pinned};

use super::hub::VolumeSessions;
use super::reads::refusal;
use super::{Context, carrying, store_error};
use crate::regions;

/// Segments leased, or reported done, in one request: bounds the entry that removes them.
const SEGMENTS_MAX: usize = 1000;

/// A client with background jobs asks every 10 seconds.
const NEGLECTED_AFTER: Duration = Duration::from_secs(30);

/// Takes reports of what is deleted, then leases more.
pub(super) async fn serve(
    ctx: &Context,
    volume: &VolumeSessions,
    session: u64,
    ask: v1::TakeDeletions,
) -> Result<v1::Response, Failed> {
    if ask.done.len() > SEGMENTS_MAX {
        return Ok(refusal(FsError::Invalid));
    }
    volume.soft().deleter_seen = Some(Instant::now());
    let (state, id) = (&ctx.state, volume.id);
    let nothing = || Ok(to_delete(ctx, id, Vec::new(), Epoch(0)));
    let storage = state.volume(id).and_then(|known| known.storage);
    if !ask.storage.is_empty() && storage.is_some_and(|storage| storage.uuid != ask.storage) {
        // Another bucket's dead segments may live in this one.
        return nothing();
    }
    if !ask.done.is_empty() {
        let done = v1::DeletionsDone {
            volume: id.0,
            segments: ask.done.clone(),
        };
        ctx.proposer.propose_local(Op::DeletionsDone(done)).await?;
        volume.soft().deletions.done(&ask.done);
    }
    ctx.gate.linearizable_for_poll().await?;
    let settings = state.snapshot_view(|view| query::settings(view, id))?;
    let grace_seconds = settings.unwrap_or_default().deletion_grace_seconds;
    let max = (ask.segments_max as usize).min(SEGMENTS_MAX);
    let leased = volume.soft().deletions.in_the_way();
    let shown = match shown(ctx, volume) {
        Shown::Latest => None,
        Shown::Pinned(pin) => Some(pin.position()),
        Shown::Unknown => return nothing(),
    };
    // The bucket of a volume that may be another cluster's by now is not ours to clean, either.
    if ctx.proposer.fences().shut(id).is_some() {
        return nothing();
    }
    if state
        .volume(id)
        .is_some_and(|it| regions::has_second_keeper(ctx, &it))
    {
        return nothing();
    }
    // Read before the candidates: what dies in a later one is asked about with an earlier one, and kept.
    let epoch = state.position(id).map_or(Epoch(0), |at| at.epoch);
    let queued = state.deletions(id, shown, freed_before(ctx, grace_seconds), max + leased);
    let mut candidates = queued.map_err(store_error)?;
    // Their upload would come after the deletion.
    candidates.retain(|segment| !state.is_dirty(id, *segment));
    let candidates = dead(ctx, volume, candidates)?;
    let segments = volume
        .soft()
        .deletions
        .take(session, candidates, max, Instant::now());
    Ok(to_delete(ctx, id, segments, epoch))
}

/// Whether this leader has objects that are due for deletion, and no client that asks for them.
pub(crate) fn is_neglected(ctx: &Context, id: VolumeId) -> Result<bool, Corruption> {
    let state = &ctx.state;
    if state.deletions_waiting(id) == 0 || state.is_mirror(id) {
        return Ok(false);
    }
    let volume = ctx.hub.volume(id)?;
    if volume.is_none_or(|it| it.soft().without_deleter(Instant::now()) < NEGLECTED_AFTER) {
        return Ok(false);
    }
    let settings = state.snapshot_view(|view| query::settings(view, id))?;
    let freed_before = freed_before(ctx, settings.unwrap_or_default().deletion_grace_seconds);
    let due = state.deletions(id, None, freed_before, 1);
    Ok(!due.map_err(store_error)?.is_empty())
}

/// The response that gives a session these segments to delete.
fn to_delete(ctx: &Context, volume: VolumeId, segments: Vec<u64>, epoch: Epoch) -> v1::Response {
    let queued = ctx.state.deletions_waiting(volume);
    carrying(response::Body::Deletions(v1::Deletions {
        waiting: queued.saturating_sub(segments.len() as u64),
        segments,
        epoch: epoch.0,
    }))
}

/// The oldest records that readers of a volume are shown.
pub(super) enum Shown {
    /// Those that are applied.
    Latest,
    /// Somebody is shown an older position: perhaps one of before the volume was loaded anew, so that what it refers to is neither
    /// in the records nor in the deletion queue.
    Pinned(Arc<dyn Pinned>),
    /// After a change of leader somebody may be shown what is not known here yet.
    Unknown,
}

/// What the volume's readers are shown.
pub(super) fn shown(ctx: &Context, volume: &VolumeSessions) -> Shown {
    if ctx.state.is_on_demand(volume.id) {
        return Shown::Latest;
    }
    match volume.soft().pin() {
        Some(pin) => Shown::Pinned(pin),
        None if ctx.state.is_dual(volume.id) && ctx.state.is_mirror(volume.id) => Shown::Unknown,
        None => Shown::Latest,
    }
}

/// Those of which the records know nothing: whatever went wrong before, an object that a file needs is not handed out.
fn dead(
    ctx: &Context,
    volume: &VolumeSessions,
    candidates: Vec<SegmentId>,
) -> Result<Vec<u64>, Failed> {
    let (mut dead, mut living) = (Vec::with_capacity(candidates.len()), Vec::new());
    ctx.state.snapshot_view(|view| {
        for segment in candidates {
            match view.get(&keys::segment(volume.id, segment))? {
                None => dead.push(segment.0),
                Some(_) => living.push(segment.0),
            }
        }
        Ok::<_, Corruption>(())
    })?;
    if !living.is_empty() {
        tracing::error!(
            volume = ctx.state.name(volume.id),
            segments = ?living,
            "live segments are queued for deletion; their objects are kept"
        );
    }
    Ok(dead)
}

/// What was freed before this moment may go.
fn freed_before(ctx: &Context, grace_seconds: u64) -> UnixNanos {
    ctx.state.clock().expiry(Duration::from_secs(grace_seconds))
}
