//! After a promotion, puts the inline data and the locations that the mirror has kept back into
//! the files.
//!
//! It does not try the source bucket first, because nobody can tell a slow bucket from a lost one.

use std::collections::BTreeSet;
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

/// Runs until dropped.
pub(super) async fn run(ctx: Context) {
    loop {
        let mut passes = Vec::new();
        for volume in ctx.state.volumes() {
            let id = VolumeId(volume.id);
            let copies = ctx.state.copy_state(id);
            if volume.mirror.is_none() && copies.is_some_and(|it| it.kept_inline_bytes > 0) {
                passes.push(pass(&ctx, id));
            }
        }
        join_all(passes).await;
        next_tick(LOOK_EVERY).await;
    }
}

/// Proposes what one scan finds. The next pass handles what was cloned or cut in the meantime.
async fn pass(ctx: &Context, volume: VolumeId) {
    let (sender, mut commands) = mpsc::channel(1);
    let scanner = ctx.clone();
    // It ends when the receiver is dropped.
    tokio::task::spawn_blocking(move || {
        let state = &scanner.state;
        let scanned = state.kept_segments(volume).and_then(|segments| {
            state.snapshot_view(|view| scan(state, view, volume, &segments, &sender))
        });
        if let Err(found) = scanned {
            scanner.damage.report("kept inline data", &found);
        }
    });
    while let Some(command) = commands.recv().await {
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
            return;
        }
        rest(Step::More, began).await;
    }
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
