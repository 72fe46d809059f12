//! What the tasks of one backup share, and how they start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use blockstore::{AgeKey, StoreError};
use heliofs_proto::ids::{Epoch, Position, VolumeId};
use heliofs_proto::v1::mirror_backup_change::Change as SetChange;
use heliofs_proto::v1::{self, retain::Change};
use meta_core::query;
use meta_leader::clock::now;
use meta_server::backup::{Cursor, CursorError, Source};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Job, Term, catalog, drill, mirror, revocations, ship, upkeep};
use crate::archive::Archive;
use crate::catalog::Contents;
use crate::error::{Error, Result};
use crate::index::{Index, Name, Point, Window};
use crate::sets;

/// The work that can fail by itself, the most serious first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Upload,
    Checkpoint,
    Upkeep,
}

/// The status of a backup. It outlives the attempts to write it.
pub(super) struct Progress {
    source: Source,
    volume: VolumeId,
    epoch: Epoch,
    set: Option<i64>,
    name: String,
    state: Mutex<(v1::BackupProgress, BTreeMap<Activity, String>)>,
    /// Whether the log already says that the bucket rejects deletions.
    has_warned: AtomicBool,
    /// Whether the retention clock was set to the end of an inherited backup. Doing that in every
    /// attempt would hold the clock there while the bucket is full.
    has_doubted: AtomicBool,
}

impl Progress {
    pub(super) fn new(term: &Term, job: &Job) -> Self {
        let progress = Self {
            source: term.source.clone(),
            volume: job.volume,
            epoch: job.epoch,
            set: job.set,
            name: job.name.clone(),
            state: Mutex::default(),
            has_warned: AtomicBool::new(false),
            has_doubted: AtomicBool::new(false),
        };
        progress.update(|it| it.started = now());
        progress
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut v1::BackupProgress)) {
        let (progress, problems) = &mut *self.state.lock();
        change(progress);
        progress.problem = problems.values().next().cloned().unwrap_or_default();
        progress.is_full = StoreError::tells_of_no_space(&progress.problem);
        if !self.has_ended() {
            (self.source).publish_in(self.volume, self.epoch, progress.clone());
        }
    }

    /// Whether it is that of a set which is no longer open.
    pub(super) fn has_ended(&self) -> bool {
        self.set.is_some() && self.set != self.source.node().state.open_set(self.volume)
    }

    /// The last position that can be restored, and until when it was the volume's last.
    pub(super) fn recovery_point(&self) -> Option<v1::Moment> {
        let progress = &self.state.lock().0;
        let position = progress.uploaded?.into();
        Some(
            Point {
                position,
                time: progress.recovery_point,
            }
            .into(),
        )
    }

    pub(super) fn uploaded(&self) -> Option<Position> {
        self.state.lock().0.uploaded.map(Position::from)
    }

    /// Logs only the first failure, because an outage lasts for many attempts.
    pub(super) fn failed(&self, activity: Activity, error: &Error) {
        let before = self.state.lock().1.insert(activity, error.to_string());
        if before.is_none() {
            let volume = &self.name;
            tracing::warn!(volume, %error, "cannot keep the volume's backup up to date; retrying");
        }
        self.update(|_| {});
    }

    /// The outcome of a cleanup, or `None` if the bucket has rejected it. An immutable bucket does
    /// that until a file's retention ends, which costs space but leaves the backup sound.
    pub(super) fn unless_rejected<T>(&self, outcome: Result<T>) -> Result<Option<T>> {
        match outcome {
            Err(Error::Store(error @ StoreError::Denied { .. })) => {
                if !self.has_warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        volume = self.name,
                        %error,
                        "old files of the backup stay until the bucket lets them be deleted, \
                         including catalogs that a revoked token or a former passphrase opens; \
                         unless it is immutable, allow the nodes to delete objects"
                    );
                }
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    pub(super) fn succeeded(&self, activity: Activity) {
        let before = self.state.lock().1.remove(&activity);
        if before.is_some() {
            tracing::info!(volume = self.name, "the volume's backup works again");
            self.update(|_| {});
        }
    }
}

/// One attempt at writing a backup. It ends when the log or the catalog cannot be stored.
pub(super) struct Writer<'a> {
    pub(super) term: &'a Term,
    pub(super) job: &'a Job,
    pub(super) progress: &'a Progress,
    pub(super) archive: Archive,
    /// The public key for the pieces.
    pub(super) key: Option<Arc<AgeKey>>,
    index: Mutex<Index>,
    /// The last position whose log was stored, and a time before which no later one was committed.
    shipped: Mutex<(Position, i64)>,
    /// It moves here, then in the catalog, and then in the volume's retention.
    pub(super) horizon: Mutex<Point>,
    /// The marks of histories that a forced promotion has left. The volume never had them.
    pub(super) abandoned_marks: Mutex<Vec<v1::Moment>>,
    /// Commands since the last checkpoint began.
    pub(super) commands: AtomicU64,
    /// The node's count of changed records at that time. Their number decides how long a replay takes.
    pub(super) changed_records: AtomicU64,
    /// A file is damaged, so later moments need a new base.
    pub(super) is_damaged: AtomicBool,
    /// Wakes the task that takes checkpoints.
    pub(super) needs_upkeep: Notify,
    pub(super) catalog: tokio::sync::Mutex<catalog::Written>,
}

impl<'a> Writer<'a> {
    /// Runs until it fails.
    pub(super) async fn run(
        term: &'a Term,
        job: &'a Job,
        recipient: &str,
        progress: &'a Progress,
    ) -> Result {
        let key = Some(recipient).filter(|it| !it.is_empty());
        let key = key.map(AgeKey::from_text).transpose()?.map(Arc::new);
        let archive = job.open(job.storage()).await?;
        let index = archive.list().await?;
        // The catalog of a newer state must not be replaced.
        let revoked = revocations::repeat(term, &archive, &index).await?;
        term.revoked.lock().inherit(revoked);
        term.expect_current(job, &archive, &index).await?;
        let version = index.catalogs().next_back().unwrap_or_default();
        // A new cluster may have had a wrong clock from its start, and an outage must not use up the
        // retention period.
        if let Some(inherited) = index.newest().filter(|it| it.position.epoch < job.epoch)
            && !progress.has_doubted.load(Ordering::Relaxed)
        {
            let doubted = term.source.doubt_time_since(inherited.time);
            doubted.await.map_err(Error::local)?;
            progress.has_doubted.store(true, Ordering::Relaxed);
        }
        let writer = Self {
            term,
            job,
            progress,
            archive,
            key,
            index: Mutex::new(index),
            shipped: Mutex::default(),
            horizon: Mutex::default(),
            abandoned_marks: Mutex::default(),
            commands: AtomicU64::new(0),
            changed_records: AtomicU64::new(term.source.node().state.changed_records(job.volume)),
            is_damaged: AtomicBool::new(false),
            needs_upkeep: Notify::new(),
            catalog: tokio::sync::Mutex::new(catalog::Written::after(version)),
        };
        writer.take_over().await?;
        let failed = writer.work().await;
        if progress.has_ended() {
            let backup = term.source.node().state.mirror_backup(job.volume);
            return match backup.filter(v1::MirrorBackup::is_on) {
                Some(_) => catalog::conclude(&writer).await,
                None => Ok(()),
            };
        }
        // A full bucket needs the space that expired objects take.
        if matches!(failed, Err(Error::Store(_)))
            && let Err(error) = upkeep::release_unannounced(&writer).await
        {
            tracing::debug!(volume = job.name, %error, "cannot release expired objects");
        }
        failed
    }

    async fn work(&self) -> Result {
        // Only a backup that can be written retains objects. Otherwise a volume whose nodes never
        // reach the bucket would never free any space.
        if let Some(set) = self.job.set {
            mirror::open(self)?;
            sets::mark(self.archive.bucket(), set).await?;
        }
        catalog::publish(self).await?;
        if self.retention()?.horizon.is_none() {
            self.retain(Change::Begin(true)).await?;
        }
        let cursor = self.resume().await?;
        tokio::select! {
            failed = ship::run(self, cursor) => failed,
            failed = self.unless_ended(catalog::run(self)) => failed,
            failed = self.unless_ended(catalog::watch_for_twin(self)) => failed,
            never = upkeep::run(self) => match never {},
            never = drill::run(self) => match never {},
        }
    }

    /// The end of a set must not stop the upload of its last entries.
    async fn unless_ended(&self, task: impl Future<Output = Result>) -> Result {
        let failed = task.await;
        if self.progress.has_ended() {
            return std::future::pending().await;
        }
        failed
    }

    /// Learns what the previous writer has released and promised, before its catalog is replaced.
    async fn take_over(&self) -> Result {
        let contents = match self.archive.contents().await {
            Ok(contents) => contents,
            Err(Error::Absent(_)) => return Ok(()),
            Err(damage @ Error::Damaged { .. }) => return drill::damaged(self, &damage).await,
            Err(error) => return Err(error),
        };
        self.index.lock().clone_from(&contents.index);
        // The volume may have been loaded from a dump with an older horizon.
        *self.horizon.lock() = contents.horizon();
        let head = query::head(&self.term.source.node().state.view(), self.job.volume)?;
        let (epochs, own) = (
            head.map(|it| it.epochs).unwrap_or_default(),
            self.retention()?.marks,
        );
        let mut marks = contents.retention().marks;
        marks.retain(|it| !own.contains(it) && query::abandoned_at(&epochs, it.at()).is_some());
        *self.abandoned_marks.lock() = marks;
        self.expect_complete(&contents).await
    }

    /// Reports the files that a catalog names and the bucket lacks.
    pub(super) async fn expect_complete(&self, contents: &Contents) -> Result {
        let problems = contents.lost();
        if problems.is_empty() {
            return Ok(());
        }
        let latest = contents.windows().last().map(|window| window.last);
        drill::damaged(self, &Error::Damaged { problems, latest }).await
    }

    /// Continues the log where the bucket ends, or else from now on.
    async fn resume(&self) -> Result<Cursor> {
        let (source, volume) = (&self.term.source, self.job.volume);
        let tip = self.windows().pop().map(|window| window.last);
        let tip = tip.filter(|tip| tip.position.epoch == self.job.epoch);
        let cursor = match source.cursor(volume, tip.map(|tip| tip.position)) {
            Err(CursorError::Trimmed(after)) => {
                let volume = &self.job.name;
                tracing::warn!(volume, %after, "the log was trimmed, so the backup has a gap");
                source.cursor(self.job.volume, None)
            }
            opened => opened,
        };
        let cursor = cursor.map_err(Error::local)?;
        let known = tip.filter(|tip| tip.position == cursor.position());
        self.ship(cursor.position(), known.map_or(0, |tip| tip.time));
        Ok(cursor)
    }

    pub(super) fn head(&self) -> Position {
        let head = self.term.source.node().state.head(self.job.volume);
        head.map_or(Position::START, |head| head.0)
    }

    pub(super) fn retention(&self) -> Result<v1::Retention> {
        if self.job.set.is_some() {
            return Ok(mirror::open(self)?.retention());
        }
        self.term
            .source
            .retention(self.job.volume)
            .map_err(Error::local)
    }

    pub(super) async fn retain(&self, change: Change) -> Result {
        let retained = self.term.source.retain(self.job.volume, change);
        retained.await.map_err(Error::local)
    }

    /// Where the horizon may move, if moments are kept for `period`.
    pub(super) fn expired_up_to(&self, index: &Index, period: Duration) -> Result<Option<Point>> {
        let time = self.term.source.expiry(period);
        match self.job.set {
            Some(_) => mirror::horizon_at(self, time),
            None => Ok(index.horizon_at(time)),
        }
    }

    /// Releases the objects that were freed up to `to`.
    pub(super) async fn advance(&self, to: Point) -> Result {
        match self.job.set {
            Some(_) => mirror::change(self.term, self.job, SetChange::Advance(to.into())).await,
            None => self.retain(Change::Advance(to.into())).await,
        }
    }

    /// Why the backup cannot advance although its bucket works.
    pub(super) fn lacks_objects(&self) -> Error {
        Error::local(match self.job.set {
            Some(_) => {
                "the replica bucket lacks objects: run `heliofs mirror worker`, and see `heliofs mirror status`"
            }
            None => "proxies with writeback have not uploaded their data",
        })
    }

    /// The later of the volume's horizon and the one that is being announced.
    pub(super) fn horizon(&self) -> Point {
        let recorded = self.retention().ok().and_then(|it| it.horizon);
        let recorded = recorded.as_ref().map(Point::from).unwrap_or_default();
        recorded.max(*self.horizon.lock())
    }

    pub(super) fn index(&self) -> Index {
        self.index.lock().clone()
    }

    pub(super) fn windows(&self) -> Vec<Window> {
        let horizon = self.horizon();
        self.index.lock().windows(horizon)
    }

    /// Whether a checkpoint leads to the end of the stored log, or lies beyond it.
    pub(super) fn has_base(&self) -> bool {
        let shipped = self.shipped.lock().0;
        let last = self.windows().pop();
        last.is_some_and(|window| window.last.position >= shipped)
    }

    /// Notes that the log is stored up to `position`, and that no later entry precedes `time`.
    pub(super) fn ship(&self, position: Position, time: i64) {
        *self.shipped.lock() = (position, time);
        self.show();
    }

    pub(super) async fn write(&self, name: Name, body: &impl prost::Message) -> Result {
        if self.job.set.is_some() {
            let backup = self.term.source.node().state.mirror_backup(self.job.volume);
            // Entries were checked when they were read.
            if !(matches!(name, Name::Log { .. }) && backup.is_some_and(|it| it.is_on())) {
                mirror::open(self)?;
            }
        }
        let bytes = self.archive.write(name, body).await?;
        self.index.lock().0.insert(name, bytes);
        Ok(())
    }

    /// Returns whether all files are gone. It stops at the first rejection, so name the oldest
    /// first: an immutable bucket releases them first. The next listing shows what is left.
    pub(super) async fn delete(&self, names: &[Name]) -> Result<bool> {
        let deleted = self.archive.delete(names).await;
        if self.progress.unless_rejected(deleted)?.is_none() {
            return Ok(false);
        }
        let mut index = self.index.lock();
        for name in names {
            index.0.remove(name);
        }
        Ok(true)
    }

    /// Lets listings skip the files that were deleted.
    pub(super) async fn record_floor(&self) -> Result {
        // The log may lag behind every checkpoint. A file enters the index before this position
        // passes it, so the order of these two reads misses none.
        let next = self.shipped.lock().0;
        let oldest = self.index.lock().oldest().map_or(next, |it| it.min(next));
        let recorded = self.archive.record_floor(oldest).await;
        self.progress.unless_rejected(recorded).map(drop)
    }

    /// Lists the bucket, so that files that somebody else has deleted are noticed.
    pub(super) async fn list(&self) -> Result<Index> {
        let before = self.index();
        let mut listed = self.archive.list().await?;
        let mut index = self.index.lock();
        // The other tasks have written and deleted files meanwhile.
        let written = index.0.iter().filter(|it| !before.0.contains_key(it.0));
        listed.0.extend(written);
        listed
            .0
            .retain(|it, _| index.0.contains_key(it) || !before.0.contains_key(it));
        index.clone_from(&listed);
        Ok(listed)
    }

    /// Publishes what can be restored now.
    pub(super) fn show(&self) {
        let (windows, bytes) = (self.windows(), self.index.lock().bytes());
        let (shipped, until) = *self.shipped.lock();
        let last = windows.last().map(|window| window.last);
        self.progress.update(|progress| {
            progress.recovery_point = match last {
                // A time in the future is from a clock that was wrong.
                Some(last) if last.position == shipped && (1..=now()).contains(&until) => until,
                other => other.map_or(0, |last| last.time.min(now())),
            };
            progress.uploaded = last.map(|last| last.position.into());
            progress.windows = windows.iter().map(Into::into).collect();
            progress.bytes = bytes;
        });
    }
}
