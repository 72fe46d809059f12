//! What one token has seen of one cluster. No type here has a field for a secret.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use heliofs_proto::ids::Position;
use heliofs_proto::v1;

/// Data is marked with its age once several polls should have replaced it.
const STALE_AFTER: Duration = Duration::from_secs(20);

/// How the latest poll of a cluster ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Reach {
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
pub(crate) struct Observation {
    pub(crate) reach: Reach,
    /// A node has accepted the token, and none has rejected it since.
    pub(crate) accepted: bool,
    /// Nodes of earlier releases do not describe the token.
    pub(crate) caller: Option<v1::CallerToken>,
    /// As of the latest poll.
    pub(crate) nodes: Arc<Vec<Node>>,
    /// As of the latest poll that reached a leader.
    pub(crate) contents: Option<Arc<Contents>>,
}

impl Observation {
    /// Whether `contents` describe the present.
    pub(crate) fn is_live(&self) -> bool {
        let is_recent = |it: &Arc<Contents>| it.at.elapsed() < STALE_AFTER;
        self.reach == Reach::Live && self.contents.as_ref().is_some_and(is_recent)
    }
}

/// A metadata node.
#[derive(Clone, Default)]
pub(crate) struct Node {
    pub(crate) id: Option<u64>,
    pub(crate) address: String,
    /// Why it does not respond. The remaining fields are then empty.
    pub(crate) error: Option<String>,
    pub(crate) role: String,
    pub(crate) is_leader: bool,
    pub(crate) build: String,
    pub(crate) entries_behind: u64,
    /// How long the leader has not heard from it.
    pub(crate) silent_ms: u64,
    pub(crate) fatal: Option<String>,
    pub(crate) disk_nearly_full: bool,
    /// The volumes whose records it found corrupt.
    pub(crate) corrupt: Vec<String>,
}

/// What a cluster's leader reports.
pub(crate) struct Contents {
    pub(crate) at: Instant,
    pub(crate) cluster_id: u32,
    pub(crate) volumes: Vec<Volume>,
    pub(crate) clients: Vec<Client>,
    pub(crate) unmirrored: Vec<v1::Unmirrored>,
    pub(crate) proxy_groups: Vec<ProxyGroup>,
    pub(crate) scope: Scope,
}

/// What the cluster let the token ask. It tells "there are none" from "you may not know".
#[derive(Clone, Copy, Default)]
pub(crate) struct Scope {
    /// The token is limited to one directory, so it sees no usage, clients or charts.
    pub(crate) directory: bool,
    pub(crate) mirrors: bool,
    pub(crate) slots: bool,
    pub(crate) proxy_groups: bool,
    pub(crate) admin: bool,
}

#[derive(Clone, Default)]
pub(crate) struct Volume {
    pub(crate) id: u32,
    pub(crate) name: String,
    /// With `id`, it identifies the volume in all regions.
    pub(crate) origin: String,
    pub(crate) bucket: String,
    /// The other region's bucket, from which objects are copied.
    pub(crate) second_bucket: Option<String>,
    pub(crate) position: Position,
    pub(crate) used_bytes: u64,
    pub(crate) used_inodes: u64,
    /// 0 means no limit.
    pub(crate) bytes_max: u64,
    pub(crate) inodes_max: u64,
    /// Objects that proxies have acknowledged and not uploaded.
    pub(crate) dirty_segments: u64,
    pub(crate) cipher: Option<String>,
    pub(crate) trash_days: u32,
    pub(crate) fence_store: Option<String>,
    /// Why the fence store keeps this cluster from writing.
    pub(crate) fenced: Option<String>,
    /// Set unless this cluster writes the volume.
    pub(crate) mirror_of: Option<v1::MirrorOf>,
    pub(crate) replication: Option<v1::MirrorStatus>,
    pub(crate) slots: Vec<Slot>,
    pub(crate) extras: Extras,
}

/// Identifies a volume, also after another one has taken its name or its id.
pub(crate) type VolumeKey = (u32, String);

impl Volume {
    pub(crate) fn key(&self) -> VolumeKey {
        (self.id, self.origin.clone())
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.id == other.id && self.origin == other.origin
    }

    /// The source, if the volume follows one or is meant to.
    pub(crate) fn follows(&self) -> Option<&v1::MirrorOf> {
        let is_following = |it: &&v1::MirrorOf| !it.drill && !it.was_handed_over();
        self.mirror_of.as_ref().filter(is_following)
    }

    /// The former source's bucket, if the volume was promoted before all objects were copied.
    pub(crate) fn needs_second_bucket(&self) -> Option<&str> {
        let copies = self.replication.as_ref()?.copies.as_ref()?;
        let is_filling = copies.first_walk || copies.pending_segments > 0;
        let bucket = self.second_bucket.as_deref();
        bucket.filter(|_| is_filling && self.mirror_of.is_none())
    }

    /// How old a mirror's metadata is at most. `None` if its leader cannot tell.
    pub(crate) fn lag(&self) -> Option<Duration> {
        let status = self.follows().and(self.replication.as_ref())?;
        let lag = status.lag_ms.max(status.contact_ms?);
        // A leader that has received no changelog yet reports a lag of zero.
        let is_measured = match status.doing.as_str() {
            "following" | "paused" | "cut-off" => true,
            "starting" | "loading" => false,
            _ => status.lag_ms >= 1000,
        };
        is_measured.then(|| Duration::from_millis(lag))
    }
}

/// What takes a call for each volume, and is therefore refreshed less often.
#[derive(Clone, Default)]
pub(crate) struct Extras {
    /// `None`: they were not read yet.
    pub(crate) at: Option<Instant>,
    /// Whether the last attempt to read `quotas` succeeded.
    pub(crate) has_quotas: bool,
    /// The fullest quotas.
    pub(crate) quotas: Vec<v1::Quota>,
    pub(crate) backup: BackupState,
}

#[derive(Clone, Default)]
pub(crate) enum BackupState {
    #[default]
    NotRead,
    /// Why it cannot be read.
    Unknown(String),
    None,
    Some(Backup),
}

/// The summary of a volume's continuous backup.
#[derive(Clone)]
pub(crate) struct Backup {
    pub(crate) bucket: String,
    pub(crate) retention: Duration,
    /// The latest moment that can be restored. `None` until the first checkpoint is complete.
    pub(crate) recovery_point: Option<SystemTime>,
    /// The periods that can be restored, from and to, oldest first.
    pub(crate) windows: Vec<(SystemTime, SystemTime)>,
    pub(crate) retained_bytes: u64,
    /// When it was last verified, and the error if that failed.
    pub(crate) verification: Option<(SystemTime, Option<String>)>,
    pub(crate) problem: Option<String>,
}

/// A replication slot, which is how a source knows of a mirror.
#[derive(Clone, Default)]
pub(crate) struct Slot {
    pub(crate) name: String,
    /// 0 until a mirror has used it.
    pub(crate) cluster_id: u32,
    pub(crate) paused: bool,
    /// Why nothing is retained for it any more.
    pub(crate) invalid: Option<String>,
    pub(crate) applied: Position,
    pub(crate) complete: Position,
    pub(crate) silent_ms: u64,
}

#[derive(Clone)]
pub(crate) struct ProxyGroup {
    pub(crate) name: String,
    pub(crate) members: usize,
}

/// A mount, a service or a command.
#[derive(Clone, Default)]
pub(crate) struct Client {
    pub(crate) status: v1::SessionStatus,
    /// Between its last two reports.
    pub(crate) rates: Option<Rates>,
}

impl Client {
    /// `host:/mnt/photos`
    pub(crate) fn label(&self) -> String {
        let status = &self.status;
        match (status.host.as_str(), status.mount_point.as_str()) {
            ("", _) => format!("session {:016x}", status.session),
            (host, "") => format!("a command on {host}"),
            (host, place) => format!("{host}:{place}"),
        }
    }

    /// Commands and mirror workers keep none. A session without a host has not reconnected yet,
    /// and may be a mount.
    pub(crate) fn may_keep_data(&self) -> bool {
        let is_tool = matches!(self.status.mount_point.as_str(), "" | "(mirror worker)");
        !is_tool || self.status.host.is_empty()
    }

    /// The bytes of unflushed data and the age of the oldest, if it has reported any.
    pub(crate) fn unflushed(&self) -> Option<(u64, Duration)> {
        let report = self.status.activity.filter(|it| it.unflushed_bytes > 0)?;
        let seconds = report.unflushed_seconds;
        let age = Duration::from_secs(seconds.saturating_add(self.status.silent_ms / 1000));
        Some((report.unflushed_bytes, age))
    }
}

/// All per second.
#[derive(Clone, Copy, Default, Debug, PartialEq)]
pub(crate) struct Rates {
    pub(crate) read_bytes: f64,
    pub(crate) written_bytes: f64,
    pub(crate) operations: f64,
    pub(crate) operation_us: f64,
}

/// The share of a limit that is used. `None` without a limit.
pub(crate) fn share(used: u64, limit: u64) -> Option<f64> {
    (limit > 0).then(|| used as f64 / limit as f64)
}
