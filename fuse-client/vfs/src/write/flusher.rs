//! What flushes without being asked by a program here: old data, data of closed files whose flush failed, and the oldest when memory runs short.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use heliofs_proto::task::SpawnBoxed;
use tokio::sync::Semaphore;

use crate::deferral::Stage;
use crate::errno::{Errno, FsResult};
use crate::file::inode::{FileState, Inode};
use crate::write::Data;

/// How often it looks for old data, while there are dirty files.
const TICK: Duration = Duration::from_millis(250);

/// Groups of files flushed at once.
const PARALLEL: usize = 8;

/// Files staged at once to free memory.
const RELIEVED: usize = 4;

/// Files in a group at most; they wait for each other.
const GROUP_FILES_MAX: usize = 512;

/// Dirty files beyond which the oldest are flushed whatever their age.
const DIRTY_FILES_MAX: usize = 8192;

/// Longest that somebody waits for a lease to be returned while the bucket takes nothing of this mount; well below the time that
/// operations wait for an answer.
pub(crate) const RECALL_WAIT: Duration = Duration::from_secs(10);

/// First and longest pause between two attempts to store a file's data.
pub(crate) const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The age at which closed files are flushed, given that of the `oldest` dirty file.
///
/// A file that is due takes others along, or a steady writer would leave a small segment at every
/// tick. The youngest stay, because programs often remove or rename a file soon after its close.
fn closed_flush_age(flush_age: Duration, oldest: Duration, is_urgent: bool) -> Duration {
    if is_urgent {
        Duration::ZERO
    } else if oldest >= flush_age {
        flush_age / 2
    } else {
        flush_age
    }
}

/// The background task.
pub(crate) struct Flusher {
    data: Arc<Data>,
    /// One for each group that is being flushed.
    turns: Arc<Semaphore>,
    /// Held while memory is freed by staging.
    relief: Arc<Semaphore>,
}

impl Flusher {
    pub(crate) fn new(data: &Arc<Data>) -> Arc<Self> {
        Arc::new(Self {
            data: data.clone(),
            turns: Arc::new(Semaphore::new(PARALLEL)),
            relief: Arc::new(Semaphore::new(1)),
        })
    }

    /// Runs until the file system stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let stop = self.data.cx.stop.clone();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.data.dirty.next_tick(&mut tick) => {}
                () = self.data.cx.coherence.budget.pressure() => {}
            }
            // Under pressure every write wakes this up, and a look goes through all dirty files: not before something can be done
            // about them. Meanwhile memory can be freed by staging.
            let mut turn = loop {
                self.data.storage.show_kept();
                self.begin_relief();
                tokio::select! {
                    () = stop.cancelled() => return,
                    turn = Arc::clone(&self.turns).acquire_owned() => break turn.ok(),
                    _ = tick.tick() => {}
                }
            };
            let deferral = self.data.outbox.deferral.as_ref();
            let urgent = deferral.filter(|it| it.backlog.take_urgency());
            for inodes in self.data.groups(self.due(urgent.is_some())) {
                // Groups that are held up hold up no others; with all turns taken there is enough to do.
                let another = || Arc::clone(&self.turns).try_acquire_owned().ok();
                let Some(turn) = turn.take().or_else(another) else {
                    urgent.inspect(|it| it.backlog.renew_urgency());
                    break;
                };
                let group = Flushing::new(inodes);
                let flusher = self.clone();
                self.data.cx.runtime.spawn_boxed(async move {
                    flusher.flush_in_background(group).await;
                    drop(turn);
                });
            }
        }
    }

    /// Frees memory by staging, if it runs short and nobody does so already.
    fn begin_relief(self: &Arc<Self>) {
        if self.data.cx.coherence.budget.is_pressed()
            && self.data.storage.stages()
            && let Ok(turn) = Arc::clone(&self.relief).try_acquire_owned()
        {
            let flusher = self.clone();
            self.data.cx.runtime.spawn_boxed(async move {
                flusher.relieve().await;
                drop(turn);
            });
        }
    }

    /// The files to flush now, oldest data first, and how much each holds. `is_urgent`: all closed ones are due.
    fn due(&self, is_urgent: bool) -> Vec<(Arc<Inode>, u64)> {
        let now = Instant::now();
        let flush_age = self.data.cx.options.flush_age;
        let stages = self.data.storage.stages();
        let mut waiting: Vec<(Reverse<Duration>, u64, Arc<Inode>)> = Vec::new();
        for inode in self.data.dirty.lock().values() {
            let state = inode.state();
            if state.flushing {
                continue;
            }
            let age = state.data.since().map_or(flush_age, |since| now - since);
            // What the bucket doesn't take now, or is to take later, can be staged meanwhile.
            let stage = stages && age >= flush_age && self.is_to_be_staged(&state, now);
            let retry = state.data.health.is_due(now);
            let upload = retry && self.is_to_be_uploaded(inode, &state, age);
            if stage || upload {
                waiting.push((Reverse(age), state.data.pieces().memory(), inode.clone()));
            }
        }
        waiting.sort_by_key(|(age, _, inode)| (*age, inode.ino));
        let budget = &self.data.cx.coherence.budget;
        // With a staging folder memory is freed by staging.
        let frees_memory = budget.is_pressed() && !stages;
        let mut excess = if frees_memory { budget.used() / 2 } else { 0 };
        let mut too_many = waiting.len().saturating_sub(DIRTY_FILES_MAX);
        let oldest = waiting.first().map_or(Duration::ZERO, |(age, ..)| age.0);
        let closed_age = closed_flush_age(flush_age, oldest, is_urgent);
        waiting
            .into_iter()
            .filter(|(Reverse(age), bytes, inode)| {
                let pressed = excess > 0 || too_many > 0;
                excess = excess.saturating_sub(*bytes);
                too_many = too_many.saturating_sub(1);
                pressed
                    || *age >= flush_age
                    || *age >= closed_age && inode.state().data.closes().is_closed()
            })
            .map(|(_, bytes, inode)| (inode, bytes))
            .collect()
    }

    /// Whether something would not survive a crash, and it is time to stage it.
    fn is_to_be_staged(&self, state: &FileState, now: Instant) -> bool {
        let flush_age = self.data.cx.options.flush_age;
        state
            .data
            .staged()
            .at()
            .is_none_or(|at| now - at >= flush_age)
            && state.data.is_unsafe()
    }

    /// Whether data of this age is to be stored, whatever its file's flush age says: staged data may wait longer.
    fn is_to_be_uploaded(&self, inode: &Inode, state: &FileState, age: Duration) -> bool {
        let Some(staging) = self.data.storage.staging.as_ref() else {
            return true;
        };
        age >= staging.upload_delay()
            || state.data.is_unsafe() && !self.data.storage.stages()
            // Nobody would ask here before he looks at the file.
            || !self.data.cx.holds_write_lease(inode.ino)
    }

    async fn flush_in_background(self: &Arc<Self>, group: Flushing) {
        let mut inodes = group.0.clone();
        if self.data.storage.stages() {
            for inode in &inodes {
                // What can't be staged is stored.
                self.data.stage(inode, Stage::Private).await;
            }
            let now = Instant::now();
            inodes.retain(|inode| {
                let state = inode.state();
                let age = state
                    .data
                    .since()
                    .map_or(Duration::MAX, |since| now - since);
                state.data.health.is_due(now)
                    && (self.is_to_be_uploaded(inode, &state, age) || state.data.is_unsafe())
            });
        }
        // What somebody is at is left to the next look: others would wait for it.
        inodes.retain(|inode| inode.changing.try_lock().is_ok());
        for inode in &inodes {
            // Small data does not wait for a bucket that fails. Its move finds out when that ends.
            let mut state = inode.state();
            if self.data.uploader.has_failed() || state.data.health.is_retrying() {
                self.data.seal_awaited(inode.ino, &mut state);
            }
        }
        let flushed = self.data.flush_many(&inodes).await;
        for (inode, flushed) in inodes.iter().zip(flushed) {
            let Err(error) = flushed else { continue };
            let health = &mut inode.state().data.health;
            let pause = health.back_off(Instant::now(), RETRY_MIN, RETRY_MAX);
            self.data.cx.log_of(inode.ino, move |path| {
                tracing::warn!(path, %error, ?pause, "cannot flush a file; retrying after a pause");
            });
        }
    }

    /// Memory runs short: stages the oldest data and leaves it to the disk.
    async fn relieve(self: &Arc<Self>) {
        let mut dirty = self.data.all_dirty();
        dirty.sort_by_cached_key(|inode| inode.state().data.since());
        futures::stream::iter(dirty)
            .for_each_concurrent(RELIEVED, |inode| async move {
                let is_pressed = self.data.cx.coherence.budget.is_pressed();
                // What could not be staged is flushed by the flusher.
                if is_pressed && self.data.stage(&inode, Stage::Private).await {
                    inode.release_staged();
                }
            })
            .await;
    }
}

impl Data {
    /// Calls [`groups`] with this volume's limits.
    pub(crate) fn groups(&self, files: Vec<(Arc<Inode>, u64)>) -> Vec<Vec<Arc<Inode>>> {
        groups(
            files,
            self.cx.options.segment_bytes,
            self.inline.inline_bytes_max(),
        )
    }

    pub(crate) fn show_unsaved(&self) {
        let dirty = self.dirty.lock();
        let oldest = dirty
            .values()
            .filter_map(|it| it.state().data.since())
            .min();
        drop(dirty);
        let age = oldest.map_or(0, |since| since.elapsed().as_secs());
        self.cx.metrics.unsaved_oldest_seconds.set(age as i64);
        self.storage.show_kept();
    }

    /// The mount ends and these files' data is not in the bucket: stages it. Returns those of which data is in memory alone.
    pub(crate) async fn left_unstaged(self: &Arc<Self>, inos: Vec<u64>) -> Vec<u64> {
        let mut left = Vec::new();
        let mut staged = 0;
        for ino in inos {
            let inode = self.dirty.lock().get(&ino).cloned();
            if let Some(inode) = &inode
                && (self.stage(inode, Stage::All).await || !inode.state().data.is_unsafe())
            {
                staged += 1;
            } else {
                left.push(ino);
            }
        }
        if staged > 0
            && let Some(staging) = self.storage.staging.as_ref()
        {
            tracing::warn!(
                files = staged,
                directory = %staging.directory().display(),
                "some staged data is not in the bucket yet; the next mount with this cache directory will upload it"
            );
        }
        // What the flusher has stored meanwhile can't be staged.
        left.retain(|ino| self.holds(*ino));
        left
    }

    pub(crate) async fn flush_all(self: &Arc<Self>) -> Vec<u64> {
        if let Err(error) = self.outbox.settled_all(None).await {
            tracing::error!(%error, "cannot confirm that all deferred operations were committed");
        }
        let mut failed = self.flush_files(self.all_dirty()).await;
        // Their programs have been told, and nothing but free space would end a wait for them.
        let dirty = self.dirty.lock();
        failed.retain(|ino| !dirty.get(ino).is_some_and(|it| it.state().is_given_up()));
        failed
    }

    /// Stores what programs here were told is closed. They tell others of it, say by giving up a lock, and these must find it even if this
    /// mount is silent from then on. What fails stays, and the next program that opens it is told.
    pub(crate) async fn store_closed(self: &Arc<Self>) -> FsResult<()> {
        let settled = self.outbox.settled_all(None).await;
        if settled.is_err() {
            tracing::warn!(
                "namespace operations made under a lock are not committed, so the lock's next holder may not see them"
            );
        }
        self.lock_ends();
        let mut closed = self.all_dirty();
        closed.retain(|inode| {
            let state = inode.state();
            state.data.closes().is_held_back() && state.data.is_unsafe()
        });
        // With --writeback the local disk will do, as for fsync. What is lost is so for the flush, too.
        let unstaged = futures::stream::iter(closed).map(|inode| async move {
            (!self.stage(&inode, Stage::Synced).await).then_some(inode)
        });
        let unstaged: Vec<_> = unstaged.buffer_unordered(PARALLEL).collect().await;
        let closed: Vec<_> = unstaged.into_iter().flatten().collect();
        if closed.is_empty() {
            return settled;
        }
        self.seal_all_awaited(&closed);
        let data = self.clone();
        let flush = async move { data.flush_files(closed).await };
        let flush = self.cx.runtime.spawn_boxed(flush);
        match self.storage.while_data_moves(RECALL_WAIT, flush).await {
            Some(Ok(failed)) if failed.is_empty() => settled,
            _ => {
                tracing::warn!(
                    "a file closed under a lock is not stored, so the lock's next holder may not see its data"
                );
                Err(Errno::IO)
            }
        }
    }

    /// Returns the inodes whose data is not stored.
    async fn flush_files(self: &Arc<Self>, files: Vec<Arc<Inode>>) -> Vec<u64> {
        let sized = files.into_iter().map(|inode| {
            let bytes = inode.state().data.pieces().bytes();
            (inode, bytes)
        });
        let mut sized: Vec<_> = sized.collect();
        sized.sort_unstable_by_key(|(inode, _)| inode.ino);
        let failed = futures::stream::iter(self.groups(sized))
            .map(|inodes| async move {
                let flushed = self.flush_many(&inodes).await;
                let outcomes = inodes.iter().zip(flushed);
                let failed = outcomes.filter(|(_, flushed)| flushed.is_err());
                failed.map(|(inode, _)| inode.ino).collect::<Vec<_>>()
            })
            .buffer_unordered(PARALLEL);
        failed.concat().await
    }
}

/// Files that the background is at. However that ends, they can be flushed again after it.
struct Flushing(Vec<Arc<Inode>>);

impl Flushing {
    fn new(inodes: Vec<Arc<Inode>>) -> Self {
        for inode in &inodes {
            inode.state().flushing = true;
        }
        Self(inodes)
    }
}

impl Drop for Flushing {
    fn drop(&mut self) {
        for inode in &self.0 {
            inode.state().flushing = false;
        }
    }
}

/// Cuts a list of files with their bytes into parts that are flushed together. Files that lie in the metadata come first, and wait for
/// no others, since they need no bucket.
fn groups(
    files: Vec<(Arc<Inode>, u64)>,
    segment_bytes: u64,
    inline_bytes_max: u64,
) -> Vec<Vec<Arc<Inode>>> {
    let is_small =
        |(inode, _): &(Arc<Inode>, u64)| !inode.state().needs_the_bucket(inline_bytes_max);
    let (small, others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_small);
    let mut groups: Vec<Vec<Arc<Inode>>> = Vec::new();
    for files in [small, others] {
        let mut left = 0;
        for (inode, bytes) in files {
            match groups.last_mut() {
                Some(group) if left > 0 && group.len() < GROUP_FILES_MAX => group.push(inode),
                _ => {
                    left = segment_bytes;
                    groups.push(vec![inode]);
                }
            }
            left = left.saturating_sub(bytes);
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::buffer::budget::Budget;

    #[test]
    fn what_lies_in_the_metadata_waits_for_no_file_that_needs_the_bucket() {
        let budget = Arc::new(Budget::new(1 << 20));
        let file = |ino, bytes: u64| {
            let inode = Arc::new(Inode::new(ino, budget.clone()));
            inode.state().size_hint = bytes;
            (inode, bytes)
        };
        let files = vec![file(1, 8), file(2, 100), file(3, 100_000), file(4, 5_000)];
        let groups = groups(files, 1 << 20, 4096);
        let inos = groups
            .iter()
            .map(|group| group.iter().map(|inode| inode.ino).collect());
        assert_eq!(inos.collect::<Vec<Vec<u64>>>(), [[1, 2], [3, 4]]);
    }

    #[test]
    fn the_files_of_a_steady_writer_share_flushes_and_none_is_late() {
        let (flush_age, mut ages, mut flushes) = (TICK * 4, Vec::<Duration>::new(), 0);
        for _ in 0..32 {
            ages.iter_mut().for_each(|age| *age += TICK);
            ages.push(Duration::ZERO);
            let due = closed_flush_age(flush_age, ages[0], false);
            flushes += usize::from(ages[0] >= due);
            ages.retain(|age| *age < due);
            assert!(ages[0] < flush_age);
        }
        assert_eq!(flushes, 10);
    }

    #[test]
    fn a_flush_that_panics_leaves_its_files_to_the_next() {
        let inode = Arc::new(Inode::new(7, Arc::new(Budget::new(1))));
        let group = Flushing::new(vec![inode.clone()]);
        assert!(inode.state().flushing);
        let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
            assert!(group.0.is_empty(), "the panic of this test");
        }));
        assert!(panicked.is_err());
        assert!(!inode.state().flushing);
    }
}
