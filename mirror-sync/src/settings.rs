//! Keeps a mirror's copy of the source's bucket address, credentials and wrapped keys current.
//!
//! A mirror on the source's bucket may have its own address or credentials for it. They stay until
//! the source changes its own, so the mirror stores what the source said last as a baseline.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use blockstore::object::backend::layout::without_options;
use futures::future::join_all;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, MirrorState, StorageConfig, local_command::Op};

use crate::follow::Failed;
use crate::sources::{Link, Sources};
use crate::target::Target;
use crate::{fence, probe, record};

/// How often a promoted volume asks its former source about that region's bucket.
const FORMER_POLL_EVERY: Duration = Duration::from_secs(2);

/// `storage`'s address and credentials, with the object format of `format`.
fn with_format(storage: &StorageConfig, format: &StorageConfig) -> StorageConfig {
    StorageConfig {
        compress: format.compress.clone(),
        encryption: format.encryption.clone(),
        segment_bytes: format.segment_bytes,
        ..storage.clone()
    }
}

fn credentials(storage: &StorageConfig) -> v1::BucketCredentials {
    v1::BucketCredentials {
        access_key: storage.access_key.clone(),
        secret_key: storage.secret_key.clone(),
    }
}

fn access(storage: &StorageConfig) -> (v1::BucketCredentials, bool) {
    (credentials(storage), storage.write_withheld)
}

/// How new objects are written. Unlike the format, this belongs to one bucket.
fn writing(storage: &StorageConfig) -> [&str; 3] {
    [&storage.sse, &storage.sse_kms_key, &storage.storage_class]
}

/// Applies to `own` what the source has changed between `before` and `theirs`.
fn merge(own: &StorageConfig, before: &StorageConfig, theirs: &StorageConfig) -> StorageConfig {
    let same_format = with_format(theirs, before) == *theirs;
    let format = if same_format { own } else { theirs };
    let [old, new] = [before, theirs].map(|it| {
        (
            &it.uuid,
            without_options(&it.storage),
            &it.bucket,
            &it.region,
        )
    });
    if old != new {
        // The mirror's own address and credentials were for the previous bucket.
        return with_format(theirs, format);
    }
    let mut merged = with_format(own, format);
    if with_format(before, theirs) == *theirs {
        return merged;
    }
    if writing(before) != writing(theirs) {
        merged.storage.clone_from(&theirs.storage);
        merged.sse.clone_from(&theirs.sse);
        merged.sse_kms_key.clone_from(&theirs.sse_kms_key);
        merged.storage_class.clone_from(&theirs.storage_class);
        if access(before) == access(theirs) {
            return merged;
        }
    }
    let has_own_writer = !own.write_withheld && credentials(own) != credentials(before);
    if theirs.write_withheld && has_own_writer {
        // Read-only credentials do not replace those that the mirror was given for a promotion.
        if own.read_only_credentials == Some(credentials(before)) {
            merged.read_only_credentials = Some(credentials(theirs));
        }
    } else {
        merged.access_key.clone_from(&theirs.access_key);
        merged.secret_key.clone_from(&theirs.secret_key);
        merged.write_withheld = theirs.write_withheld;
    }
    merged
}

/// The storage settings of one mirror.
pub(crate) struct Settings {
    target: Arc<dyn Target>,
    /// The baseline while the cluster cannot store it. The lock keeps an older response of the
    /// source from being applied after a newer one.
    unrecorded: tokio::sync::Mutex<Option<StorageConfig>>,
}

impl Settings {
    pub(crate) fn new(target: Arc<dyn Target>) -> Self {
        let unrecorded = tokio::sync::Mutex::default();
        Self { target, unrecorded }
    }

    fn local(&self, volume: VolumeId) -> Option<v1::Volume> {
        let mut mirrors = self.target.mirrors().into_iter();
        mirrors.find(|it| it.id == volume.0)
    }

    /// Asks the source for the volume and adopts its changes. Returns the source's response.
    pub(crate) async fn sync(&self, source: &Link, volume: VolumeId) -> Result<v1::Volume, Failed> {
        let mut unrecorded = self.unrecorded.lock().await;
        let mut remote = source.get_volume().await?;
        remote.restrict_to_reading();
        let Some((local, theirs)) = self.local(volume).zip(remote.storage.as_ref()) else {
            return Ok(remote);
        };
        let own = local.storage.clone().unwrap_or_default();
        let state = local.mirror.as_ref().map(v1::MirrorOf::state);
        let is_same_bucket = local.second.as_ref().unwrap_or(&own).uuid == theirs.uuid;
        if remote.id != local.id || !is_same_bucket || state != Some(MirrorState::Following) {
            return Ok(remote);
        }
        let baseline = self.target.regions(volume).source_storage;
        let baseline = baseline.or(unrecorded.clone());
        let storage = match baseline.filter(|it| it.uuid == theirs.uuid) {
            _ if local.second.is_some() => with_format(&own, theirs),
            Some(before) => merge(&own, &before, theirs),
            None => without_baseline(&own, theirs, fence::prefix(&local)).await,
        };
        let second = local.second.as_ref().map(|_| theirs.clone());
        if storage != own || second != local.second {
            if self.local(volume).as_ref() != Some(&local) {
                return Err(Failed::retry("the mirror's settings have just changed"));
            }
            let update = v1::VolumeUpdate {
                volume: volume.0,
                storage: Some(storage),
                second,
            };
            record::apply(self.target.as_ref(), Op::VolumeUpdate(update)).await?;
            tracing::info!(
                volume = local.name,
                "adopted the source's new storage settings"
            );
        }
        *unrecorded = Some(theirs.clone());
        self.set_baseline(volume, Some(theirs)).await?;
        Ok(remote)
    }

    pub(crate) async fn set_baseline(
        &self,
        volume: VolumeId,
        theirs: Option<&StorageConfig>,
    ) -> Result<(), Failed> {
        let set = |it: &mut v1::VolumeRegions| it.source_storage = theirs.cloned();
        record::edit(self.target.as_ref(), volume, set)
            .await
            .map(drop)
    }

    /// How `local` reaches the bucket `theirs` after a load or a change of source.
    pub(crate) fn carried_over(&self, local: &v1::Volume, theirs: StorageConfig) -> StorageConfig {
        let Some(own) = local.storage.as_ref().filter(|it| it.uuid == theirs.uuid) else {
            return theirs;
        };
        match self.target.regions(VolumeId(local.id)).source_storage {
            Some(before) => merge(own, &before, &theirs),
            None => theirs,
        }
    }
}

/// A mirror that an earlier release loaded has no baseline, so a difference may be an override or
/// a missed change. The bucket decides.
async fn without_baseline(
    own: &StorageConfig,
    theirs: &StorageConfig,
    prefix: &str,
) -> StorageConfig {
    let kept = with_format(own, theirs);
    match kept != *theirs && probe::only_new_works(own, theirs, prefix).await {
        true => theirs.clone(),
        false => kept,
    }
}

/// A promoted volume reads the objects that it has not copied yet from its former source's bucket.
/// This keeps that bucket's address and credentials current. Runs on the leader until dropped.
pub(crate) async fn watch_former_buckets(target: &dyn Target, sources: &Sources) -> Infallible {
    loop {
        let mut volumes = target.volumes();
        volumes.retain(|it| it.mirror.is_none() && it.second.is_some());
        let synced = volumes.iter().map(|volume| async {
            // The former source may be gone for good. Copy tasks report an unreadable bucket.
            let synced = sync_former_bucket(target, sources, volume).await;
            let keeper = synced.unwrap_or_else(|failed| {
                tracing::debug!(
                    volume = volume.name,
                    ?failed,
                    "cannot poll the former source"
                );
                None
            });
            target.publish_former_keeper(VolumeId(volume.id), keeper);
        });
        join_all(synced).await;
        tokio::time::sleep(FORMER_POLL_EVERY).await;
    }
}

/// Returns the former source if it still has that bucket.
async fn sync_former_bucket(
    target: &dyn Target,
    sources: &Sources,
    volume: &v1::Volume,
) -> Result<Option<v1::BucketKeeper>, Failed> {
    let regions = target.regions(VolumeId(volume.id));
    let sources = sources.for_former(&regions.promoted_from).await;
    let former = match regions.promoted_from.as_str() {
        // It was promoted by an earlier release.
        "" => sources.configured(&volume.name),
        url => Some(
            sources
                .connect(url, &volume.name, &regions.token)
                .map_err(Failed::Refused)?,
        ),
    };
    let Some((former, second)) = former.zip(volume.second.as_ref()) else {
        return Ok(None);
    };
    let mut remote = former.get_volume().await?;
    remote.restrict_to_reading();
    // A mirror that shares its source's bucket does not keep it.
    let is_borrowed = remote.second.is_none() && remote.mirror.as_ref().is_some_and(|it| it.shared);
    let is_drill = remote.is_drill();
    let Some(theirs) = remote
        .storage
        .filter(|it| it.uuid == second.uuid && !is_drill)
    else {
        return Ok(None);
    };
    let keeper = v1::BucketKeeper {
        cluster_id: former.cluster_id().await?,
        bucket: Some(second.uuid.clone()),
    };
    let keeper = (!is_borrowed).then_some(keeper);
    let changed = Some(with_format(&theirs, second)).filter(|it| it != second);
    // The update replaces both buckets, so the volume must not have changed during the call.
    if changed.is_none() || !target.volumes().contains(volume) {
        return Ok(keeper);
    }
    let update = v1::VolumeUpdate {
        volume: volume.id,
        storage: volume.storage.clone(),
        second: changed,
    };
    record::apply(target, Op::VolumeUpdate(update)).await?;
    tracing::info!(
        volume = volume.name,
        "adopted the former source's new storage settings"
    );
    Ok(keeper)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_adopts_the_encryption_of_a_shared_bucket_and_keeps_its_own_access() {
        let reached = |bucket: &str, key: &str| StorageConfig {
            storage: "s3".to_owned(),
            bucket: bucket.to_owned(),
            access_key: key.to_owned(),
            ..StorageConfig::default()
        };
        let encrypted = |storage: &StorageConfig| StorageConfig {
            storage: "s3+options".to_owned(),
            sse: "AES256".to_owned(),
            ..storage.clone()
        };
        let (own, source) = (reached("near", "ours"), reached("far", "theirs"));
        assert_eq!(merge(&own, &source, &encrypted(&source)), encrypted(&own));
        assert_eq!(merge(&encrypted(&own), &encrypted(&source), &source), own);
    }
}
