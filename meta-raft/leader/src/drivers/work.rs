//! Goes on with work that was too large for one command: erasures of ranges, removals of trees, counting for quotas.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::{Corruption, query};

use super::{Step, rest};
use crate::Leader;
use crate::hub::VolumeSessions;

/// Any commit may leave an erasure behind, few do: look at most this often.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Runs until dropped.
pub(super) async fn run(leader: Arc<Leader>) {
    loop {
        leader.hub.work_wanted().await;
        // Flags set from here on wake us again, so one look serves all that came before.
        tokio::time::sleep(LOOK_EVERY).await;
        let mut busy = true;
        while busy {
            busy = false;
            // One step per volume and turn, so that a large removal does not hold up other volumes' work.
            for volume in leader.hub.volumes() {
                if !volume.work_wanted.swap(false, Ordering::AcqRel) {
                    continue;
                }
                let began = Instant::now();
                let step = step(&leader, &volume).await.unwrap_or_else(|corruption| {
                    leader.damage.report("erasures and removals", &corruption);
                    Step::Failed
                });
                if step != Step::Idle {
                    volume.work_wanted.store(true, Ordering::Release);
                    busy = true;
                }
                rest(step, began).await;
            }
        }
    }
}

/// One step of the first erasure, one of the first tree removal, and one each of counting for directories and for owners.
async fn step(leader: &Leader, volume: &VolumeSessions) -> Result<Step, Corruption> {
    if leader.records().is_mirror(volume.id) {
        // The source's steps are replayed.
        return Ok(Step::Idle);
    }
    let ops = leader.records().snapshot_view(|view| {
        let mut ops = Vec::new();
        if let Some(Ino(ino)) = query::erases(view, volume.id, Ino(0), 1)?.first().copied() {
            ops.push(Op::EraseStep(v1::EraseStep { ino }));
        }
        if let Some(intent) = query::intents(view, volume.id, 0, 1)?.first() {
            ops.push(Op::RemoveTreeStep(v1::RemoveTreeStep { intent: intent.id }));
        }
        for Ino(directory) in query::quota_walks(view, volume.id)? {
            ops.push(Op::QuotaStep(v1::QuotaStep { directory }));
        }
        Ok::<_, Corruption>(ops)
    })?;
    let mut step = Step::Idle;
    for op in ops {
        step = propose(leader, volume, op).await;
        if step == Step::Failed {
            break;
        }
    }
    Ok(step)
}

async fn propose(leader: &Leader, volume: &VolumeSessions, op: Op) -> Step {
    // An earlier leader may still serve reads to sessions whose lease has not run out.
    volume.caches_known().await;
    match leader.node.propose(volume.id, op).await {
        Ok(reply) if reply.error() == FsError::None => Step::More,
        Ok(reply) => {
            tracing::warn!(volume = leader.records().name(volume.id), error = ?reply.error(), "a background step was rejected");
            Step::Failed
        }
        Err(error) => {
            tracing::debug!(volume = %volume.id, %error, "cannot propose a background step");
            Step::Failed
        }
    }
}
