//! Gives the volumes turns at reaping, erasing ranges, removing trees and counting for quotas.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::limits::{DIRECTORIES_PER_STEP, ENTRIES_PER_STEP, INODES_PER_COMMAND};
use meta_core::{Corruption, View, query};
use tokio::sync::Mutex;

use super::reap::Reaping;
use super::{REST_MAX, Step, rest};
use crate::Leader;
use crate::hub::VolumeSessions;

/// The steps of a tree removal in one turn, and the commands that reap. They share entries of the
/// log, and a client's command may have to wait for all of them.
pub(super) const COMMANDS_AT_ONCE: usize = 4;

// A turn reaps all orphans that the turn before it has made.
const _: () = assert!(ENTRIES_PER_STEP + DIRECTORIES_PER_STEP < INODES_PER_COMMAND);

/// The trees of a volume that take turns. A node can skip the tombstones of only so many removals.
const TREES_AT_ONCE: usize = 8;

/// A volume waits this long before its first turn, so that one look serves many commands.
const GATHER: Duration = Duration::from_millis(20);

/// A turn that takes longer, because it waits for its volume's fence store or clients, continues
/// beside the turns of other volumes.
const TURN_MAX: Duration = Duration::from_millis(250);

/// While nobody else uses the log, the rest after a turn is this much shorter. Reads still need it.
const IDLE_REST_DIVISOR: u32 = 4;

/// Runs until dropped.
pub(crate) async fn run(leader: Arc<Leader>) {
    let queue = Mutex::new(0);
    let mut idle: BTreeMap<u32, (Weak<VolumeSessions>, Cursors)> = BTreeMap::new();
    let (mut busy, mut serving) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        idle.retain(|_, (volume, _)| volume.strong_count() > 0);
        for volume in leader.hub.volumes() {
            let is_wanted = volume.reap_wanted.load(Ordering::Acquire)
                || volume.work_wanted.load(Ordering::Acquire);
            if is_wanted && busy.insert(volume.id.0) {
                let known = idle.remove(&volume.id.0);
                // A volume that was loaded again has other records.
                let known = known.filter(|(of, _)| of.ptr_eq(&Arc::downgrade(&volume)));
                let cursors = known.map(|(_, cursors)| cursors).unwrap_or_default();
                serving.push(serve(&leader, &queue, volume, cursors));
            }
        }
        tokio::select! {
            biased;
            Some((volume, cursors)) = serving.next() => {
                busy.remove(&volume.id.0);
                idle.insert(volume.id.0, (Arc::downgrade(&volume), cursors));
            }
            () = leader.hub.reap_wanted() => {}
            () = leader.hub.work_wanted() => {}
        }
    }
}

/// Takes turns until the volume has no work left, or a step fails.
///
/// `queue` is granted in the order of the requests. It holds the number of commands that all
/// volumes have applied if there were none but this driver's since its last rest.
async fn serve(
    leader: &Leader,
    queue: &Mutex<u64>,
    volume: Arc<VolumeSessions>,
    mut cursors: Cursors,
) -> (Arc<VolumeSessions>, Cursors) {
    tokio::time::sleep(GATHER).await;
    loop {
        let mut expected = queue.lock().await;
        let volumes = leader.hub.volumes();
        if !volumes.iter().any(|it| Arc::ptr_eq(it, &volume)) {
            break;
        }
        let began = Instant::now();
        let turn = Turn {
            leader,
            volume: &volume,
            proposed: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
        };
        let mut taking = pin!(turn.take(&mut cursors));
        let in_time = tokio::time::timeout(TURN_MAX, &mut taking).await;
        let proposed = turn.proposed.load(Ordering::Relaxed);
        if proposed > 0 {
            let applied: u64 = volumes.iter().map(|it| it.soft().seen().seq).sum();
            let is_alone = std::mem::replace(&mut *expected, applied) + proposed == applied;
            let divisor = if is_alone { IDLE_REST_DIVISOR } else { 1 };
            tokio::time::sleep((began.elapsed() / divisor).min(REST_MAX)).await;
        }
        drop(expected);
        let step = match in_time {
            Ok(step) => step,
            Err(_) => taking.await,
        };
        if step != Step::More {
            rest(step, began).await;
            break;
        }
    }
    (volume, cursors)
}

/// One bounded step of each kind of work that a volume has.
pub(super) struct Turn<'a> {
    pub(super) leader: &'a Leader,
    pub(super) volume: &'a VolumeSessions,
    proposed: AtomicU64,
    has_failed: AtomicBool,
}

impl Turn<'_> {
    async fn take(&self, cursors: &mut Cursors) -> Step {
        let volume = self.volume;
        let reaps = volume.reap_wanted.swap(false, Ordering::AcqRel);
        let works = volume.work_wanted.swap(false, Ordering::AcqRel);
        if self.leader.records().is_mirror(volume.id) {
            // The source's steps are replayed.
            *cursors = Cursors::default();
            return Step::Idle;
        }
        let reaping = if reaps {
            Reaping::begin(self)
        } else {
            Ok(Reaping::default())
        };
        let is_behind = reaping.as_ref().is_ok_and(|it| it.is_behind);
        let (reaped, worked) = futures::join!(async { reaping?.run(self).await }, async {
            Ok::<_, Corruption>(works && self.work(cursors, is_behind).await?)
        });
        volume.reaped.notify_waiters();
        let mut step = Step::Idle;
        for (more, wanted, what) in [
            (reaped, &volume.reap_wanted, "orphans"),
            (worked, &volume.work_wanted, "erasures and removals"),
        ] {
            if let Err(corruption) = &more {
                self.leader.damage.report(what, corruption);
                self.has_failed.store(true, Ordering::Relaxed);
            }
            if more != Ok(false) {
                wanted.store(true, Ordering::Release);
                step = Step::More;
            }
        }
        if self.has_failed.load(Ordering::Relaxed) {
            Step::Failed
        } else {
            step
        }
    }

    /// Proposes the steps other than reaps, and returns whether another turn is needed.
    async fn work(
        &self,
        cursors: &mut Cursors,
        reaper_is_behind: bool,
    ) -> Result<bool, Corruption> {
        let mut ops = self
            .leader
            .records()
            .snapshot_view(|view| cursors.steps(view, self.volume.id))?;
        if ops.is_empty() {
            return Ok(false);
        }
        if reaper_is_behind {
            // Otherwise orphans would pile up, and a newly unlinked file would wait behind them.
            ops.retain(|op| !matches!(op, Op::RemoveTreeStep(_)));
        } else {
            cursors.pass_turn();
        }
        // An earlier leader may still serve reads to sessions whose lease has not run out.
        self.volume.caches_known().await;
        let replies = join_all(ops.iter().map(|op| self.propose(op.clone(), &[]))).await;
        for (op, reply) in ops.iter().zip(replies) {
            if reply.is_some_and(|it| it.done) {
                cursors.finished(op);
            }
        }
        Ok(true)
    }

    /// `None`: the command has failed, other than with one of the `harmless` errors.
    pub(super) async fn propose(&self, op: Op, harmless: &[FsError]) -> Option<v1::Reply> {
        let (leader, volume) = (self.leader, self.volume.id);
        self.proposed.fetch_add(1, Ordering::Relaxed);
        match leader.node.propose(volume, op).await {
            Ok(reply) if reply.error() == FsError::None || harmless.contains(&reply.error()) => {
                return Some(reply);
            }
            Ok(reply) => {
                tracing::warn!(volume = leader.records().name(volume), error = ?reply.error(), "a background step was rejected");
            }
            Err(error) => tracing::debug!(%volume, %error, "cannot propose a background step"),
        }
        self.has_failed.store(true, Ordering::Relaxed);
        None
    }
}

/// Where a volume's work stands. A scan from the first record would pass over the tombstones of all
/// earlier steps, which makes the work quadratic.
#[derive(Default)]
struct Cursors {
    /// The inode whose erasure has finished last.
    erased: u64,
    /// The last tree removal that has been looked for. Later ones have higher numbers.
    admitted: u64,
    /// The unfinished ones up to there, in the order of their turns.
    removing: VecDeque<u64>,
    /// The directory whose quota is being counted.
    counting: Option<Ino>,
}

impl Cursors {
    fn steps(&mut self, view: &impl View, volume: VolumeId) -> Result<Vec<Op>, Corruption> {
        let mut ops = Vec::new();
        let mut erasing = query::erases(view, volume, Ino(self.erased), 1)?;
        if erasing.is_empty() && std::mem::take(&mut self.erased) != 0 {
            erasing = query::erases(view, volume, Ino(0), 1)?;
        }
        ops.extend(
            erasing
                .pop()
                .map(|Ino(ino)| Op::EraseStep(v1::EraseStep { ino })),
        );

        let next = self.removing.front().copied();
        // Many trees need only one step.
        let admitted = self.admit(view, volume)?;
        let intents = admitted.into_iter().chain(next.into_iter().cycle());
        for intent in intents.take(COMMANDS_AT_ONCE) {
            ops.push(Op::RemoveTreeStep(v1::RemoveTreeStep { intent }));
        }

        if self.counting.is_none() {
            let walks = query::quota_walks(view, volume)?;
            self.counting = walks.into_iter().find(|it| *it != Ino(0));
        }
        let owners = query::work::counts_owners(view, volume)?.then_some(Ino(0));
        for Ino(directory) in self.counting.into_iter().chain(owners) {
            ops.push(Op::QuotaStep(v1::QuotaStep { directory }));
        }
        Ok(ops)
    }

    /// Lets the next tree removal take turns with the others, if there is room for it.
    fn admit(&mut self, view: &impl View, volume: VolumeId) -> Result<Option<u64>, Corruption> {
        let newest = query::counters(view, volume)?.next_intent.saturating_sub(1);
        if self.removing.len() == TREES_AT_ONCE {
            return Ok(None);
        }
        let found = query::intents(view, volume, self.admitted, 1)?
            .pop()
            .map(|it| it.id);
        self.admitted = found.unwrap_or(self.admitted.max(newest));
        self.removing.extend(found);
        Ok(found)
    }

    fn pass_turn(&mut self) {
        let served = self.removing.pop_front();
        self.removing.extend(served);
    }

    fn finished(&mut self, op: &Op) {
        match op {
            Op::EraseStep(step) => self.erased = step.ino,
            Op::RemoveTreeStep(step) => self.removing.retain(|it| *it != step.intent),
            Op::QuotaStep(step) if step.directory != 0 => self.counting = None,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use meta_core::keys;
    use meta_core::records::{CountersRecord, Record};

    use super::*;

    const VOLUME: VolumeId = VolumeId(1);

    fn records(work: &[Bytes]) -> BTreeMap<Bytes, Bytes> {
        let counters = (keys::counters(VOLUME), CountersRecord::default().encode());
        let work = work.iter().map(|key| (key.clone(), Bytes::new()));
        work.chain([counters]).collect()
    }

    #[test]
    fn the_records_of_a_tree_removal_are_searched_once() {
        let step = |intent| Op::RemoveTreeStep(v1::RemoveTreeStep { intent });
        let both = records(&[1, 2].map(|intent| keys::remove_tree(VOLUME, intent, Ino(9))));
        let mut cursors = Cursors::default();
        assert_eq!(cursors.steps(&both, VOLUME), Ok(vec![step(1)]));
        assert_eq!(
            cursors.steps(&records(&[]), VOLUME),
            Ok(vec![step(1); COMMANDS_AT_ONCE])
        );
        cursors.finished(&step(1));
        assert_eq!(cursors.steps(&both, VOLUME), Ok(vec![step(2)]));
    }

    #[test]
    fn a_small_tree_is_removed_while_a_huge_one_is_unfinished() {
        let step = |intent| Op::RemoveTreeStep(v1::RemoveTreeStep { intent });
        let both = records(&[1, 2].map(|intent| keys::remove_tree(VOLUME, intent, Ino(9))));
        let mut cursors = Cursors::default();
        for turn in [vec![1], vec![2, 1, 1, 1], vec![2; 4], vec![1; 4]] {
            let steps = Vec::from_iter(turn.into_iter().map(step));
            assert_eq!(cursors.steps(&both, VOLUME), Ok(steps));
            cursors.pass_turn();
        }
        cursors.finished(&step(2));
        assert_eq!(cursors.steps(&both, VOLUME), Ok(vec![step(1); 4]));
    }

    #[test]
    fn a_file_that_keeps_getting_erasures_does_not_starve_the_others() {
        let both = records(&[5, 7].map(|ino| keys::erase(VOLUME, Ino(ino))));
        let mut cursors = Cursors::default();
        for ino in [5, 7, 5] {
            let step = Op::EraseStep(v1::EraseStep { ino });
            assert_eq!(cursors.steps(&both, VOLUME), Ok(vec![step.clone()]));
            cursors.finished(&step);
        }
    }
}
