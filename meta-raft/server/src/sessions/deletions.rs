//! The deletion queue's other end: dead segments are leased to sessions, which delete them from the bucket.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Epoch, SegmentId, UnixNanos};
use heliofs_proto::v1::{self, FsError, local_command, log_item::Item};
use meta_core::{Corruption, View, keys, query};
pub use meta_leader::chores::SegmentLeases;
use meta_leader::clock::clock;
use meta_leader::{Failed, Pinned};

use super::Context;
use super::hub::VolumeSessions;
use super::reads::refusal;

/// Segments leased, or reported done, in one request: bounds the entry that removes them.
const SEGMENTS_MAX: usize = 1000;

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
    let storage = ctx.state.volume(volume.id).and_then(|known| known.storage);
    if !ask.storage.is_empty() && storage.is_some_and(|storage| storage.uuid != ask.storage) {
        // Another bucket's dead segments may live in this one.
        return Ok(nothing(ctx, volume));
    }
    if !ask.done.is_empty() {
        let done = v1::DeletionsDone {
            volume: volume.id.0,
            segments: ask.done.clone(),
        };
        let op = Some(local_command::Op::DeletionsDone(done));
        let item = Item::Local(v1::LocalCommand { op });
        ctx.proposer.propose(item).await?;
        volume.soft().deletions.done(&ask.done);
    }
    ctx.gate.linearizable().await?;
    let settings = ctx
        .state
        .snapshot_view(|view| query::settings(view, volume.id))?
        .unwrap_or_default();
    let max = (ask.segments_max as usize).min(SEGMENTS_MAX);
    let leased = volume.soft().deletions.in_the_way();
    let (shown, unknown) = match shown(ctx, volume) {
        Shown::Latest => (None, false),
        Shown::Pinned(pin) => (Some(pin.position()), false),
        Shown::Unknown => (None, true),
    };
    // The bucket of a volume that may be another cluster's by now is not ours to clean, either.
    if unknown || ctx.proposer.fences().shut(volume.id).is_some() {
        return Ok(nothing(ctx, volume));
    }
    // Read before the candidates: what dies in a later one is asked about with an earlier one, and kept.
    let epoch = ctx
        .state
        .head(volume.id)
        .map_or(Epoch(0), |(at, _)| at.epoch);
    let mut candidates = ctx
        .state
        .deletions(
            volume.id,
            shown,
            freed_before(settings.deletion_grace_seconds),
            max + leased,
        )
        .map_err(|error| Failed::Corrupt(Corruption::Store(error.to_string())))?;
    // Their upload would come after the deletion.
    candidates.retain(|segment| !ctx.state.is_dirty(volume.id, *segment));
    let candidates = dead(ctx, volume, candidates)?;
    let segments = volume
        .soft()
        .deletions
        .take(session, candidates, max, Instant::now());
    let waiting = ctx
        .state
        .deletions_waiting(volume.id)
        .saturating_sub(segments.len() as u64);
    Ok(v1::Response {
        body: Some(v1::response::Body::Deletions(v1::Deletions {
            segments,
            waiting,
            epoch: epoch.0,
        })),
        ..Default::default()
    })
}

/// There is nothing to delete for this session.
fn nothing(ctx: &Context, volume: &VolumeSessions) -> v1::Response {
    v1::Response {
        body: Some(v1::response::Body::Deletions(v1::Deletions {
            segments: Vec::new(),
            waiting: ctx.state.deletions_waiting(volume.id),
            epoch: 0,
        })),
        ..Default::default()
    }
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
            "live segments wait for deletion; their objects stay"
        );
    }
    Ok(dead)
}

/// What was freed before this moment may go. By this node's clock, which stamped most of the queue: a volume's own time
/// stands still while nothing changes.
fn freed_before(grace_seconds: u64) -> UnixNanos {
    let then = clock().saturating_sub(Duration::from_secs(grace_seconds));
    UnixNanos(i64::try_from(then.as_nanos()).unwrap_or(i64::MAX))
}
