//! After a promotion, puts the inline data and the locations that the mirror has kept back into
//! the files.
//!
//! It does not try the source bucket first, because nobody can tell a slow bucket from a lost one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::future::join_all;
use heliofs_proto::ids::{Ino, SegmentId, VolumeId};
use heliofs_proto::limits::EXTENTS_PER_RESTORE;
use heliofs_proto::tick::next_tick;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::{Corruption, View, query};
use meta_leader::Node;
use tokio::sync::mpsc;

use super::{Step, rest};
use crate::sessions::Context;
use crate::store::State;

/// Files may be unreadable until a promotion is noticed.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// What a pass depends on.
#[derive(Clone, PartialEq)]
struct Kept {
    bytes: u64,
    /// What is kept in these segments stays until a copier has looked for them.
    unchecked: BTreeSet<SegmentId>,
}

/// Runs until dropped.
pub(super) async fn run(ctx: Context) {
    // The volumes for which a pass has found nothing to do.
    let mut idle = BTreeMap::new();
    loop {
        let mut passes = Vec::new();
        for volume in ctx.state.volumes() {
            let id = VolumeId(volume.id);
            let bytes = ctx
                .state
                .copy_state(id)
                .map_or(0, |it| it.kept_inline_bytes);
            if volume.mirror.is_none() && bytes > 0 {
                passes.push(look(&ctx, id, bytes, idle.remove(&id)));
            }
        }
        idle = join_all(passes).await.into_iter().flatten().collect();
        ctx.mirrors.set_restored(idle.keys().copied().collect());
        next_tick(LOOK_EVERY).await;
    }
}

/// Runs a pass, unless nothing has changed since an `idle` one. Returns what to remember if this
/// one was idle too.
async fn look(
    ctx: &Context,
    volume: VolumeId,
    bytes: u64,
    idle: Option<Kept>,
) -> Option<(VolumeId, Kept)> {
    let unchecked = ctx.state.unchecked_formers(volume);
    let unchecked = unchecked.inspect_err(|it| ctx.damage.report("kept locations", it));
    let kept = Kept {
        bytes,
        unchecked: unchecked.ok()?,
    };
    let is_idle = idle.as_ref() == Some(&kept) || pass(ctx, volume, kept.unchecked.clone()).await;
    is_idle.then_some((volume, kept))
}

/// Proposes what one scan finds. The next pass handles what was cloned or cut in the meantime.
/// Returns whether there was nothing.
async fn pass(ctx: &Context, volume: VolumeId, unchecked: BTreeSet<SegmentId>) -> bool {
    let (sender, mut commands) = mpsc::channel(1);
    let scanner = ctx.clone();
    // It ends when the receiver is dropped.
    let scanned = tokio::task::spawn_blocking(move || {
        let state = &scanner.state;
        let scanned = state.kept_segments(volume).and_then(|segments| {
            state.snapshot_view(|view| scan(state, view, volume, &segments, &unchecked, &sender))
        });
        scanned.inspect_err(|found| scanner.damage.report("kept inline data", found))
    });
    let mut is_idle = true;
    while let Some(command) = commands.recv().await {
        is_idle = false;
        let began = Instant::now();
        let reply = ctx.propose(volume, Op::RestoreInline(command)).await;
        let outcome = reply.map(|reply| reply.error());
        if !matches!(outcome, Ok(FsError::None)) {
            tracing::warn!(
                volume = ctx.state.name(volume),
                ?outcome,
                "cannot restore inline data now; it will be retried"
            );
            rest(Step::Failed, began).await;
            return false;
        }
        rest(Step::More, began).await;
    }
    is_idle && matches!(scanned.await, Ok(Ok(())))
}

/// Sends the commands that restore all extents of `segments`.
///
/// The view must be one snapshot. If no extent in it needs a segment's kept data, no later clone
/// can need it either.
fn scan(
    state: &State,
    view: &impl View,
    volume: VolumeId,
    segments: &BTreeSet<SegmentId>,
    unchecked: &BTreeSet<SegmentId>,
    commands: &mpsc::Sender<v1::RestoreInline>,
) -> Result<(), Corruption> {
    let send = |command| commands.blocking_send(command).is_ok();
    let mut unused = segments.clone();
    let mut next = Some((Ino(0), 0));
    let mut batch = v1::RestoreInline::default();
    while let Some(from) = next {
        if commands.is_closed() {
            return Ok(());
        }
        let page = query::extents_of(view, volume, from, segments)?;
        for (ino, offset, extent) in page.extents {
            for part in state.restorable(volume, ino, offset, &extent)? {
                unused.remove(&SegmentId(part.extent.segment));
                batch.extents.push(part.extent);
                let segment = part.segment.filter(|it| !batch.segments.contains(it));
                batch.segments.extend(segment);
                if batch.extents.len() == EXTENTS_PER_RESTORE && !send(std::mem::take(&mut batch)) {
                    return Ok(());
                }
            }
        }
        next = page.next;
    }
    if !batch.extents.is_empty() && !send(batch) {
        return Ok(());
    }
    // These also contain uploaded data, or restoring would have freed them.
    for segment in unused {
        if !unchecked.is_empty() && state.is_kept_in(volume, segment, unchecked)? {
            continue;
        }
        let command = v1::RestoreInline {
            finished: vec![segment.0],
            ..Default::default()
        };
        if !send(command) {
            break;
        }
    }
    Ok(())
}
