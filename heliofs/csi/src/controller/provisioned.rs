//! The directories of dynamically provisioned volumes.
//!
//! Such a volume is `PARENT/NAME/data`. Pods see only `data`. The directory `NAME` around it has
//! the quota and a marker, which pods can therefore neither forge nor remove. The controller
//! deletes, expands and clones only directories whose marker names their own path. `data` is
//! created last and atomically, so a volume is complete exactly if it exists.
//!
//! A snapshot is a clone that no claim uses. Its marker has the limits of its source in place of a
//! quota, which would raise alerts about a directory that cannot grow.

use std::path::Path;

use bytes::Bytes;
use heliofs_admin::progress::Silent;
use heliofs_admin::volume::clone::clone_in;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{
    self, FileKind, FsError, QuotaKind, command::Op, maintain::Ask, maintained::Answer,
};
use heliofs_sdk::ErrorKind;
use meta_client::ClientError;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::backend::{Backend, bytes};
use crate::credentials::Credentials;
use crate::status::{Outcome, internal, status};
use crate::volume_id::{SNAPSHOT_SUFFIX, VolumeId};
use crate::wire::csi;

/// The last component of every provisioned volume's path.
pub(super) const DATA: &str = "data";

/// The extended attribute with the [`Marker`].
pub(crate) const MARKER: &str = "trusted.heliofs.csi";

#[derive(Serialize, Deserialize, PartialEq, Eq)]
struct Marker {
    /// The volume's directory. A copy or a moved directory has a marker with another path.
    directory: String,
    /// The directory that the volume was cloned from.
    source: Option<String>,
    /// For a snapshot, the limits that its source had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
}

/// The capacity that a request accepts. 0 means no bound.
#[derive(Clone, Copy)]
pub(super) struct Capacity {
    pub(super) min: u64,
    pub(super) max: u64,
}

impl Capacity {
    /// The quota for a new volume. 0 means none.
    fn quota(self) -> u64 {
        if self.min > 0 { self.min } else { self.max }
    }

    fn accepts(self, quota: u64) -> bool {
        let bytes = if quota == 0 { u64::MAX } else { quota };
        self.min <= bytes && (self.max == 0 || bytes <= self.max)
    }
}

/// The limits of a volume. 0 means none.
#[derive(Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
struct Limits {
    bytes: u64,
    inodes: u64,
}

impl Limits {
    /// Empty files take space on the metadata disks, which all claims share. A claim holds as many
    /// files as a disk of its size has blocks of 4 KiB, and a tiny one still holds a few thousand.
    fn of(bytes: u64) -> Self {
        let inodes = (bytes / 4096).max(4096);
        Self { bytes, inodes }
    }
}

/// The marked directory around a volume.
struct Outer {
    parent: u64,
    name: Bytes,
    ino: u64,
}

/// Creates the volume or completes it, and returns its capacity.
pub(super) async fn create(
    backend: &Backend,
    id: &VolumeId,
    capacity: Capacity,
    source: Option<&VolumeId>,
) -> Outcome<u64> {
    backend.require_writable("create a volume")?;
    let wanted = Marker {
        directory: id.directory(),
        source: source.map(VolumeId::directory),
        limits: None,
    };
    let differs = |what| Status::already_exists(format!("{id} already exists with another {what}"));
    // The source may be gone by the time that a finished clone is requested again.
    if let Some(data) = backend.find(&id.path).await? {
        let ino = backend
            .session
            .get_attr(Ino(data))
            .await
            .map_err(status)?
            .0
            .parent;
        if marker(backend, ino).await? != Some(wanted) {
            return Err(differs("origin"));
        }
        let quota = quota(backend, ino).await?.bytes_max;
        return capacity
            .accepts(quota)
            .then_some(quota)
            .ok_or_else(|| differs("capacity"));
    }
    let mut limits = Limits::of(capacity.quota());
    if let Some(source) = source {
        let original = limits_of(backend, &require(backend, source).await?).await?;
        limits.inodes = inherited_inodes(limits, original);
        let needed = original.bytes;
        if capacity.quota() != 0 && capacity.quota() < needed {
            return Err(Status::out_of_range(format!(
                "a clone of {source} needs a capacity of at least {needed} bytes"
            )));
        }
    }
    build(backend, id, &wanted, limits, source).await?;
    // Another controller may have removed the directory meanwhile.
    if backend.find(&id.path).await?.is_none() {
        return Err(Status::aborted(format!(
            "{id} was removed while it was created"
        )));
    }
    Ok(capacity.quota())
}

/// Creates the snapshot `id` of `source`, unless it exists.
pub(super) async fn snapshot(
    backend: &Backend,
    id: &VolumeId,
    source: &VolumeId,
) -> Outcome<csi::Snapshot> {
    backend.require_writable("create a snapshot")?;
    if backend.find(&id.path).await?.is_none() {
        let wanted = Marker {
            directory: id.directory(),
            source: Some(source.directory()),
            limits: Some(limits_of(backend, &require(backend, source).await?).await?),
        };
        build(backend, id, &wanted, Limits::default(), Some(source)).await?;
    }
    let snapshot = describe(backend, id).await?;
    if snapshot.source_volume_id != source.to_string() {
        return Err(Status::already_exists(format!(
            "{id} already exists with another origin"
        )));
    }
    Ok(snapshot)
}

/// The snapshot `id`, if it is complete.
pub(super) async fn describe(backend: &Backend, id: &VolumeId) -> Outcome<csi::Snapshot> {
    const NANOS_PER_SECOND: i64 = 1_000_000_000;
    let outer = require(backend, id).await?;
    let data = backend.subdirectory(outer.ino, DATA).await?;
    let Some((data, marker)) = data.zip(marker(backend, outer.ino).await?) else {
        return Err(Status::not_found(format!("{id} was deleted")));
    };
    Ok(csi::Snapshot {
        size_bytes: marker
            .limits
            .unwrap_or_default()
            .bytes
            .try_into()
            .unwrap_or(i64::MAX),
        snapshot_id: id.to_string(),
        source_volume_id: format!("{}{}", id.volume, marker.source.unwrap_or_default()),
        creation_time: Some(csi::Timestamp {
            seconds: data.btime / NANOS_PER_SECOND,
            nanos: (data.btime % NANOS_PER_SECOND) as i32,
        }),
        ready_to_use: true,
    })
}

/// Whether `id` is a snapshot or a directory in one. Users may give their own such a name too.
pub(crate) async fn is_in_snapshot(credentials: &Credentials, id: &VolumeId) -> Outcome<bool> {
    for (at, name) in id.path.iter().enumerate() {
        if !name.ends_with(SNAPSHOT_SUFFIX) {
            continue;
        }
        let backend = Backend::open(credentials, &id.volume).await?;
        let is_marked = async {
            match backend.find(&id.path[..=at]).await? {
                Some(ino) => Ok(marker(&backend, ino).await?.is_some()),
                None => Ok(false),
            }
        };
        let is_marked = is_marked.await;
        if backend.close(is_marked).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The limits of a volume, or those that a snapshot has recorded.
async fn limits_of(backend: &Backend, outer: &Outer) -> Outcome<Limits> {
    if let Some(limits) = marker(backend, outer.ino).await?.and_then(|it| it.limits) {
        return Ok(limits);
    }
    let quota = quota(backend, outer.ino).await?;
    // A copy must fit, although the limit may have been lowered below the usage.
    let fitting = |limit: u64, used: u64| if limit == 0 { 0 } else { limit.max(used) };
    Ok(Limits {
        bytes: fitting(quota.bytes_max, quota.used_bytes),
        inodes: fitting(quota.inodes_max, quota.used_inodes),
    })
}

/// Creates or completes the directories of a volume or a snapshot.
async fn build(
    backend: &Backend,
    id: &VolumeId,
    wanted: &Marker,
    limits: Limits,
    source: Option<&VolumeId>,
) -> Outcome {
    let outer = prepare(backend, id, wanted).await?;
    let filled = fill(backend, &outer, id, limits, source).await;
    // Kubernetes does not delete a volume whose creation has failed for good.
    if filled
        .as_ref()
        .is_err_and(|it| it.code() != tonic::Code::Unavailable)
        && backend.subdirectory(outer.ino, DATA).await?.is_none()
    {
        remove(backend, &outer).await?;
    }
    filled
}

/// The inode limit of a clone or an expanded volume. It is never tighter than the original's,
/// which an administrator may have raised, and which earlier releases did not set.
fn inherited_inodes(limits: Limits, original: Limits) -> u64 {
    match original.inodes {
        0 => 0,
        inodes => inodes.max(limits.inodes),
    }
}

/// Creates the outer directory and its ancestors, and marks it.
async fn prepare(backend: &Backend, id: &VolumeId, wanted: &Marker) -> Outcome<Outer> {
    let [ancestors @ .., name, _] = id.path.as_slice() else {
        return Err(not_provisioned(id));
    };
    let mut parent = Ino::ROOT.0;
    for ancestor in ancestors {
        parent = make_directory(backend, parent, ancestor, 0o755).await?.ino;
        if marker(backend, parent).await?.is_some() {
            return Err(Status::invalid_argument(format!(
                "{id} would be inside the volume `{ancestor}`: choose another `directory`"
            )));
        }
    }
    let made = make_directory(backend, parent, name, 0o700).await?;
    let is_own = match marker(backend, made.ino).await? {
        // A snapshot's source may have been expanded since an interrupted attempt.
        Some(found) => found.directory == wanted.directory && found.source == wanted.source,
        // An attempt was interrupted before it set the marker, or there was none.
        None => made.size == 0,
    };
    if !is_own {
        return Err(Status::already_exists(format!(
            "the directory `{name}` already exists with other content"
        )));
    }
    let value = serde_json::to_vec(wanted).map_err(internal("encode the marker"))?;
    let mark = Op::SetXattr(v1::SetXattr {
        ino: made.ino,
        name: bytes(MARKER),
        value: value.into(),
        ..v1::SetXattr::default()
    });
    backend.change(mark).await.map_err(status)?;
    Ok(Outer {
        parent,
        name: bytes(name),
        ino: made.ino,
    })
}

/// Sets the quota, and then creates the directory that pods see.
async fn fill(
    backend: &Backend,
    outer: &Outer,
    id: &VolumeId,
    limits: Limits,
    source: Option<&VolumeId>,
) -> Outcome {
    if limits.bytes != 0 {
        set_quota(backend, outer.ino, limits).await?;
    }
    let Some(source) = source else {
        // A pod may run as any user, and only the pods of this claim can reach the directory.
        return make_directory(backend, outer.ino, DATA, 0o777)
            .await
            .map(drop);
    };
    // What an interrupted clone has left would count against the quota.
    let listed = backend
        .session
        .read_dir(Ino(outer.ino), 0, 1024, false)
        .await;
    for entry in listed.map_err(status)?.0.entries {
        if entry
            .name
            .starts_with(heliofs_proto::names::CLONE_PREFIX.as_bytes())
        {
            let remove = Op::RemoveTree(v1::RemoveTree {
                parent: outer.ino,
                name: entry.name,
            });
            backend.change(remove).await.map_err(status)?;
        }
    }
    let (from, to) = (source.path.join("/"), id.path.join("/"));
    let cloned = clone_in(&backend.session, Path::new(&from), Path::new(&to), &Silent).await;
    if cloned.as_ref().is_ok_and(|it| it.source_changed) {
        tracing::warn!(
            volume = %id,
            "the source changed during the copy, so files that were moved or removed may be missing; finish the upgrade of the metadata nodes and mirrors"
        );
    }
    cloned.map(drop).map_err(|error| match error.kind() {
        // Such an error may name the mounts and files of other claims.
        ErrorKind::Other => {
            tracing::warn!(volume = %id, %error, "a clone failed");
            Status::internal("the clone failed: the controller's log has the reason")
        }
        _ => status(error),
    })
}

/// Deletes the volume, if it exists. With a trash, it stays there for the trash's retention.
pub(super) async fn delete(backend: &Backend, id: &VolumeId) -> Outcome {
    // First, because a mirror that lacks the directory may only be behind.
    backend.require_writable("delete a volume")?;
    match find(backend, id).await? {
        Some(outer) => remove(backend, &outer).await,
        None => Ok(()),
    }
}

async fn remove(backend: &Backend, outer: &Outer) -> Outcome {
    let has_quota = quota(backend, outer.ino).await?.bytes_max != 0;
    let remove = Op::RemoveTree(v1::RemoveTree {
        parent: outer.parent,
        name: outer.name.clone(),
    });
    match backend.change(remove).await {
        Ok(_) | Err(ClientError::Verdict(FsError::NotFound)) => {}
        Err(error) => return Err(status(error)),
    }
    let release = Op::QuotaRemove(v1::QuotaRemove {
        kind: QuotaKind::Directory.into(),
        id: outer.ino,
    });
    // A retry could not find the quota any more, and the volume itself is gone.
    if has_quota && let Err(error) = backend.change(release).await {
        tracing::warn!(%error, inode = outer.ino, "cannot remove the quota of a deleted volume");
    }
    Ok(())
}

/// Raises the volume's quota if it is too low, and returns its capacity.
pub(super) async fn expand(backend: &Backend, id: &VolumeId, capacity: Capacity) -> Outcome<u64> {
    backend.require_writable("expand a volume")?;
    let outer = require(backend, id).await?;
    let quota = quota(backend, outer.ino).await?;
    let original = Limits {
        bytes: quota.bytes_max,
        inodes: quota.inodes_max,
    };
    let mut limits = match original.bytes {
        // It was created without a capacity, or restored from the trash.
        0 => Limits::of(capacity.quota()),
        quota if capacity.accepts(quota) => return Ok(quota),
        quota if quota > capacity.min => {
            return Err(Status::out_of_range(format!(
                "{id} has a capacity of {quota} bytes, and cannot shrink"
            )));
        }
        _ => Limits::of(capacity.min),
    };
    limits.inodes = inherited_inodes(limits, original);
    set_quota(backend, outer.ino, limits).await?;
    Ok(limits.bytes)
}

fn not_provisioned(id: &VolumeId) -> Status {
    Status::failed_precondition(format!(
        "the driver did not provision {id}, so it does not delete, expand or clone it"
    ))
}

/// The marked directory around the volume. It fails for any other directory that exists.
async fn find(backend: &Backend, id: &VolumeId) -> Outcome<Option<Outer>> {
    if let [ancestors @ .., name, _] = id.path.as_slice()
        && let Some(parent) = backend.find(ancestors).await?
        && let Some(found) = backend.subdirectory(parent, name).await?
        && let Some(marker) = marker(backend, found.ino).await?
        && marker.directory == id.directory()
    {
        return Ok(Some(Outer {
            parent,
            name: bytes(name),
            ino: found.ino,
        }));
    }
    match backend.find(&id.path).await? {
        Some(_) => Err(not_provisioned(id)),
        None => Ok(None),
    }
}

async fn require(backend: &Backend, id: &VolumeId) -> Outcome<Outer> {
    backend.require(id).await?;
    let found = find(backend, id).await?;
    found.ok_or_else(|| Status::not_found(format!("{id} was deleted")))
}

async fn marker(backend: &Backend, ino: u64) -> Outcome<Option<Marker>> {
    let found = backend.session.try_get_xattr(Ino(ino), bytes(MARKER)).await;
    let marker = found
        .map_err(status)?
        .0
        .map(|value| serde_json::from_slice(&value));
    marker
        .transpose()
        .map_err(internal(format!("decode {MARKER} of inode {ino}")))
}

async fn make_directory(
    backend: &Backend,
    parent: u64,
    name: &str,
    mode: u32,
) -> Outcome<v1::Attr> {
    let create = Op::Create(v1::Create {
        parent,
        name: bytes(name),
        kind: FileKind::Directory.into(),
        mode,
        exclusive: true,
        ..v1::Create::default()
    });
    let made = match backend.change(create).await {
        Ok(reply) => reply.attr,
        Err(ClientError::Verdict(FsError::Exists)) => backend.subdirectory(parent, name).await?,
        Err(error) => return Err(status(error)),
    };
    made.ok_or_else(|| Status::unavailable(format!("`{name}` was removed at the same time")))
}

/// The directory's own quota. Its limits are 0 if it has none.
async fn quota(backend: &Backend, ino: u64) -> Outcome<v1::Quota> {
    let ask = Ask::ListQuotas(v1::ListQuotas {
        after_kind: QuotaKind::Directory.into(),
        after_id: ino - 1,
        quotas_max: 1,
    });
    let Answer::Quotas(page) = backend.session.maintain(ask).await.map_err(status)? else {
        return Err(Status::internal("the cluster sent an unexpected response"));
    };
    let own = |it: &v1::Quota| (it.kind(), it.id) == (QuotaKind::Directory, ino) && !it.removed;
    Ok(page.quotas.into_iter().find(own).unwrap_or_default())
}

async fn set_quota(backend: &Backend, ino: u64, limits: Limits) -> Outcome {
    let set = Op::QuotaSet(v1::QuotaSet {
        kind: QuotaKind::Directory.into(),
        id: ino,
        bytes_max: Some(limits.bytes),
        inodes_max: Some(limits.inodes),
    });
    backend
        .change(set)
        .await
        .map(drop)
        .map_err(|error| match error {
            ClientError::Verdict(FsError::NotPermitted) => Status::permission_denied(
                "a volume's capacity is a quota, and setting one requires an admin token",
            ),
            ClientError::Verdict(FsError::Busy) => {
                Status::unavailable("a quota above or inside the volume is still being counted")
            }
            other => status(other),
        })
}
