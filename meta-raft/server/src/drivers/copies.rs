//! Walks over the segments of a volume that has got a bucket of its own, or was loaded anew, to find what the bucket lacks.

use std::time::{Duration, Instant};

use heliofs_proto::ids::{Position, SegmentId, VolumeId};
use heliofs_proto::tick::next_tick;
use heliofs_proto::v1::{self, local_command::Op};
use meta_core::{Corruption, query};

use super::{Step, rest};
use crate::regions;
use crate::sessions::Context;

/// Segments in one proposal.
const SEGMENTS: usize = 1000;

/// How often volumes are looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Runs until dropped.
pub(super) async fn run(ctx: Context) {
    loop {
        let (began, mut round) = (Instant::now(), Vec::new());
        // One step for each volume, so that a large one does not hold up the others.
        for volume in ctx.state.volumes() {
            let step = step(&ctx, VolumeId(volume.id)).await;
            round.push(step.unwrap_or_else(|found| {
                ctx.damage.report("the segments of a volume", &found);
                Step::Failed
            }));
        }
        if round.contains(&Step::More) {
            rest(Step::More, began).await;
        } else if round.contains(&Step::Failed) {
            rest(Step::Failed, began).await;
        } else {
            next_tick(LOOK_EVERY).await;
        }
    }
}

async fn step(ctx: &Context, volume: VolumeId) -> Result<Step, Corruption> {
    let state = ctx.state.copy_state(volume).unwrap_or_default();
    // A mirror without a bucket of its own waits for its source's copies.
    let shared = regions::source_complete(&ctx.state, &ctx.mirrors, volume);
    let shared = shared.filter(|it| !ctx.state.is_dual(volume) && *it < ctx.position_of(volume));
    let is_copying = match state.on_demand {
        true => state.wanted_segments > 0,
        false => state.is_filling(),
    };
    let own = is_copying.then(|| ctx.state.complete(volume));
    let own = own
        .transpose()
        .map_err(|error| Corruption::Store(error.to_string()))?;
    // Until a first position is complete, every copy is progress.
    let is_first = own == Some(Position::START);
    let copied = u64::from(is_first) * (state.copied_segments + state.walked);
    let progress = own.or(shared).map(|complete| (complete, copied));
    ctx.mirrors.note_copying(volume, progress);
    if state.walk == 0 {
        return Ok(Step::Idle);
    }
    let after = SegmentId(state.walked);
    let found = ctx
        .state
        .snapshot_view(|view| query::segments(view, volume, after, SEGMENTS))?;
    let needed = v1::CopiesNeeded {
        volume: volume.0,
        walk: state.walk,
        last: found.len() < SEGMENTS,
        segments: found.into_iter().map(|(segment, _)| segment.0).collect(),
    };
    if let Err(error) = ctx.proposer.propose_local(Op::CopiesNeeded(needed)).await {
        tracing::debug!(%error, "the scan of the volume's segments is delayed");
        return Ok(Step::Failed);
    }
    Ok(Step::More)
}
