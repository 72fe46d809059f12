//! What one token has seen of one cluster. No type here has a field for a secret.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use heliofs_proto::ids::Position;
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1;
use heliofs_proto::v1::bucket_check::{Outcome, Role};

/// Data is marked with its age once several polls should have replaced it.
const STALE_AFTER: Duration = Duration::from_secs(20);

/// How the latest poll of a cluster ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Reach {
    /// The first poll has not ended yet.
    #[default]
    Connecting,
    Live,
    /// Some nodes respond, but no leader with a quorum does.
    NoLeader(String),
    Unreachable(String),
    /// The token is unknown, revoked or expired.
    Rejected(String),
}

/// The latest that is known about a cluster. Cheap to clone.
#[derive(Clone, Default)]
pub struct Observation {
    pub reach: Reach,
    /// A node has accepted the token, and none has rejected it since.
    pub accepted: bool,
    /// Nodes of earlier releases do not describe the token.
    pub caller: Option<v1::CallerToken>,
    /// As of the latest poll.
    pub nodes: Arc<Vec<Node>>,
    /// As of the latest poll that reached a leader.
    pub contents: Option<Arc<Contents>>,
    /// The age of `contents`. The assessment reads no clock, so [`Observation::aged`] sets it.
    pub age: Duration,
}

impl Observation {
    /// Whether `contents` describe the present.
    pub fn is_live(&self) -> bool {
        self.reach == Reach::Live && self.contents.is_some() && self.age < STALE_AFTER
    }

    /// The same observation, looked at `now`.
    pub fn aged(self, now: Instant) -> Self {
        let age = self.contents.as_ref().map(|it| now.duration_since(it.at));
        Self {
            age: age.unwrap_or_default(),
            ..self
        }
    }
}

/// A metadata node.
#[derive(Clone, Default)]
pub struct Node {
    pub id: Option<u64>,
    pub address: String,
    /// Why it does not respond. The remaining fields are then empty.
    pub error: Option<String>,
    pub role: String,
    /// `None` until it has joined a cluster.
    pub cluster_id: Option<u32>,
    pub is_leader: bool,
    pub build: String,
    pub entries_behind: u64,
    /// It has not stored what the leader had committed, although it was given time for that.
    pub lacks_commits: bool,
    /// How long the leader has not heard from it.
    pub silent_ms: u64,
    pub fatal: Option<String>,
    pub disk_nearly_full: bool,
    /// The volumes whose records it found corrupt.
    pub corrupt: Vec<String>,
    /// How far its clock is from the leader's at least, if that is too far.
    pub skew: Option<Duration>,
    /// How far its clock has jumped back, if the cluster does not believe it.
    pub clock_behind: Duration,
    /// Its system time when it responded.
    pub time: Option<SystemTime>,
    /// Its TLS certificate, and the CA that has signed it.
    pub certificate: Option<v1::Validity>,
    pub authority: Option<v1::Validity>,
}

/// What a cluster's leader reports.
pub struct Contents {
    pub at: Instant,
    /// The same moment by the wall clock.
    pub time: SystemTime,
    pub cluster_id: u32,
    pub volumes: Vec<Volume>,
    pub clients: Vec<Client>,
    pub unmirrored: Vec<v1::Unmirrored>,
    pub proxy_groups: Vec<ProxyGroup>,
    pub scope: Scope,
}

/// What the cluster let the token ask. It tells "there are none" from "you may not know".
#[derive(Clone, Copy, Default)]
pub struct Scope {
    /// The token is limited to one directory, so it sees no usage, clients or charts.
    pub directory: bool,
    pub mirrors: bool,
    pub slots: bool,
    pub proxy_groups: bool,
    pub admin: bool,
}

#[derive(Clone, Default)]
pub struct Volume {
    pub id: u32,
    pub name: String,
    /// With `id`, it identifies the volume in all regions.
    pub origin: String,
    pub bucket: String,
    pub bucket_uuid: String,
    /// The other region's bucket, from which objects are copied.
    pub second_bucket: Option<String>,
    pub position: Position,
    pub used_bytes: u64,
    pub used_inodes: u64,
    /// 0 means no limit.
    pub bytes_max: u64,
    pub inodes_max: u64,
    /// Objects that proxies have acknowledged and not uploaded.
    pub dirty_segments: u64,
    /// Objects are due for deletion, and no client runs background jobs.
    pub lacks_maintenance: bool,
    pub cipher: Option<String>,
    pub trash_days: u32,
    pub fence_store: Option<String>,
    /// Why the fence store keeps this cluster from writing.
    pub fenced: Option<String>,
    /// Set unless this cluster writes the volume.
    pub mirror_of: Option<v1::MirrorOf>,
    pub replication: Option<v1::MirrorStatus>,
    pub slots: Vec<Slot>,
    /// The latest check of each bucket that it needs.
    pub buckets: Vec<v1::BucketCheck>,
    pub extras: Extras,
}

/// Identifies a volume, also after another one has taken its name or its id.
pub type VolumeKey = (u32, String);

impl Volume {
    pub fn key(&self) -> VolumeKey {
        (self.id, self.origin.clone())
    }

    pub fn is_same(&self, other: &Self) -> bool {
        self.id == other.id && self.origin == other.origin
    }

    /// Whether a check has shown that one of its buckets cannot be read.
    pub fn cannot_read(&self, role: Role) -> bool {
        let mut checks = self.buckets.iter().filter(|it| it.role() == role);
        checks.any(|it| {
            matches!(
                it.outcome(),
                Outcome::Lost | Outcome::Rejected | Outcome::Unreachable
            )
        })
    }

    /// The source, if the volume follows one or is meant to.
    pub fn follows(&self) -> Option<&v1::MirrorOf> {
        let is_following = |it: &&v1::MirrorOf| !it.drill && !it.was_handed_over();
        self.mirror_of.as_ref().filter(is_following)
    }

    /// The former source's bucket, if the volume was promoted before all objects were copied.
    pub fn needs_second_bucket(&self) -> Option<&str> {
        let copies = self.replication.as_ref()?.copies.as_ref()?;
        let bucket = self.second_bucket.as_deref();
        bucket.filter(|_| copies.is_filling() && self.mirror_of.is_none())
    }

    /// How old a mirror's metadata is at most. `None` if its leader cannot tell.
    pub fn lag(&self) -> Option<Duration> {
        self.follows().and(self.replication.as_ref())?.lag()
    }
}

/// What takes a call for each volume, and is therefore refreshed less often.
#[derive(Clone, Default)]
pub struct Extras {
    /// `None`: they were not read yet.
    pub at: Option<Instant>,
    /// Whether the last attempt to read `quotas` succeeded.
    pub has_quotas: bool,
    /// The fullest quotas.
    pub quotas: Vec<v1::Quota>,
    pub backup: BackupState,
}

#[derive(Clone, Default)]
pub enum BackupState {
    #[default]
    NotRead,
    /// Why it cannot be read.
    Unknown(String),
    None,
    Some(Backup),
}

/// The summary of a volume's continuous backup.
#[derive(Clone)]
pub struct Backup {
    pub bucket: String,
    pub retention: Duration,
    /// The latest moment that can be restored. `None` until the first checkpoint is complete.
    pub recovery_point: Option<SystemTime>,
    /// The age of the recovery point when it was read, by the leader's clock.
    pub age: Option<Duration>,
    /// The periods that can be restored, from and to, oldest first.
    pub windows: Vec<(SystemTime, SystemTime)>,
    pub retained_bytes: u64,
    /// When it was last verified, and the error if that failed.
    pub verification: Option<(SystemTime, Option<String>)>,
    pub problem: Option<String>,
    /// The problem is that its bucket has no free space.
    pub is_full: bool,
}

/// A replication slot, which is how a source knows of a mirror.
#[derive(Clone, Default)]
pub struct Slot {
    pub name: String,
    /// 0 until a mirror has used it.
    pub cluster_id: u32,
    pub paused: bool,
    /// Why nothing is retained for it any more.
    pub invalid: Option<String>,
    pub applied: Position,
    pub complete: Position,
    pub silent_ms: u64,
    /// What its mirror has just said.
    pub doing: Option<Doing>,
}

#[derive(Clone)]
pub struct ProxyGroup {
    pub name: String,
    pub members: usize,
}

/// A mount, a service or a command.
#[derive(Clone, Default)]
pub struct Client {
    pub status: v1::SessionStatus,
    /// Between its last two reports.
    pub rates: Option<Rates>,
}

impl Client {
    /// `host:/mnt/photos`
    pub fn label(&self) -> String {
        let status = &self.status;
        match (status.host.as_str(), status.mount_point.as_str()) {
            ("", _) => format!("session {:016x}", status.session),
            (host, "") => format!("a command on {host}"),
            (host, place) => format!("{host}:{place}"),
        }
    }

    /// Commands and mirror workers keep none. A session without a host has not reconnected yet,
    /// and may be a mount.
    pub fn may_keep_data(&self) -> bool {
        let is_tool = matches!(self.status.mount_point.as_str(), "" | "(mirror worker)");
        !is_tool || self.status.host.is_empty()
    }

    /// Whether a program with the library has closed its connection and left nothing behind. That
    /// is how the workers of a pool normally end.
    pub(crate) fn has_exited(&self) -> bool {
        let status = &self.status;
        let is_idle = status.locks == 0 && self.unflushed().is_none();
        status.mount_point == "(library)" && !status.connected && is_idle
    }

    /// The bytes of unflushed data and the age of the oldest, if it has reported any.
    pub fn unflushed(&self) -> Option<(u64, Duration)> {
        let report = self.status.activity.filter(|it| it.unflushed_bytes > 0)?;
        let seconds = report.unflushed_seconds;
        let age = Duration::from_secs(seconds.saturating_add(self.status.silent_ms / 1000));
        Some((report.unflushed_bytes, age))
    }
}

/// All per second.
#[derive(Clone, Copy, Default, Debug, PartialEq)]
pub struct Rates {
    pub read_bytes: f64,
    pub written_bytes: f64,
    pub operations: f64,
    pub operation_us: f64,
}

/// The share of a limit that is used. `None` without a limit.
pub fn share(used: u64, limit: u64) -> Option<f64> {
    (limit > 0).then(|| used as f64 / limit as f64)
}
