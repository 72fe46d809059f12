//! What the leader reports about backups.

use std::time::{Duration, Instant};

use heliofs_proto::v1::{self, admin_object::Is};
use heliofs_sdk::internal::{Target, meta_store_at};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError};
use serde::Serialize;

use crate::volume::serialize;

/// The first and the longest pause between two looks at a status.
const POLL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(200));

/// Whether a volume is being backed up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum State {
    /// It has no backup.
    Off,
    /// The leader has not completed its first upload yet.
    Starting,
    /// The backup is being written.
    Running,
    /// The backup cannot be written. The volume keeps working.
    Failing,
    /// The backup was turned off, and its files are being deleted.
    Removing,
    /// The volume is a mirror here, and its source writes the backup.
    Mirror,
    /// The backup of a former mirror is no longer written, and can be read until it expires.
    Expiring,
}

/// A period in which every moment can be restored. Times are nanoseconds since 1970.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Window {
    /// Its first moment.
    #[serde(serialize_with = "serialize::exact_time")]
    pub from: i64,
    /// Its last change.
    #[serde(serialize_with = "serialize::exact_time")]
    pub to: i64,
    /// The volume's epoch. Each promotion and recovery begins a new one.
    pub epoch: u32,
}

impl From<&v1::BackupWindow> for Window {
    fn from(window: &v1::BackupWindow) -> Self {
        let [first, last] = [&window.first, &window.last].map(|it| it.clone().unwrap_or_default());
        Self {
            from: first.time,
            to: last.time,
            epoch: last.at().epoch.0,
        }
    }
}

/// A named moment.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Mark {
    /// Its name.
    pub name: String,
    /// When it was set, in nanoseconds since 1970.
    #[serde(serialize_with = "serialize::exact_time")]
    pub time: i64,
}

impl From<&v1::Moment> for Mark {
    fn from(moment: &v1::Moment) -> Self {
        Self {
            name: moment.name.clone(),
            time: moment.time,
        }
    }
}

/// The result of the last verification.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Verification {
    /// When it ended, in nanoseconds since 1970.
    #[serde(serialize_with = "serialize::time")]
    pub time: i64,
    /// What was damaged.
    pub error: Option<String>,
    /// Whether the log was replayed. Without the volume's key, only the checksums are checked.
    pub replayed: bool,
}

/// The backup of one volume.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The volume's name.
    pub volume: String,
    /// Whether it is being backed up.
    pub state: State,
    /// Why the backup is not being written.
    pub problem: Option<String>,
    /// Whether that is a lack of free space.
    #[serde(skip)]
    pub(crate) is_full: bool,
    /// The bucket that has the backup, or would have it.
    pub bucket: String,
    /// Whether that is not the volume's own bucket.
    pub separate_bucket: bool,
    /// Whether it is the backup that a mirror keeps, or has kept, in its replica bucket.
    pub is_of_mirror: bool,
    /// Until when the replica bucket keeps moments from before a reload, a promotion or a similar
    /// break, which `windows` and `bytes` leave out. It is in nanoseconds since 1970.
    #[serde(serialize_with = "serialize::optional_time")]
    pub earlier_sets_until: Option<i64>,
    /// How far back the volume can be restored.
    pub retention_seconds: u64,
    /// How often the leader verifies the backup. 0 means never.
    pub verify_seconds: u64,
    /// Everything that was committed before this time is in the backup. It is in nanoseconds since
    /// 1970, and `None` while the leader knows of nothing that can be restored.
    #[serde(serialize_with = "serialize::optional_time")]
    pub recovery_point: Option<i64>,
    /// How far the recovery point lies behind the leader's clock.
    pub age_seconds: Option<f64>,
    /// What can be restored.
    pub windows: Vec<Window>,
    /// The named moments.
    pub marks: Vec<Mark>,
    /// The size of the backup's files.
    pub bytes: u64,
    /// The size of the data objects that only the backup or a held dump still needs.
    pub retained_bytes: u64,
    /// The last verification.
    pub verification: Option<Verification>,
}

impl From<v1::BackupStatus> for BackupInfo {
    fn from(status: v1::BackupStatus) -> Self {
        let (retention, is_of_mirror) = (retention(&status), shows_own(&status));
        let earlier_sets_until = own(&status).filter(|it| !it.is_removing).and_then(|own| {
            let period = Duration::from_secs(own.settings.as_ref()?.retention_seconds);
            let ended = own.sets.iter().rfind(|set| set.ended != 0)?.ended;
            Some(ended.saturating_add(period.as_nanos().try_into().unwrap_or(i64::MAX)))
        });
        let (is_at_source, is_written) = (status.mirror && !is_of_mirror, is_written(&status));
        let (record, progress) = (
            status.record.unwrap_or_default(),
            status.progress.unwrap_or_default(),
        );
        let problem = Some(progress.problem).filter(|it| !it.is_empty());
        let recovery_point = Some(progress.recovery_point).filter(|it| *it != 0);
        let state = match &retention.backup {
            None if retention.removing && !is_at_source => State::Removing,
            None => State::Off,
            Some(_) if is_at_source => State::Mirror,
            Some(_) if !is_written => State::Expiring,
            Some(_) if problem.is_some() => State::Failing,
            Some(_) if recovery_point.is_none() => State::Starting,
            Some(_) => State::Running,
        };
        let settings = retention.backup.unwrap_or_default();
        let store = record
            .store
            .filter(|_| state != State::Off && !is_of_mirror);
        let verification = record.verification.filter(|_| state != State::Off);
        Self {
            volume: status.volume,
            state,
            problem,
            is_full: progress.is_full,
            separate_bucket: store.is_some(),
            is_of_mirror,
            earlier_sets_until,
            bucket: store.map_or(status.own_bucket, |store| store.bucket),
            retention_seconds: settings.retention_seconds,
            verify_seconds: settings.verify_seconds,
            recovery_point,
            age_seconds: recovery_point.map(|it| (status.now - it).max(0) as f64 / 1e9),
            windows: progress.windows.iter().map(Window::from).collect(),
            marks: retention.marks.iter().map(Mark::from).collect(),
            bytes: progress.bytes,
            retained_bytes: status.retained_bytes,
            verification: verification.map(|it| Verification {
                time: it.time,
                error: Some(it.error).filter(|error| !error.is_empty()),
                replayed: it.replayed,
            }),
        }
    }
}

impl BackupInfo {
    /// What needs an operator's attention, as a sentence without the volume's name.
    pub fn warning(&self) -> Option<String> {
        let damage = self.verification.as_ref().and_then(|it| it.error.clone());
        match (self.failure(), damage) {
            (Some(failure), Some(damage)) => Some(format!("{failure}; {damage}")),
            (failure, damage) => failure.or(damage),
        }
    }

    /// What the leader cannot do for the backup, and why.
    pub(crate) fn failure(&self) -> Option<String> {
        let problem = self.problem.as_ref()?;
        Some(match (self.state, self.recovery_point) {
            (State::Removing, _) => format!("the backup's files cannot be deleted: {problem}"),
            (_, None) => format!("there is no current backup: {problem}"),
            (_, Some(_)) => format!("the backup is not up to date: {problem}"),
        })
    }
}

/// The backups of all volumes that the token can see. It is empty if the leader runs a release
/// without backups.
///
/// # Errors
///
/// Fails without a leader.
pub async fn status(cluster: &Cluster) -> Result<Vec<BackupInfo>> {
    let all = cluster.backups(None, false).await?.unwrap_or_default();
    Ok(all.into_iter().map(BackupInfo::from).collect())
}

/// The deployment's other meta stores by name, each of which has its own [`status`]. It is empty for
/// a token that may not list them.
///
/// # Errors
///
/// Fails without a leader.
pub async fn further_stores(first: &Cluster) -> Result<Vec<(String, Cluster)>> {
    let stores = match first.list_objects("meta-store", None).await {
        // Releases without this call have a single meta store.
        Err(ClusterError::Denied(_) | ClusterError::Invalid(_)) => Vec::new(),
        listed => listed?,
    };
    let stores = stores.into_iter().filter_map(|object| match object.is? {
        Is::MetaStore(store) => Some((object.name, meta_store_at(first, store.addresses))),
        _ => None,
    });
    Ok(stores.collect())
}

/// The backup of one volume.
///
/// # Errors
///
/// Fails without a leader or the volume, and if the leader runs a release without backups.
pub async fn status_of(target: &Target) -> Result<BackupInfo> {
    Ok(fetch(target, false).await?.into())
}

pub(super) async fn fetch(target: &Target, secrets: bool) -> Result<v1::BackupStatus> {
    match target.cluster.backups(Some(&target.volume), secrets).await {
        Ok(Some(mut found)) => found.pop().ok_or_else(|| Error::no_volume(&target.volume)),
        Ok(None) => Err(Error::new("the nodes run a release without backups")
            .hint("upgrade all metadata nodes first")),
        Err(ClusterError::NotFound(_)) => Err(Error::no_volume(&target.volume)),
        Err(error) => Err(error.into()),
    }
}

/// Polls until `is_reached` accepts the status, or for `limit`. Returns the last status.
pub(super) async fn wait_for(
    target: &Target,
    limit: Duration,
    is_reached: impl Fn(&v1::BackupStatus) -> bool,
) -> Result<v1::BackupStatus> {
    let (began, mut pause) = (Instant::now(), POLL.0);
    loop {
        let status = fetch(target, false).await?;
        if is_reached(&status) || began.elapsed() >= limit {
            return Ok(status);
        }
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(POLL.1);
    }
}

/// Whether the leader has reported that it cannot write the backup.
pub(super) fn has_problem(status: &v1::BackupStatus) -> bool {
    (status.progress.as_ref()).is_some_and(|progress| !progress.problem.is_empty())
}

fn own(status: &v1::BackupStatus) -> Option<&v1::MirrorBackup> {
    let own = status.record.as_ref()?.mirror.as_ref();
    own.filter(|it| !it.sets.is_empty())
}

/// Whether commands mean the backup that the volume has, or has had, as a mirror. After a
/// promotion, an ordinary backup takes over.
pub(super) fn shows_own(status: &v1::BackupStatus) -> bool {
    let has_ordinary = (status.retention.iter()).any(|it| it.backup.is_some() || it.removing);
    own(status).is_some() && (status.mirror || !has_ordinary)
}

/// The settings and the state of the backup that commands mean.
pub(super) fn retention(status: &v1::BackupStatus) -> v1::Retention {
    match own(status).filter(|_| shows_own(status)) {
        Some(own) => own.retention(),
        None => status.retention.clone().unwrap_or_default(),
    }
}

/// Whether this cluster uploads to that backup, if it is on.
pub(super) fn is_written(status: &v1::BackupStatus) -> bool {
    match own(status).filter(|_| shows_own(status)) {
        Some(own) => own.open_set().is_some(),
        None => !status.mirror,
    }
}

pub(super) fn is_on(status: &v1::BackupStatus) -> bool {
    retention(status).backup.is_some()
}

pub(super) fn no_backup(target: &Target) -> Error {
    Error::new(format!("{} has no backup", target.volume))
        .with_kind(ErrorKind::NotFound)
        .hint(format!(
            "`heliofs backup create {}` turns it on",
            target.url
        ))
}
