//! Gives a volume a fence store, or takes it away.

pub(crate) mod takeover;

use std::time::Duration;

use blockstore::StoreError;
use blockstore::object::Register;
use heliofs_proto::feature::Feature;
use heliofs_proto::v1::{FenceStore, StorageConfig, UpdateVolumeRequest, Volume};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Cluster;
use mirror_sync::fence::{self, TakeError, marker::Me};

use crate::progress::Progress;
use crate::volume::storage::{ServerSideEncryption, StorageKind, store_options};
use crate::volume::{Lazy, LazyCredentials};

/// Shorter ones would lapse at every hiccup of a store.
const LEASE: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(600);

/// GCS accepts one write per second to an object, and the marker is renewed five times per lease.
const GCS_LEASE_MIN: Duration = Duration::from_secs(10);

/// Which fence store a volume should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum FenceChoice {
    /// The one that it has now, if any.
    #[default]
    Unchanged,
    /// No fence store.
    None,
    /// The S3, Azure or GCS bucket at this address. The server must support conditional PUT requests.
    /// The address may end with `#sse=KIND` or `#sse=kms,KEY`, which [`Self::encrypted`] appends.
    Bucket(String),
}

/// No bucket's address contains a `#`. A new field or variant would break existing callers.
const SSE: &str = "#sse=";

impl FenceChoice {
    /// The bucket at `address`, whose marker is written with this server-side encryption.
    pub fn encrypted(address: &str, sse: &ServerSideEncryption) -> Self {
        let kind = match sse {
            ServerSideEncryption::BucketDefault => "none",
            ServerSideEncryption::Aes256 => "aes256",
            ServerSideEncryption::Kms(None) => "kms",
            ServerSideEncryption::Kms(Some(key)) => &format!("kms,{key}"),
        };
        Self::Bucket(format!("{address}{SSE}{kind}"))
    }
}

/// The inverse of [`FenceChoice::encrypted`].
fn split_encryption(bucket: &str) -> Result<(&str, Option<ServerSideEncryption>)> {
    let Some((address, sse)) = bucket.split_once(SSE) else {
        return Ok((bucket, None));
    };
    let mut parts = sse.splitn(2, ',');
    Ok((
        address,
        ServerSideEncryption::parse(parts.next(), parts.next())?,
    ))
}

/// A fence store: a bucket outside both regions, whose marker says which of them may write.
#[derive(Clone, Debug)]
pub struct FenceOptions {
    /// Which bucket.
    pub store: FenceChoice,
    /// The bucket's region. It may be empty if the address includes it.
    pub region: String,
    /// How long a region may write after it last renewed the marker, from 1 second to 10 minutes.
    pub lease: Duration,
    /// Credentials that can write the marker.
    pub credentials: LazyCredentials,
    /// Whether `credentials` were given explicitly, and so replace those that the cluster knows.
    pub replace_credentials: bool,
}

impl Default for FenceOptions {
    fn default() -> Self {
        Self {
            store: FenceChoice::Unchanged,
            region: String::new(),
            lease: Duration::from_secs(10),
            credentials: Lazy::default(),
            replace_credentials: false,
        }
    }
}

impl FenceOptions {
    /// Whether the volume should have no fence store.
    pub(crate) fn is_none(&self) -> bool {
        self.store == FenceChoice::None
    }

    fn credentials(&self, kind: StorageKind) -> Result<(String, String)> {
        let credentials = self.credentials.get_for(kind)?;
        Ok((credentials.access_key, credentials.secret_key))
    }

    /// The store that is named, or else the `known` one with credentials that can write its marker.
    pub(crate) fn or_known(&self, mut known: Option<FenceStore>) -> Result<Option<FenceStore>> {
        let store = known.as_mut().and_then(|fence| fence.store.as_mut());
        let Some(store) = store.filter(|_| self.store == FenceChoice::Unchanged) else {
            return self.resolve(known.as_ref());
        };
        if store.write_withheld || self.replace_credentials {
            let kind = StorageKind::known(&store.storage)?;
            (store.access_key, store.secret_key) = self.credentials(kind)?;
            store.write_withheld = false;
            if store.secret_key.is_empty() {
                return Err(Error::new(format!(
                    "the mirror has no credentials for the fence store {}",
                    store.bucket
                ))
                .hint("set HELIOFS_ACCESS_KEY_FENCE and HELIOFS_SECRET_KEY_FENCE"));
            }
        }
        Ok(known)
    }

    /// The store that is named, if any. `known` is the one that the volume has now.
    pub(crate) fn resolve(&self, known: Option<&FenceStore>) -> Result<Option<FenceStore>> {
        if self.store == FenceChoice::Unchanged && self.replace_credentials {
            return Err(Error::usage(
                "--fence-access-key and --fence-secret-key need --fence-store",
            ));
        }
        let FenceChoice::Bucket(bucket) = &self.store else {
            return Ok(None);
        };
        if !LEASE.contains(&self.lease) {
            return Err(Error::usage("--fence-lease is out of bounds")
                .hint("choose a value from 1s to 10m"));
        }
        let (bucket, sse) = split_encryption(bucket)?;
        let kind = StorageKind::of_url(bucket);
        if kind == StorageKind::Gcs && self.lease < GCS_LEASE_MIN {
            return Err(Error::usage("--fence-lease is too short for GCS")
                .hint("choose at least 10s, because GCS limits how often an object is replaced"));
        }
        let (access_key, secret_key) = self.credentials(kind)?;
        let mut store = StorageConfig {
            storage: kind.name().to_owned(),
            bucket: bucket.to_owned(),
            access_key,
            secret_key,
            region: self.region.clone(),
            ..StorageConfig::default()
        };
        ServerSideEncryption::set(sse, &mut store, known.and_then(|it| it.store.as_ref()))?;
        Ok(Some(FenceStore {
            store: Some(store),
            lease_ms: u32::try_from(self.lease.as_millis()).unwrap_or(u32::MAX),
        }))
    }
}

/// Refuses at a mirror, and at a source that was superseded.
pub(crate) fn written_here(volume: &Volume) -> Result<()> {
    super::lookup::not_demoted(volume)?;
    match &volume.mirror {
        None => Ok(()),
        Some(mirror) => Err(Error::new(format!(
            "{} is a mirror: its fence store is configured at the source",
            volume.name
        ))
        .with_kind(ErrorKind::ReadOnly)
        .hint(format!("run the command at {}", mirror.source_url()))),
    }
}

/// The feature version of the first release that can open this fence store.
pub(crate) fn feature_version(fence: &FenceStore) -> u32 {
    match fence.store.as_ref().and_then(StorageKind::of) {
        Some(StorageKind::Azure | StorageKind::Gcs) => Feature::StoreOptions.version(),
        _ if fence.store.iter().any(|it| !it.sse.is_empty()) => Feature::StoreOptions.version(),
        _ => 0,
    }
}

/// Fails if a mirror of `volume` may be unable to open the fence store. Such a mirror could not
/// write after its promotion. The volume's feature version rises only when all mirrors support it.
fn known_by_mirrors(volume: &Volume, fence: &FenceStore) -> Result<()> {
    let found = volume.settings.unwrap_or_default().core_level;
    let needed = feature_version(fence);
    if found >= needed {
        return Ok(());
    }
    Err(Error::new(format!(
        "a fence store on Azure or GCS or with --fence-sse needs feature version {needed}, \
         but {} has {found}",
        volume.name
    ))
    .hint("upgrade all metadata nodes and mirrors first, or use a fence store on S3"))
}

/// Refuses unless every node of the cluster says that it knows fence stores: another one would lead and write without looking.
pub(crate) async fn known_by_all(cluster: &Cluster, fence: &FenceStore) -> Result<()> {
    let version = feature_version(fence);
    let mut unknowing = Vec::new();
    for (peer, status) in cluster.status_all().await {
        match status {
            Ok(status) if status.fences && status.core_level_max >= version => {}
            Ok(_) => unknowing.push(format!("{peer} runs an earlier release")),
            Err(error) => unknowing.push(format!("{peer} does not respond: {error}")),
        }
    }
    match unknowing.is_empty() {
        true => Ok(()),
        false => Err(Error::new(format!(
            "cannot confirm that all metadata nodes support fence stores: {}",
            unknowing.join("; ")
        ))
        .hint("upgrade, start or remove them first; `heliofs raft status` shows them")),
    }
}

async fn expect_usable(cluster: &Cluster, volume: &Volume, store: &FenceStore) -> Result<()> {
    written_here(volume)?;
    known_by_all(cluster, store).await?;
    known_by_mirrors(volume, store)
}

/// Refuses a fence store that can't be reached, or that the volume can't have; makes its bucket. Changes nothing of the volume.
pub(crate) async fn prepare(cluster: &Cluster, volume: &Volume, store: &FenceStore) -> Result<()> {
    expect_usable(cluster, volume, store).await?;
    let version = volume.settings.unwrap_or_default().core_level;
    qualify(store, fence::prefix(volume), version).await
}

/// Creates the bucket of a fence store, and probes it below `prefix` for a volume with this feature
/// version. The test object stays, because a fence store need not allow deletions.
pub(crate) async fn qualify(store: &FenceStore, prefix: &str, version: u32) -> Result<()> {
    let needed = Feature::UnquotedEtags.version();
    let (bucket, options) = (store.store.clone().unwrap_or_default(), store_options());
    let probe = Register::open(
        &bucket,
        prefix,
        ".heliofs-fence-probe",
        options.attempt_timeout,
    )?;
    blockstore::object::create_bucket(&bucket, &options).await?;
    let qualified = probe.qualify().await;
    qualified.map_err(|error| not_claimed(error.into()))?;
    if probe.strips_quotes() && version < needed {
        return Err(Error::new(format!(
            "a fence store that compares ETags without quotes needs feature version \
             {needed}, but the volume has {version}"
        ))
        .hint("upgrade all metadata nodes and mirrors first"));
    }
    Ok(())
}

/// Makes the volume's marker name this cluster, then tells the cluster to keep it. The caller has
/// probed the store.
pub(crate) async fn fence(
    cluster: &Cluster,
    volume: &Volume,
    store: FenceStore,
    progress: &dyn Progress,
) -> Result<Volume> {
    expect_usable(cluster, volume, &store).await?;
    let status = cluster.status().await?;
    let me = Me {
        volume: volume.id,
        cluster: status.cluster_id,
        epoch: volume.position.unwrap_or_default().epoch,
    };
    let url = url_of(&status);
    let register = fence::open(&store, fence::prefix(volume))?;
    fence::claim(&register, me, &url, fence::lease(&store))
        .await
        .map_err(not_claimed)?;
    let kind = store.store.as_ref().and_then(StorageKind::of);
    let update = UpdateVolumeRequest {
        name: volume.name.clone(),
        fence: Some(store),
        ..UpdateVolumeRequest::default()
    };
    let fenced = cluster.update_volume(update).await?;
    if kind == Some(StorageKind::Gcs) {
        progress.note(
            "note: heliofs cannot check a fence store on GCS for versioning or soft delete; turn \
             both off, or the bucket keeps a version of the marker for every renewal",
        );
        return Ok(fenced);
    }
    // Unlike the bucket's settings, this can be read with the permissions that a fence store needs.
    match register.read().await {
        Ok(Some((_, version))) if version.is_retained() => {
            progress.note(&format!("warning: {}", fence::VERSIONED));
        }
        Ok(_) => {}
        Err(error) => tracing::warn!(%error, "cannot tell whether the fence store has versioning"),
    }
    Ok(fenced)
}

fn not_claimed(error: TakeError) -> Error {
    match error {
        // `format` replaces the hint, so the message names the permissions.
        TakeError::Store(StoreError::Denied { .. }) => Error::new(format!(
            "{error}; a fence store needs GetObject, PutObject and ListBucket"
        ))
        .hint(
            "without ListBucket, S3 denies access to a marker that does not exist yet; a bucket \
             that requires encryption also needs --fence-sse or --fence-sse-kms-key",
        ),
        TakeError::Store(_) => {
            Error::new(error).hint("check the fence store's address, and repeat the command")
        }
        _ => Error::new(error).hint(
            "if that region is permanently lost, delete the marker object in the fence store first",
        ),
    }
}

/// Gives up the marker of the fence store that the volume has now, before it gets `next`, another one or none: a mirror that does
/// not know of the change must not believe a marker that nobody renews. Until the change is made the volume is read-only.
pub(crate) async fn give_up(
    cluster: &Cluster,
    volume: &Volume,
    next: Option<&FenceStore>,
) -> Result<()> {
    let bucket = |fence: &FenceStore| fence.store.clone().unwrap_or_default().bucket;
    let Some(now) = &volume.fence else {
        return Ok(());
    };
    if volume.mirror.is_some() || next.is_some_and(|next| bucket(next) == bucket(now)) {
        return Ok(());
    }
    let unreachable = |error: &dyn std::fmt::Display| {
        Error::new(format!(
            "cannot release the marker in the fence store {}: {error}",
            bucket(now)
        ))
        .hint("a mirror could use the stale marker for a promotion; if that store is permanently lost, use --abandon-fence")
    };
    let register = fence::open(now, fence::prefix(volume)).map_err(|error| unreachable(&error))?;
    let me = Me {
        volume: volume.id,
        cluster: cluster.status().await?.cluster_id,
        epoch: volume.position.unwrap_or_default().epoch,
    };
    match fence::give_up(&register, me).await {
        Ok(()) => Ok(()),
        // Without its fence store this cluster would write beside that one.
        Err(TakeError::TakenBy(marker)) => Err(Error::new(format!(
            "{} has been taken over by the cluster at {}, with epoch {}",
            volume.name, marker.url, marker.epoch
        ))
        .hint("`heliofs mirror rejoin` turns this volume into a mirror of that cluster")),
        Err(error) => Err(unreachable(&error)),
    }
}

/// META-URL of a cluster, as its nodes are known to each other.
pub(crate) fn url_of(status: &heliofs_proto::v1::StatusResponse) -> String {
    let addresses: Vec<&str> = status
        .nodes
        .iter()
        .map(|node| node.address.as_str())
        .collect();
    format!("helio://{}", addresses.join(","))
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::VolumeSettings;

    use super::*;

    #[test]
    fn a_fence_store_on_azure_or_gcs_waits_until_all_mirrors_can_open_it() {
        let is_accepted = |storage: &str, core_level| {
            let volume = Volume {
                settings: Some(VolumeSettings {
                    core_level,
                    ..VolumeSettings::default()
                }),
                ..Volume::default()
            };
            let fence = FenceStore {
                store: Some(StorageConfig {
                    storage: storage.to_owned(),
                    ..StorageConfig::default()
                }),
                ..FenceStore::default()
            };
            known_by_mirrors(&volume, &fence).is_ok()
        };
        assert!(is_accepted("s3", 1));
        for storage in ["azure", "gcs"] {
            assert!(!is_accepted(storage, Feature::StoreOptions.version() - 1));
            assert!(is_accepted(storage, Feature::StoreOptions.version()));
        }
    }
}
