//! Proves from a bucket's markers whose prefix it is. Commands delete objects only through the proof.

use blockstore::object::marker::{EPOCH_NAME, MARKER_NAME};
use blockstore::{Bucket, StoreError};
use heliofs_backup::index::DIRECTORY;
use heliofs_backup::lineage::{Claim, Standing, evidence};
use heliofs_proto::v1::Volume;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError};

use super::{Authority, not_a_drill};
use crate::volume::{deployment, lookup, segments};

/// A prefix from which the caller may delete.
pub(crate) struct Owned<'a>(&'a Bucket);

impl Owned<'_> {
    /// Deletes one object.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), StoreError> {
        self.0.delete(name).await
    }

    /// Deletes all objects, the markers last, and returns their number.
    pub(crate) async fn delete_all(self) -> Result<u64, StoreError> {
        self.0.delete_all().await
    }
}

/// What the markers say about the prefix of an existing volume.
pub(crate) enum Ownership<'a> {
    /// It belongs to this volume in this cluster.
    Ours(Owned<'a>),
    /// Somebody else may need its objects, for this reason.
    NotOurs(String),
}

impl<'a> Ownership<'a> {
    /// Fails unless the prefix is ours.
    pub(crate) fn required(self) -> Result<Owned<'a>> {
        match self {
            Self::Ours(owned) => Ok(owned),
            Self::NotOurs(why) => Err(Error::new(why).hint(
                "run the command in the cluster that writes the volume; `heliofs config` shows its bucket",
            )),
        }
    }
}

/// Reads the markers in `bucket`, which is the own bucket of `volume`. Writes nothing.
///
/// Errors: the markers cannot be read, so the owner is unknown.
pub(crate) async fn ownership<'a>(
    _: Authority,
    volume: &Volume,
    bucket: &'a Bucket,
) -> Result<Ownership<'a>, StoreError> {
    let not_ours = |why: String| Ok(Ownership::NotOurs(why));
    if let Some(reason) = lookup::demotion(volume) {
        return not_ours(reason.to_owned());
    }
    if lookup::borrows_bucket(volume) {
        return not_ours(format!("{} uses the bucket of its source", volume.name));
    }
    match bucket.check_marker(bucket.uuid()).await {
        Ok(()) => {}
        Err(StoreError::NotFound { key }) => {
            return not_ours(format!("the marker object is missing (`{key}`)"));
        }
        Err(StoreError::AlreadyExists { detail, .. }) => {
            // Fails if the marker is damaged rather than another volume's.
            bucket.owner().await?;
            return not_ours(detail);
        }
        Err(error) => return Err(error),
    }
    // `volume` was read before the markers, so they cannot show that it is behind.
    let claim = Claim::at(volume.position.unwrap_or_default().into());
    let standing = evidence::markers(bucket).await?.standing(claim);
    if matches!(standing, Standing::Succeeded { .. }) {
        return not_ours(format!(
            "{standing}, so nothing is deleted from {}",
            bucket.key("")
        ));
    }
    Ok(Ownership::Ours(Owned(bucket)))
}

/// What a prefix holds before a volume claims it.
pub(crate) enum Prefix<'a> {
    /// Nothing.
    Free,
    /// The data of a volume that this deployment does not have. Another cluster may, so it is
    /// deleted only with the operator's consent.
    Used(Owned<'a>),
}

/// Looks at a prefix that a volume of the deployment at `first` is about to claim. Writes nothing.
///
/// Errors: the prefix must not be claimed even by force, or its owner is unknown.
pub(crate) async fn inspect<'a>(
    _: Authority,
    first: &Cluster,
    bucket: &'a Bucket,
) -> Result<Prefix<'a>> {
    let mut found = Prefix::Free;
    // Each shard may have another owner.
    for shard in bucket.shards() {
        if let Prefix::Used(_) = inspect_shard(first, &shard).await? {
            found = Prefix::Used(Owned(bucket));
        }
    }
    Ok(found)
}

async fn inspect_shard<'a>(first: &Cluster, bucket: &'a Bucket) -> Result<Prefix<'a>> {
    let owner = match bucket.owner().await {
        Ok(Some(owner)) => owner,
        // S3 denies a missing object to credentials that may not list.
        Ok(None) | Err(StoreError::Denied { .. }) => return inspect_unmarked(bucket).await,
        Err(error) => return Err(error.into()),
    };
    let volumes = match first.list_objects("meta-store", None).await {
        Ok(stores) if !stores.is_empty() => deployment::volumes(first).await?,
        // Releases without this call have a single meta store.
        Ok(_) | Err(ClusterError::Invalid(_)) => first.list_volumes().await?,
        Err(error) => return Err(error.into()),
    };
    match volumes
        .iter()
        .find(|volume| uuids(volume).any(|uuid| uuid == owner))
    {
        None => Ok(Prefix::Used(Owned(bucket))),
        Some(user) => Err(Error::new(format!(
            "the bucket holds data of another volume `{}`, which this deployment uses as `{}`",
            bucket.volume_name(),
            user.name
        ))
        .with_kind(ErrorKind::AlreadyExists)
        .hint("nothing was changed; choose another name or bucket")),
    }
}

/// `destroy` deletes everything below a prefix, so a volume must not adopt what is already there.
async fn inspect_unmarked(bucket: &Bucket) -> Result<Prefix<'_>> {
    let mut objects = match bucket.list("").await {
        Ok(objects) => objects,
        // Such credentials cannot empty a prefix either, and the claim never replaces a marker.
        Err(StoreError::Denied { .. }) => return Ok(Prefix::Free),
        Err(error) => return Err(error.into()),
    };
    // An interrupted command may have left a probe or a partial marker.
    objects.retain(|(name, _)| name == MARKER_NAME || !name.starts_with(MARKER_NAME));
    let mut names = objects.iter().map(|(name, _)| name);
    let is_a_volumes = |name: &str| {
        name == EPOCH_NAME
            || evidence::is_marker(name)
            || name.starts_with(DIRECTORY)
            || name.starts_with(heliofs_backup::sets::DIRECTORY)
            || segments::parse_name(name).is_some()
    };
    match names.find(|name| !is_a_volumes(name)) {
        Some(name) => Err(Error::new(format!(
            "the prefix has no readable marker and is not empty: it holds `{}`",
            bucket.key(name)
        ))
        .with_kind(ErrorKind::AlreadyExists)
        .hint("nothing was changed; choose another name or bucket, or move those objects away")),
        None if objects.is_empty() => Ok(Prefix::Free),
        None => Ok(Prefix::Used(Owned(bucket))),
    }
}

fn uuids(volume: &Volume) -> impl Iterator<Item = &str> {
    let buckets = volume.storage.iter().chain(&volume.second);
    buckets.map(|storage| storage.uuid.as_str())
}

/// Fails unless both are regions of one volume. Equal ids do not prove that, because clusters
/// choose them independently.
pub(crate) fn same_volume(one: &Volume, other: &Volume) -> Result<()> {
    not_a_drill(one)?;
    not_a_drill(other)?;
    if one.id == other.id && one.origin() == other.origin() {
        return Ok(());
    }
    Err(Error::new(format!(
        "{} and {} are not the same volume: their ids or uuids differ",
        one.name, other.name
    ))
    .hint("nothing was changed; check the addresses of both clusters"))
}
