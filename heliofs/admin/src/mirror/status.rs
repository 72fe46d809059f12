//! The state of mirrors and of their replica buckets, and reloading a mirror.

use std::fmt;
use std::time::Duration;

use heliofs_proto::ids::Position;
use heliofs_proto::mirror::Doing;
use heliofs_proto::{lineage, v1};
use heliofs_sdk::Result;
use heliofs_sdk::internal::Target;
use meta_client::Cluster;
use serde::Serialize;

use super::{as_text, as_text_or_null, position};

/// How long nodes are waited for that are asked what is wrong with their records.
const NODES_WITHIN: Duration = Duration::from_secs(2);

/// The stored state of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum State {
    /// It is loading a copy of the source's metadata.
    Loading,
    /// It replays the source's changelog.
    Following,
    /// It no longer follows its source.
    Stopped,
    /// It was promoted and accepts writes.
    Promoted,
    /// The volume should be mirrored and is not. [`Mirror::detail`] says why.
    Unmirrored,
}

/// One mirror, as its cluster's leader sees it. Traffic counters restart with each leader.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Mirror {
    /// The volume's name. It is empty for an unmirrored entry that is about the whole source.
    pub volume: String,
    /// The source's META-URL.
    pub source: String,
    /// The volume's name at the source.
    pub source_volume: String,
    /// The name of its replication slot at the source.
    pub slot: String,
    /// The stored state.
    pub state: State,
    /// What replication is doing now, such as `following`, `catching-up` or `retrying`.
    pub doing: String,
    /// Why, or the last error.
    pub detail: String,
    /// The last position that it applied.
    #[serde(serialize_with = "as_text")]
    pub applied: Position,
    /// The latest position whose objects are all in its bucket.
    #[serde(serialize_with = "as_text")]
    pub complete: Position,
    /// The source's position at the last contact.
    #[serde(serialize_with = "as_text_or_null")]
    pub source_head: Option<Position>,
    /// The replication lag in changelog entries.
    pub lag_entries: u64,
    /// The replication lag in milliseconds. It grows while the source is unreachable.
    pub lag_ms: u64,
    /// Whether the leader has measured the lag. If not, `lag_ms` is the age of the last change that
    /// the mirror has, and `lag_entries` is only a lower bound.
    pub lag_known: bool,
    /// Milliseconds since the last contact with the source, if there was any.
    pub contact_ms: Option<u64>,
    /// The source node that it reads from.
    pub peer: String,
    /// How many changelog entries it replayed.
    pub replayed: u64,
    /// How many Raft entries those took.
    pub proposals: u64,
    /// How many records the current load has received.
    pub loaded_records: u64,
    /// The bytes of changelog that it received.
    pub stream_bytes: u64,
    /// The same bytes before compression.
    pub stream_plain_bytes: u64,
    /// How many digests of the source matched since the node started.
    pub digests_agreed: u64,
    /// The first position at which a digest did not match, since the node started.
    #[serde(serialize_with = "as_text_or_null")]
    pub diverged_at: Option<Position>,
    /// The bytes that it received for loads.
    pub load_bytes: u64,
    /// Why this leader last loaded the volume.
    pub load_reason: Option<String>,
    /// The number of the load that its metadata comes from, or 0 before the first is complete.
    pub loads: u64,
    /// Whether a load is in progress.
    pub loading: bool,
    /// The replica bucket. `None` if it shares the source bucket.
    pub bucket: Option<ReplicaBucket>,
    /// Whether the other region's bucket is no longer needed here.
    pub source_bucket_retired: bool,
    /// How many copy tasks are in progress.
    pub copies_leased: u64,
    /// How many clients are working on them.
    pub copiers: u64,
    /// How many clients accept copy tasks. `None` if the leader does not count them.
    pub copy_clients: Option<u64>,
    /// Why a client cannot copy the pending objects.
    pub copy_error: Option<String>,
    /// How long `complete` has stood still although objects are pending, in milliseconds.
    pub copy_stalled_ms: u64,
    /// If the source is a mirror itself, the META-URL of the volume that accepts writes.
    pub writer: Option<String>,
    /// The nodes that found their metadata of this volume corrupt.
    pub rotten: Vec<Corruption>,
}

/// How complete a replica bucket is.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ReplicaBucket {
    /// Whether the mirror is scanning its metadata for missing segments.
    pub walking: bool,
    /// Present if it gets only the objects that its region asks for.
    pub on_demand: Option<OnDemand>,
    /// How many segments it lacks, without the quarantined ones.
    pub pending_segments: u64,
    /// Their total size.
    pub pending_bytes: u64,
    /// How many segments could not be copied.
    pub quarantined_segments: u64,
    /// The size of the inline data that the nodes keep until its segments are copied.
    pub kept_inline_bytes: u64,
    /// How many segments were copied.
    pub copied_segments: u64,
    /// Their total size.
    pub copied_bytes: u64,
    /// The bytes that were read from the source bucket.
    pub pulled_bytes: u64,
    /// The size of the segments that were copied for the mirror's backup after they were freed.
    pub backup_bytes: u64,
    /// How many segments were found missing after they had been copied.
    pub lost_segments: u64,
    /// The periodic check of both buckets against the metadata.
    pub check: Option<BucketCheck>,
}

/// A replica bucket that gets only the objects that its region asks for.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct OnDemand {
    /// The size of the live objects that it is known to have.
    pub held_bytes: u64,
    /// How many of the pending segments are to be copied.
    pub wanted_segments: u64,
    /// Their total size.
    pub wanted_bytes: u64,
}

/// The state of the periodic check of both buckets.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct BucketCheck {
    /// How many checks have finished.
    pub checks: u64,
    /// Whether one is running.
    pub under_way: bool,
    /// How far it is.
    pub percent: u32,
    /// When the last one finished, in Unix seconds, or 0.
    pub ended: i64,
    /// The findings of the running check.
    pub now: Option<CheckCounts>,
    /// The findings of the last finished check.
    pub last: Option<CheckCounts>,
}

/// The findings of one check.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct CheckCounts {
    /// How many segments were checked.
    pub segments: u64,
    /// How many objects of the replica bucket were missing or had the wrong size.
    pub own_lost: u64,
    /// The same for the source bucket.
    pub source_lost: u64,
    /// How many of those were restored from the replica bucket.
    pub source_healed: u64,
    /// Why not all were restored, or why the source bucket was not checked.
    pub reason: String,
}

/// Corruption that a node found in its own metadata.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Corruption {
    /// The node's id.
    pub node: u64,
    /// The node's address.
    pub address: String,
    /// The volume's name.
    #[serde(skip)]
    pub volume: String,
    /// The position at which it was found.
    #[serde(serialize_with = "as_text")]
    pub position: Position,
    /// At least this many records are wrong. 0 means that a digest did not match.
    pub records_min: u32,
}

/// An object that a replica bucket lacks.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct MissingObject {
    /// The segment's id.
    pub segment: u64,
    /// Its size in bytes.
    pub length: u64,
    /// The position since which it is missing.
    #[serde(serialize_with = "as_text")]
    pub since: Position,
    /// Why it could not be copied. `None` if it is waiting to be copied.
    pub quarantine: Option<String>,
}

/// The result of [`reload`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Reloading {
    /// The volume's name.
    pub volume: String,
    /// Always [`State::Loading`].
    pub state: State,
}

/// Reports one mirror of the cluster, or all. Volumes that should be mirrored and are not come last.
///
/// # Errors
///
/// The cluster does not respond, or it rejects the request.
pub async fn status(cluster: &Cluster, volume: Option<&str>) -> Result<Vec<Mirror>> {
    let (report, corrupt) = tokio::join!(cluster.mirror_report(volume), corruption(cluster));
    let report = report?;
    let mirrors = report.mirrors.into_iter().map(|status| {
        let here = corrupt.iter().filter(|(id, _)| *id == status.volume);
        let rotten = here.map(|(_, it)| it.clone()).collect();
        Mirror::new(status, rotten)
    });
    let absent = report.unmirrored.into_iter().map(|it| {
        let status = v1::MirrorStatus {
            name: it.name,
            ..v1::MirrorStatus::of(Doing::Unmirrored, it.why)
        };
        Mirror {
            state: State::Unmirrored,
            ..Mirror::new(status, Vec::new())
        }
    });
    Ok(mirrors.chain(absent).collect())
}

/// Calls `each` for every object that the replica bucket of `target` lacks, a page at a time.
///
/// # Errors
///
/// The cluster does not respond or rejects the request, or `each` fails.
pub async fn missing(target: &Target, mut each: impl FnMut(MissingObject) -> Result) -> Result {
    let mut after = Some(0);
    while let Some(from) = after {
        let (page, next) = target
            .cluster
            .list_missing(&target.volume, false, from)
            .await?;
        for listed in page {
            let what = listed.missing.unwrap_or_default();
            each(MissingObject {
                segment: listed.segment,
                length: what.length,
                since: position(what.since),
                quarantine: (!what.quarantine.is_empty()).then_some(what.quarantine),
            })?;
        }
        after = next;
    }
    Ok(())
}

/// Asks the mirror `target` to load a fresh copy of the source's metadata, and returns at once. The
/// mirror serves its current metadata until the copy arrives.
///
/// # Errors
///
/// The cluster does not respond, or it rejects the request.
pub async fn reload(target: &Target) -> Result<Reloading> {
    target.cluster.mirror_reload(&target.volume).await?;
    Ok(Reloading {
        volume: target.volume.clone(),
        state: State::Loading,
    })
}

/// What the responding nodes know to be wrong with their records, each with the volume's id.
async fn corruption(cluster: &Cluster) -> Vec<(u32, Corruption)> {
    let mut found = Vec::new();
    for (peer, status) in cluster.status_all_within(NODES_WITHIN).await {
        match status {
            Ok(status) => found.extend(status.rot.into_iter().map(|rot| {
                let corruption = Corruption {
                    node: status.node,
                    address: peer.clone(),
                    volume: rot.name,
                    position: position(rot.position),
                    records_min: rot.records_min,
                };
                (rot.volume, corruption)
            })),
            Err(error) => {
                tracing::warn!(peer, %error, "cannot ask this node whether its metadata is intact")
            }
        }
    }
    found
}

impl Mirror {
    fn new(status: v1::MirrorStatus, rotten: Vec<Corruption>) -> Self {
        let lag_known = status.lag().is_some() || status.doing() == Doing::Promoted;
        let source_bucket_retired = (status.copies.as_ref())
            .is_some_and(|copies| lineage::is_retired(status.mirror.as_ref(), copies));
        let mirror = status.mirror.unwrap_or_default();
        let is_filling = status
            .copies
            .as_ref()
            .is_some_and(v1::CopyState::is_filling);
        Self {
            copy_error: Some(status.copy_error).filter(|it| is_filling && !it.is_empty()),
            copy_stalled_ms: status.copy_stalled_ms,
            writer: status
                .upstream
                .and_then(|mut it| it.regions.pop())
                .map(|it| it.url),
            lag_known,
            source_bucket_retired,
            volume: status.name,
            state: match mirror.state() {
                v1::MirrorState::Loading => State::Loading,
                v1::MirrorState::Following => State::Following,
                v1::MirrorState::Stopped => State::Stopped,
                v1::MirrorState::Unspecified => State::Promoted,
            },
            source: mirror.source,
            source_volume: mirror.volume,
            slot: mirror.slot,
            doing: status.doing,
            detail: match status.detail.is_empty() {
                true => mirror.reason,
                false => status.detail,
            },
            applied: position(status.applied),
            complete: position(status.complete),
            source_head: status.source_head.map(Position::from),
            lag_entries: status.lag_entries,
            lag_ms: status.lag_ms,
            contact_ms: status.contact_ms,
            peer: status.peer,
            replayed: status.replayed,
            proposals: status.proposals,
            loaded_records: status.loaded_records,
            stream_bytes: status.stream_bytes,
            stream_plain_bytes: status.stream_plain_bytes,
            digests_agreed: status.digests_agreed,
            diverged_at: status.diverged.map(Position::from),
            load_bytes: status.load_bytes,
            load_reason: (!status.load_reason.is_empty()).then_some(status.load_reason),
            loads: mirror.load,
            loading: mirror.loading != 0,
            bucket: status.copies.map(ReplicaBucket::new),
            copies_leased: status.copies_leased,
            copiers: status.copiers,
            copy_clients: status.copy_clients,
            rotten,
        }
    }
}

impl ReplicaBucket {
    fn new(copies: v1::CopyState) -> Self {
        let counts = |counts: v1::CheckCounts| CheckCounts {
            segments: counts.segments,
            own_lost: counts.own_lost,
            source_lost: counts.source_lost,
            source_healed: counts.source_healed,
            reason: counts.reason,
        };
        Self {
            walking: copies.walk != 0,
            on_demand: copies.on_demand.then_some(OnDemand {
                held_bytes: copies.held_bytes,
                wanted_segments: copies.wanted_segments,
                wanted_bytes: copies.wanted_bytes,
            }),
            backup_bytes: copies.backup_bytes,
            pending_segments: copies.pending_segments,
            pending_bytes: copies.pending_bytes,
            quarantined_segments: copies.quarantined_segments,
            kept_inline_bytes: copies.kept_inline_bytes,
            copied_segments: copies.copied_segments,
            copied_bytes: copies.copied_bytes,
            pulled_bytes: copies.pulled_bytes,
            lost_segments: copies.lost_segments,
            check: copies.check.map(|check| BucketCheck {
                checks: check.checks,
                under_way: check.under_way,
                percent: check.groups * 100 / 256,
                ended: check.ended / 1_000_000_000,
                now: check.now.filter(|_| check.under_way).map(counts),
                last: check.last.map(counts),
            }),
        }
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            node,
            address,
            volume,
            position,
            records_min,
        } = self;
        write!(f, "node {node} at {address}: ")?;
        match records_min {
            0 => write!(
                f,
                "its digest of {volume} differs from the leader's or the source's at {position}"
            ),
            1 => write!(
                f,
                "at least one record of {volume} is not what was applied up to {position}"
            ),
            some => write!(
                f,
                "at least {some} records of {volume} are not what was applied up to {position}"
            ),
        }
    }
}
