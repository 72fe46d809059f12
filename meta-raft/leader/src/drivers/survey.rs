//! Takes a [survey](crate::survey) while absent sessions hold up the reaper, and gives the reaper
//! the orphans that it covers once those sessions have ended. A failed step is tried again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use heliofs_proto::ids::Ino;
use heliofs_proto::tick::{TICK, next_tick};
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::query::{self, PAGE_MAX};
use meta_core::{Corruption, View, keys};

use crate::Leader;
use crate::hub::{Hub, VolumeSessions};
use crate::volume_state::Wake;

/// With a page of orphans each time, this keeps the reaper busy.
const LOOK_EVERY: Duration = TICK;

/// Bounds the record. A survey with more open orphans does not outlast its leader.
const OPEN_MAX: usize = 1 << 16;

/// Runs until dropped. Volumes take their steps independently, because a proposal may wait for its
/// volume's fence store.
pub(crate) async fn run(leader: Arc<Leader>) {
    let (mut busy, mut steps) = (BTreeSet::<u32>::new(), FuturesUnordered::new());
    let mut next_look = next_tick(LOOK_EVERY).deadline();
    loop {
        tokio::select! {
            biased;
            Some(id) = steps.next() => {
                busy.remove(&id);
            }
            () = tokio::time::sleep_until(next_look) => {
                next_look = next_tick(LOOK_EVERY).deadline();
                for volume in leader.hub.volumes() {
                    if busy.insert(volume.id.0) {
                        steps.push(serve(&leader, volume));
                    }
                }
            }
        }
    }
}

/// Takes one step, and returns the volume's ID.
async fn serve(leader: &Leader, volume: Arc<VolumeSessions>) -> u32 {
    if let Err(corruption) = step(leader, &volume).await {
        leader.damage.report("orphans", &corruption);
    }
    volume.id.0
}

async fn step(leader: &Leader, volume: &VolumeSessions) -> Result<(), Corruption> {
    let (current, is_needed, is_outdated) = {
        let soft = volume.soft();
        let is_needed = soft.has_claims() && !soft.grace.may_reap(Instant::now());
        (
            soft.survey.current.clone(),
            is_needed,
            soft.survey.is_outdated,
        )
    };
    let Some(survey) = current else {
        return if is_needed {
            take(leader, volume).await
        } else {
            Ok(())
        };
    };
    let is_over = is_outdated || !is_needed || sweep(&leader.hub, volume, &survey)?;
    if is_over && record(leader, volume, v1::OrphanSurvey::default()).await {
        volume.soft().survey.withdrawn();
    }
    Ok(())
}

async fn take(leader: &Leader, volume: &VolumeSessions) -> Result<(), Corruption> {
    let records = leader.records();
    let first = records.snapshot_view(|view| query::orphans(view, volume.id, Ino(0), 1))?;
    let (head, retention) = records.snapshot_view(|view| {
        let head = query::head(view, volume.id)?;
        Ok::<_, Corruption>((head, query::retention(view, volume.id)?))
    })?;
    let Some(head) = head.filter(|_| !first.is_empty()) else {
        return Ok(());
    };
    // The records show an orphan before its leases are recalled.
    let seen = tokio::time::timeout(LOOK_EVERY, volume.until_seen(head.position));
    if seen.await.is_err() {
        return Ok(());
    }
    let Some(mut survey) = volume.soft().begin_survey(head.time.0, Instant::now()) else {
        return Ok(());
    };
    survey.clock_set_back = retention.clock_set_back;
    let open = std::mem::take(&mut survey.open);
    for page in open.chunks(PAGE_MAX) {
        records.snapshot_view(|view| {
            for &ino in page {
                let orphan = view.get(&keys::orphan(volume.id, Ino(ino)))?;
                survey.open.extend(orphan.map(|_| ino));
            }
            Ok::<_, Corruption>(())
        })?;
        tokio::task::yield_now().await;
    }
    survey.open.sort_unstable();
    volume.soft().survey.current = Some(survey.clone());
    // A survey that is not recorded is still true for this leader.
    if survey.open.len() <= OPEN_MAX {
        record(leader, volume, survey).await;
    }
    Ok(())
}

/// Clears a page of orphans if the survey's absent sessions have ended. Returns whether the
/// survey is of no further use.
pub(crate) fn sweep(
    hub: &Hub,
    volume: &VolumeSessions,
    survey: &v1::OrphanSurvey,
) -> Result<bool, Corruption> {
    let after = {
        let soft = volume.soft();
        let is_valid = !soft.survey.is_outdated && !survey.absent.iter().any(|it| soft.knows(*it));
        if !is_valid || soft.survey.cleared.len() > PAGE_MAX {
            return Ok(false);
        }
        Ino(soft.survey.swept)
    };
    let records = hub.records();
    let page = records.snapshot_view(|view| query::orphans(view, volume.id, after, PAGE_MAX))?;
    // After a correction of the clock, new orphans would pass for old ones.
    let retention = records.snapshot_view(|view| query::retention(view, volume.id))?;
    if retention.clock_set_back != survey.clock_set_back {
        return Ok(true);
    }
    let mut soft = volume.soft();
    for (ino, orphan) in &page {
        soft.survey.swept = ino.0;
        if orphan.since.0 < survey.before && survey.open.binary_search(&ino.0).is_err() {
            soft.survey.cleared.insert(ino.0);
        }
    }
    hub.wake(volume, Wake::reaper(true));
    Ok(page.len() < PAGE_MAX)
}

/// Returns whether it has committed.
async fn record(leader: &Leader, volume: &VolumeSessions, survey: v1::OrphanSurvey) -> bool {
    let op = Op::Yielded(v1::Yield {
        survey: Some(survey),
        ..Default::default()
    });
    let outcome = leader
        .node
        .propose(volume.id, op)
        .await
        .map(|it| it.error());
    tracing::debug!(volume = %volume.id, ?outcome, "proposed a survey of orphans");
    matches!(outcome, Ok(FsError::None))
}
