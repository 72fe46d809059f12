//! Reads the backup that a mirror keeps, or has left, in its replica bucket.

use blockstore::{KeyOpener, StoreError, VolumeKey};
use heliofs_backup::{Archive, Error as Failed, sets};
use heliofs_proto::v1::{self, StorageConfig};
use heliofs_sdk::Result;
use meta_client::Cluster;

use super::failure;
use super::origin::Part;
use crate::mirror::bucket::expect_replica_uses;
use crate::volume::lookup;

/// The sets in one bucket.
#[derive(Clone, Default)]
pub(crate) struct Sets {
    bucket: StorageConfig,
    prefix: String,
    /// When each set began, the oldest first.
    began: Vec<i64>,
}

impl Sets {
    pub(super) async fn list(bucket: &StorageConfig, prefix: &str) -> heliofs_backup::Result<Self> {
        let began = sets::list(Archive::open(bucket, prefix)?.bucket()).await?;
        Ok(Self::new(bucket, prefix, began))
    }

    pub(super) fn new(bucket: &StorageConfig, prefix: &str, began: Vec<i64>) -> Self {
        Self {
            bucket: bucket.clone(),
            prefix: prefix.to_owned(),
            began,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.began.is_empty()
    }

    /// Opens the sets one by one, the newest first. One that has no files yet is left out.
    async fn newest_that(
        &self,
        is_wanted: impl Fn(&Part) -> bool,
    ) -> heliofs_backup::Result<Option<Part>> {
        for index in (0..self.began.len()).rev() {
            if let Some(part) = self.open(index).await?.filter(&is_wanted) {
                return Ok(Some(part));
            }
        }
        Ok(None)
    }

    async fn open(&self, index: usize) -> heliofs_backup::Result<Option<Part>> {
        let mut part =
            match Part::open_set(&self.bucket, &self.prefix, Some(self.began[index])).await {
                Err(Failed::Absent(_)) => return Ok(None),
                opened => opened?,
            };
        if let Some(next) = self.began.get(index + 1) {
            sets::end_at(&mut part.contents, *next);
        }
        Ok(Some(part))
    }

    /// The set with the current tokens and keys.
    pub(super) async fn newest(&self) -> heliofs_backup::Result<Option<Part>> {
        self.newest_that(|_| true).await
    }

    /// The set with the latest moment. The newest one may still wait for its first checkpoint.
    pub(super) async fn current(&self) -> heliofs_backup::Result<Part> {
        let found = self.newest_that(has_moments).await?;
        found.ok_or_else(|| Failed::Absent(format!("{}/{}", self.prefix, sets::DIRECTORY)))
    }

    /// The sets that have moments, the oldest first, except for the one that began at `except`.
    pub(super) async fn others(&self, except: Option<i64>) -> Vec<heliofs_backup::Result<Part>> {
        let mut parts = Vec::new();
        for index in (0..self.began.len()).filter(|it| Some(self.began[*it]) != except) {
            let opened = self.open(index).await;
            parts.extend(opened.map(|it| it.filter(has_moments)).transpose());
        }
        parts
    }

    /// Whether the volume may still be in the state with which this set ends.
    pub(super) async fn is_open(&self, set: &Part) -> heliofs_backup::Result<bool> {
        let is_newest = set.archive.set() == self.began.last().copied();
        let has_continued = set.archive.bucket().epoch().await? > set.contents.epoch().0;
        Ok(is_newest && !has_continued && set.contents.catalog.held_until.is_none())
    }

    /// What a cluster must record in order to retain these sets.
    async fn inheritance(&self) -> Result<Option<v1::MirrorBackup>> {
        let Some(newest) = self.newest().await.map_err(failure)? else {
            return Ok(None);
        };
        let set = |began: &i64| v1::BackupSet {
            began: *began,
            ..v1::BackupSet::default()
        };
        let mut encryption = newest.contents.catalog.kept_encryption.clone();
        let keys = encryption.iter_mut().flat_map(|it| it.keys.drain(..));
        let keys = keys.map(Some).map(|key| v1::KeptKey { key, retired: 0 });
        Ok(Some(v1::MirrorBackup {
            settings: newest.contents.retention().backup,
            sets: self.began.iter().map(set).collect(),
            keys: keys.collect(),
            encryption,
            ..v1::MirrorBackup::default()
        }))
    }
}

/// Lost files count too, so that the replay reports the damage.
fn has_moments(part: &Part) -> bool {
    !part.contents.windows().is_empty() || !part.contents.catalog.windows.is_empty()
}

/// See [`Sets::inheritance`], for a bucket that a mirror is about to get.
pub(crate) async fn inheritance(
    bucket: &StorageConfig,
    prefix: &str,
) -> Result<Option<v1::MirrorBackup>> {
    match Sets::list(bucket, prefix).await {
        // The nodes could not have written a backup with such credentials.
        Err(Failed::Store(StoreError::Denied { .. })) => Ok(None),
        listed => listed.map_err(failure)?.inheritance().await,
    }
}

/// Has a cluster that has just taken the volume's bucket over retain the sets in it. The takeover
/// stands if this fails, so the result is a warning.
pub(crate) async fn hand_on(cluster: &Cluster, volume: &v1::Volume) -> Option<String> {
    let handed = async {
        let storage = volume.storage.clone().unwrap_or_default();
        let inherited = inheritance(&storage, lookup::prefix(volume)).await?;
        if inherited.is_some() {
            expect_replica_uses(cluster, "it").await?;
            let ask = v1::SetBucketRequest {
                volume: volume.name.clone(),
                inherited,
                ..v1::SetBucketRequest::default()
            };
            cluster.set_bucket(ask).await?;
        }
        Ok::<_, heliofs_sdk::Error>(())
    };
    let error = handed.await.err()?;
    Some(format!(
        "if the bucket has the backup of a former mirror, it is not retained: {error}"
    ))
}

/// The encryption with the one of the `kept` keys that `opener` opens, if the volume no longer has
/// that key. The source may have replaced its keys in order to lock the past away.
pub(super) fn former_encryption(
    current: Option<&v1::Encryption>,
    kept: &v1::Encryption,
    opener: &KeyOpener,
) -> Option<v1::Encryption> {
    let former = kept
        .keys
        .iter()
        .filter(|key| current.is_none_or(|it| !it.keys.contains(key)));
    let mut each = former.map(|key| v1::Encryption {
        keys: vec![key.clone()],
        ..kept.clone()
    });
    each.find(|it| VolumeKey::open(it, opener).is_ok())
}
