//! Writes the backups of all volumes and watches their lineage while this node leads.
//!
//! - `writer`: what the tasks of one backup share
//! - `ship`: uploads the log; `checkpoint`: uploads all records; `catalog`: keeps the catalog current
//! - `upkeep`: moves the horizon, and merges and expires files
//! - `mirror`: what differs for the backup that a mirror keeps, and the expiry of its sets
//! - `drill`: verifies on a schedule; `turns`: which volume verifies or takes a checkpoint next
//! - `watch`: demotes a volume that is behind or succeeded; `revocations`: repeats forgotten ones

mod catalog;
mod checkpoint;
mod drill;
mod mirror;
mod revocations;
mod ship;
mod turns;
mod upkeep;
mod watch;
mod writer;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::{Epoch, VolumeId};
use heliofs_proto::v1::{self, StorageConfig, retain::Change};
use meta_server::backup::Source;
use parking_lot::Mutex;
use tokio::sync::watch::Receiver;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use self::revocations::Revoked;
use self::turns::Turns;
use self::writer::Writer;
use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::index::Index;
use crate::lineage::evidence;

/// How often a leader looks for a successor by default. Each check is one or two GETs per bucket.
pub const CHECK_EVERY: Duration = Duration::from_secs(5);

/// How often settings are compared with those in use. An operator's request does not wait for it.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The first and the longest wait after a failure.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));

/// How long a source that has handed its volume over, or a set that has ended, goes on uploading.
const HANDOVER_GRACE: Duration = Duration::from_secs(2);

/// Runs until `cancel`. Errors are published in each backup's status, and the work is retried.
pub async fn run(source: Source, cancel: CancellationToken) {
    run_checking(source, CHECK_EVERY, cancel).await;
}

/// As [`run`], with this time between two checks for a successor. Call it right after the node's
/// start: its disk may be an old one, so sessions wait for the first check from then on.
pub fn run_checking(
    source: Source,
    check_every: Duration,
    cancel: CancellationToken,
) -> impl Future<Output = ()> + Send {
    let mut starting = Some(Arc::new(source.delay_sessions()));
    let revoked = Arc::new(Mutex::new(Revoked::new(source.node().state.objects())));
    let collecting = revocations::collect(Arc::clone(&revoked));
    let terms = async move {
        drill::remove_leftovers(&source).await;
        loop {
            let number = tokio::select! {
                number = source.lead() => number,
                // That leader checks, and a later failover must not wait for a bucket.
                () = source.follow(), if starting.is_some() => {
                    starting = None;
                    continue;
                }
            };
            tokio::select! {
                () = source.deposed(number) => {}
                never = supervise(&source, number, check_every, &revoked, starting.take()) => match never {},
            }
        }
    };
    Box::pin(async move {
        let both = futures::future::join(terms, collecting);
        cancel.run_until_cancelled(both).await;
    })
}

/// Waits for `pause`, or until an operator asks for something. Returns whether one did.
async fn pause_or_request(pause: Duration, requests: &mut Receiver<()>) -> bool {
    matches!(
        tokio::time::timeout(pause, requests.changed()).await,
        Ok(Ok(()))
    )
}

/// What a volume's task works with. When it changes, the task is replaced.
#[derive(Clone, PartialEq)]
struct Job {
    volume: VolumeId,
    name: String,
    prefix: String,
    epoch: Epoch,
    /// The volume's own bucket.
    own: StorageConfig,
    /// The bucket of its former source.
    second: Option<StorageConfig>,
    /// The backup's bucket, if it is another one.
    separate: Option<StorageConfig>,
    /// The set that it writes, if this is a mirror's own backup.
    set: Option<i64>,
    duty: Duty,
}

#[derive(Clone, PartialEq)]
enum Duty {
    /// Write the backup, encrypted for this public key unless it is empty.
    Write(String),
    /// Delete its files.
    Remove,
    /// This is a former source. Delete the files in its own bucket once they have expired.
    Retire,
    /// The volume has no backup, so only its lineage is watched.
    Watch,
    /// It was demoted, perhaps before this node started. Its backup may know of revoked tokens.
    Revoke,
}

impl Job {
    fn of(source: &Source, volume: v1::Volume) -> Option<Self> {
        let (id, node) = (VolumeId(volume.id), source.node());
        let retention = source.retention(id);
        let retention = retention.inspect_err(|it| node.damage.report("a volume's retention", it));
        let (retention, epoch) = (retention.ok()?, node.state.head(id)?.0.epoch);
        let duty = match (&volume.mirror, retention.backup) {
            (None, Some(settings)) => Duty::Write(settings.recipient),
            (None, None) if retention.removing => Duty::Remove,
            (None, None) => Duty::Watch,
            (Some(it), Some(_)) if !it.demotion_reason.is_empty() => Duty::Revoke,
            (Some(it), Some(_)) if !it.drill && volume.second.is_some() && epoch.0 > 0 => {
                Duty::Retire
            }
            _ => return None,
        };
        Some(Self {
            separate: node.state.backup(id).store.filter(|_| duty != Duty::Watch),
            ..Self::new(volume, epoch, duty)?
        })
    }

    fn new(volume: v1::Volume, epoch: Epoch, duty: Duty) -> Option<Self> {
        let prefix = volume.mirror.map_or(volume.prefix, |mirror| mirror.prefix);
        Some(Self {
            volume: VolumeId(volume.id),
            prefix: Some(prefix)
                .filter(|it| !it.is_empty())
                .unwrap_or(volume.name.clone()),
            name: volume.name,
            epoch,
            own: volume.storage?,
            second: volume.second,
            separate: None,
            set: None,
            duty,
        })
    }

    fn storage(&self) -> &StorageConfig {
        self.separate.as_ref().unwrap_or(&self.own)
    }

    /// Opens the backup's bucket, and proves that it is this volume's.
    async fn open(&self, storage: &StorageConfig) -> Result<Archive> {
        let archive = Archive::open(storage, &self.prefix)?.of_set(self.set);
        archive.bucket().check_owner().await?;
        Ok(archive)
    }
}

/// What all tasks of a term share.
#[derive(Clone)]
struct Term {
    source: Source,
    number: u64,
    /// The time between two checks for a successor.
    check_every: Duration,
    /// Each verification takes a core and a copy of a volume's records.
    drills: Arc<Turns>,
    /// After a promotion, every volume needs a checkpoint. Each takes a core and some buffers.
    checkpoints: Arc<Turns>,
    revoked: Arc<Mutex<Revoked>>,
}

/// A running job. Dropping it stops the task and withdraws its status.
struct Running {
    job: Job,
    source: Source,
    _task: AbortOnDropHandle<()>,
    ends: Option<tokio::time::Instant>,
}

impl Running {
    /// Whether it should go on although `job` is what the volume needs now.
    fn is_wanted(&mut self, job: Option<&Job>) -> bool {
        if job == Some(&self.job) {
            self.ends = None;
            return true;
        }
        let now = tokio::time::Instant::now();
        let (state, volume) = (&self.source.node().state, self.job.volume);
        let has_last_upload = match self.job.set {
            Some(set) => state.open_set(volume) != Some(set),
            None => matches!(self.job.duty, Duty::Write(_)) && state.is_mirror(volume),
        };
        has_last_upload && now < *self.ends.get_or_insert(now + HANDOVER_GRACE)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let (state, job) = (&self.source.node().state, &self.job);
        // The status may be that of the next set by now, or of the backup after a promotion.
        let has_successor = state
            .open_set(job.volume)
            .is_some_and(|it| Some(it) != job.set)
            || job.set.is_some()
                && state
                    .head(job.volume)
                    .is_some_and(|it| it.0.epoch != job.epoch)
                && !state.is_mirror(job.volume);
        if !has_successor {
            self.source.publish(job.volume, None);
        }
    }
}

async fn supervise(
    source: &Source,
    number: u64,
    check_every: Duration,
    revoked: &Arc<Mutex<Revoked>>,
    mut starting: Option<Arc<DropGuard>>,
) -> Infallible {
    let term = Term {
        source: source.clone(),
        number,
        check_every,
        drills: Arc::new(Turns::new(1)),
        checkpoints: Arc::new(Turns::new(2)),
        revoked: Arc::clone(revoked),
    };
    let mut requests = source.requests();
    let _expiry = AbortOnDropHandle::new(tokio::spawn(mirror::expire_sets(term.clone())));
    let mut running: HashMap<(VolumeId, Option<i64>), Running> = HashMap::new();
    loop {
        let volumes = source.node().state.volumes().into_iter();
        let jobs = volumes.flat_map(|it| [mirror::job(source, &it), Job::of(source, it)]);
        let jobs: HashMap<_, _> = jobs.flatten().map(|it| ((it.volume, it.set), it)).collect();
        running.retain(|key, it| it.is_wanted(jobs.get(key)));
        for (key, job) in jobs {
            running.entry(key).or_insert_with(|| Running {
                _task: AbortOnDropHandle::new(tokio::spawn(work(
                    term.clone(),
                    job.clone(),
                    starting.clone(),
                ))),
                source: source.clone(),
                job,
                ends: None,
            });
        }
        starting = None;
        pause_or_request(LOOK_EVERY, &mut requests).await;
    }
}

async fn work(term: Term, job: Job, starting: Option<Arc<DropGuard>>) {
    if job.set.is_some() {
        drop(starting);
        return back_up(&term, &job).await;
    }
    if job.duty == Duty::Retire {
        drop(starting);
        return upkeep::retire(&term, &job).await;
    }
    if job.duty == Duty::Revoke {
        return watch::watch_backup(&term, &job, starting).await;
    }
    tokio::join!(
        Box::pin(watch::run(&term, &job, starting)),
        back_up(&term, &job)
    );
}

async fn back_up(term: &Term, job: &Job) {
    if job.duty == Duty::Watch {
        return;
    }
    let progress = writer::Progress::new(term, job);
    let (mut pause, mut requests) = (RETRY.0, term.source.requests());
    loop {
        let began = tokio::time::Instant::now();
        let attempt = match &job.duty {
            Duty::Write(recipient) => Writer::run(term, job, recipient, &progress).await,
            _ => remove(term, job).await,
        };
        let Err(error) = attempt else {
            return;
        };
        if progress.has_ended() {
            return tracing::debug!(volume = job.name, %error, "a set of the backup has ended");
        }
        progress.failed(writer::Activity::Upload, &error);
        if began.elapsed() > RETRY.1 {
            pause = RETRY.0;
        }
        pause_or_request(pause, &mut requests).await;
        pause = (2 * pause).min(RETRY.1);
    }
}

/// Deletes the files of a backup that was turned off.
async fn remove(term: &Term, job: &Job) -> Result {
    let empty = async |storage| {
        let archive = job.open(storage).await?;
        loop {
            // An upload of the stopped writer may still arrive.
            let index = archive.list().await?;
            if index.0.is_empty() {
                return Ok::<_, Error>(());
            }
            term.expect_current(job, &archive, &index).await?;
            archive.clear(&index).await?;
        }
    };
    empty(job.storage()).await?;
    // The backup may have begun there. The nodes do not have to reach that bucket any more.
    if job.separate.is_some()
        && let Err(error) = empty(&job.own).await
    {
        tracing::warn!(volume = job.name, %error, "an earlier backup may stay in the volume's bucket");
    }
    let removed = term.source.retain(job.volume, Change::BackupRemoved(true));
    removed.await.map_err(Error::local)?;
    tracing::info!(volume = job.name, "the backup was removed");
    Ok(())
}

impl Term {
    /// Proves that no later leader or cluster has written any file of `listed`.
    async fn expect_current(&self, job: &Job, archive: &Archive, listed: &Index) -> Result {
        let bucket = archive.bucket();
        if job.set.is_some() {
            return mirror::expect_keeper(self, job, bucket).await;
        }
        let mut lineage = evidence::markers(bucket).await?;
        lineage.merge(evidence::of_backup(listed, bucket.uuid(), ""));
        Box::pin(watch::enforce(self, job, lineage)).await
    }
}
