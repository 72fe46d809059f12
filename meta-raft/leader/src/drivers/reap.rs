//! Reaps orphans that nobody has open.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures::future::join_all;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::{Corruption, query};

use super::{Step, rest};
use crate::hub::VolumeSessions;
use crate::soft::Wake;
use crate::{Leader, reads};

/// Orphans with a Reap under way at once: they share an entry of the log. Small enough that one group of steps, each with
/// hundreds of records, does not hold up the apply task for long.
const UNDER_WAY_MAX: usize = 16;

/// Orphan records that one step of a search looks at.
const PAGE: usize = 512;

/// After a first orphan the reaper waits this long for others: they share the entries of the log.
const GATHER: Duration = Duration::from_millis(20);

/// A search reads its page again after this time, since the volume may have been destroyed.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub(super) async fn run(leader: Arc<Leader>) {
    loop {
        leader.hub.reap_wanted().await;
        tokio::time::sleep(GATHER).await;
        let mut failed = Vec::new();
        for volume in leader.hub.volumes() {
            if volume.reap_wanted.swap(false, Ordering::AcqRel)
                && serve(&leader, &volume).await == Step::Failed
            {
                failed.push(volume);
            }
        }
        if !failed.is_empty() {
            rest(Step::Failed, Instant::now()).await;
            for volume in failed {
                leader.hub.wake(&volume, Wake::reaper(true));
            }
        }
    }
}

/// Reaps what can be reaped now.
async fn serve(leader: &Leader, volume: &VolumeSessions) -> Step {
    if leader.records().is_mirror(volume.id) {
        // The source reaps.
        return Step::Idle;
    }
    if volume.soft().rests(Instant::now()) {
        // The expiry driver wakes us when the rest is over.
        return Step::Idle;
    }
    loop {
        let inos = match candidates(leader, volume).await {
            Ok(inos) if inos.is_empty() => return Step::Idle,
            Ok(inos) => inos,
            Err(corruption) => {
                leader.damage.report("orphans", &corruption);
                return Step::Failed;
            }
        };
        let began = Instant::now();
        let steps = join_all(inos.iter().map(|ino| reap(leader, volume, *ino))).await;
        if steps.contains(&Step::Failed) {
            return Step::Failed;
        }
        rest(Step::More, began).await;
    }
}

/// Some orphans that nobody holds; from now on nobody can open them. None: there are no others.
async fn candidates(leader: &Leader, volume: &VolumeSessions) -> Result<Vec<u64>, Corruption> {
    loop {
        let after = {
            let mut soft = volume.soft();
            let inos = soft.begin_reaps(UNDER_WAY_MAX, Instant::now());
            match soft.orphan_search() {
                Some(after) if inos.is_empty() => after,
                _ => return Ok(inos),
            }
        };
        let (page, position) = leader.records().snapshot_view(|view| {
            let page = query::orphans(view, volume.id, Ino(after), PAGE)?;
            Ok::<_, Corruption>((page, reads::position(view, volume.id)?))
        })?;
        // The record of a new unnamed file is visible before its creator's open is registered.
        if let Some(position) = position {
            let caught_up = volume.until_seen(position);
            if tokio::time::timeout(CATCH_UP_MAX, caught_up).await.is_err() {
                continue;
            }
        }
        let more = page.len() == PAGE;
        let inos = page.into_iter().map(|(ino, _)| ino.0);
        volume.soft().orphans_found(inos, more);
    }
}

/// One step for one orphan.
async fn reap(leader: &Leader, volume: &VolumeSessions, ino: u64) -> Step {
    let op = Op::Reap(v1::Reap { ino });
    let step = match leader.node.propose(volume.id, op).await {
        Ok(reply) if reply.error() == FsError::None && reply.done => {
            volume.soft().end_reap(ino);
            return Step::More;
        }
        Ok(reply) if reply.error() == FsError::None => Step::More,
        // An unnamed file was linked before the reap was applied.
        Ok(reply) if reply.error() == FsError::Invalid => {
            volume.soft().end_reap(ino);
            return Step::More;
        }
        Ok(reply) => {
            tracing::warn!(volume = leader.records().name(volume.id), ino, error = ?reply.error(), "the removal of an orphaned inode was rejected");
            Step::Failed
        }
        Err(error) => {
            tracing::debug!(volume = %volume.id, ino, %error, "cannot propose the removal of an orphaned inode");
            Step::Failed
        }
    };
    // It stays unopenable: part of it may be gone.
    volume.soft().reap_again(ino);
    step
}
