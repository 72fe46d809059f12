//! Turns a backup on, changes its settings, and turns it off.

use std::time::Duration;

use blockstore::object::create_bucket;
use blockstore::object::marker::MARKER_NAME;
use blockstore::{Bucket, KeyOpener, StoreError, VolumeKey};
use heliofs_backup::lineage::evidence;
use heliofs_proto::lineage::{self, Relation};
use heliofs_proto::v1::{self, StorageConfig, change_backup_request::Change};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};

use super::state::{
    BackupInfo, State, fetch, has_problem, is_on, no_backup, retention, shows_own, wait_for,
};
use crate::mirror::bucket::expect_replica_uses;
use crate::volume::format::BucketLocation;
use crate::volume::storage::{ServerSideEncryption, store_options};
use crate::volume::{Lazy, guard, lookup, required_key};

/// The default retention period, and the default time between two verifications.
pub const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// How long a change waits for the leader's first result. A large first checkpoint takes longer.
const FIRST_RESULT: Duration = Duration::from_secs(3);

/// How long a removal waits for the leader to delete the files. It goes on afterwards.
const REMOVAL: Duration = Duration::from_secs(10);

/// What [`create`] sets. `None` keeps a setting, or means its default for a new backup.
#[derive(Clone, Default)]
pub struct CreateOptions {
    /// How far back the volume can be restored. Deleted data stays in the bucket for as long.
    pub retention: Option<Duration>,
    /// How often the leader verifies the backup. Zero means never.
    pub verify_every: Option<Duration>,
    /// The backup's bucket, which is created if it is missing. The default is the volume's own.
    pub bucket: Option<BucketLocation>,
    /// The passphrase or private key. It is needed to turn on the backup of an encrypted volume.
    pub key: Option<Lazy<KeyOpener>>,
}

/// Turns the volume's backup on or changes it, and returns its state a moment later. A mirror gets
/// a backup of its own, in its replica bucket.
///
/// # Errors
///
/// Fails without an admin token, at a mirror without a full replica, below feature version 14, and
/// if another volume has the prefix in a separate bucket. That the nodes cannot reach the bucket is not an error: the
/// result reports it.
pub async fn create(target: &Target, options: &CreateOptions) -> Result<BackupInfo> {
    create_with_sse(target, options, None).await
}

/// As [`create`], and sets the server-side encryption of a separate bucket. With `None`, a bucket
/// that the backup already uses keeps its setting.
///
/// # Errors
///
/// As for [`create`]. It also fails if `sse` is set without a separate bucket.
pub async fn create_with_sse(
    target: &Target,
    options: &CreateOptions,
    sse: Option<ServerSideEncryption>,
) -> Result<BackupInfo> {
    let sets_sse = sse.is_some();
    if sets_sse && options.bucket.is_none() {
        return Err(needs_separate_bucket());
    }
    guard::admin(&target.cluster).await?;
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    let before = fetch(target, false).await?;
    let mut retention = before.retention.clone().unwrap_or_default();
    if volume.mirror.is_some() {
        expect_replica(target, &volume, options).await?;
        let own = before.record.as_ref().and_then(|it| it.mirror.as_ref());
        retention = own.map(v1::MirrorBackup::retention).unwrap_or_default();
        if own.is_some_and(|it| it.is_inherited) {
            // A catalog does not have the public key.
            let key = volume_key(
                &volume.storage.clone().unwrap_or_default(),
                options.key.as_ref(),
            )?;
            retention.backup.get_or_insert_default().recipient =
                defaults(DAY, key.as_ref()).recipient;
        }
    }
    if retention.removing && options.bucket.is_some() {
        return Err(
            Error::new("the files of the previous backup are still being deleted")
                .hint("try again when `heliofs backup status` shows `off`"),
        );
    }
    let mut settings = match retention.backup {
        Some(settings) => settings,
        None => {
            let storage = volume.storage.clone().unwrap_or_default();
            let key = volume_key(&storage, options.key.as_ref())?;
            defaults(DAY, key.as_ref())
        }
    };
    if let Some(retention) = options.retention {
        settings.retention_seconds = retention.as_secs();
    }
    if let Some(every) = options.verify_every {
        settings.verify_seconds = every.as_secs().max(u64::from(!every.is_zero()));
    }
    let Some(location) = &options.bucket else {
        return apply(target, settings, None).await;
    };
    let own = volume.storage.clone().unwrap_or_default();
    let bucket = Bucket::open(&own, lookup::prefix(&volume), &store_options())?;
    bucket.check_owner().await?;
    if location.shards != 1 {
        return Err(Error::usage("a backup is stored in a single bucket"));
    }
    let (mut store, known) = (location.storage()?, before.record.and_then(|it| it.store));
    ServerSideEncryption::set(sse, &mut store, known.as_ref())?;
    let store = claim(&volume, store, sets_sse).await?;
    let new = Some(store.clone())
        .filter(|it| !it.bucket.is_empty())
        .unwrap_or(own);
    let info = apply(target, settings, Some(store)).await?;
    let recorded = async {
        let at = lookup::find(&target.cluster, &target.volume)
            .await?
            .position;
        Ok(evidence::relocate_backup(&bucket, at.unwrap_or_default().into(), &new).await?)
    };
    recorded.await.map(|()| info).map_err(|error: Error| {
        let error = error.context("record the backup's new bucket in the volume's");
        error.hint("the backup has moved; repeat the command, so that a recovery finds it")
    })
}

/// Fails unless the mirror `volume` can keep a backup with these options.
async fn expect_replica(
    target: &Target,
    volume: &v1::Volume,
    options: &CreateOptions,
) -> Result<()> {
    guard::not_a_drill(volume)?;
    if volume.mirror.iter().any(v1::MirrorOf::was_handed_over) {
        return lookup::not_a_mirror(volume);
    }
    if options.bucket.is_some() {
        return Err(
            Error::usage("a mirror keeps its backup in its replica bucket").hint("omit --bucket"),
        );
    }
    if volume.second.is_none() {
        return Err(Error::new(format!(
            "the mirror {} has no replica bucket for a backup",
            volume.name
        ))
        .hint(
            "give it one with `heliofs mirror bucket --bucket`, or create the backup at the source",
        ));
    }
    expect_replica_uses(&target.cluster, "backups at a mirror").await
}

fn needs_separate_bucket() -> Error {
    Error::usage("--sse applies only to a separate bucket, which --bucket names")
        .hint("`heliofs config --sse` sets it for the volume's own bucket")
}

/// The settings of a new backup. `key` is that of an encrypted volume.
pub(crate) fn defaults(retention: Duration, key: Option<&VolumeKey>) -> v1::BackupSettings {
    v1::BackupSettings {
        retention_seconds: retention.as_secs(),
        verify_seconds: DAY.as_secs(),
        recipient: key
            .map(|it| it.backup_key().recipient())
            .unwrap_or_default(),
    }
}

/// Stores the settings, and waits a moment for the leader's first result.
pub(crate) async fn apply(
    target: &Target,
    settings: v1::BackupSettings,
    store: Option<StorageConfig>,
) -> Result<BackupInfo> {
    let before = fetch(target, true).await?;
    let known = before.record.and_then(|it| it.store).unwrap_or_default();
    // The status of the writer for the previous bucket says nothing about the new one.
    let replaced = before.progress.map(|it| it.started);
    let replaced = replaced.filter(|_| store.as_ref().is_some_and(|it| *it != known));
    let settings = Some(settings);
    let create = Change::Create(v1::BackupCreate { settings, store });
    target.cluster.change_backup(&target.volume, create).await?;
    let has_result = |status: &v1::BackupStatus| {
        let progress = status.progress.clone().unwrap_or_default();
        Some(progress.started) != replaced && (progress.recovery_point != 0 || has_problem(status))
    };
    Ok(wait_for(target, FIRST_RESULT, has_result).await?.into())
}

/// Unwraps the key of an encrypted volume.
pub(super) fn volume_key(
    storage: &StorageConfig,
    key: Option<&Lazy<KeyOpener>>,
) -> Result<Option<VolumeKey>> {
    let Some(encryption) = &storage.encryption else {
        return Ok(None);
    };
    Ok(Some(VolumeKey::open(encryption, &required_key(key)?)?))
}

/// Marks the volume's prefix in a separate bucket. For the volume's own bucket, the result is empty.
async fn claim(volume: &v1::Volume, store: StorageConfig, sets_sse: bool) -> Result<StorageConfig> {
    let own = volume.storage.clone().unwrap_or_default();
    let store = StorageConfig {
        uuid: lineage::backup_uuid(&own.uuid, rand::random()),
        ..store
    };
    create_bucket(&store, &store_options()).await?;
    let bucket = Bucket::open(&store, lookup::prefix(volume), &store_options())?;
    let taken = || {
        Error::new(format!(
            "{} holds other data below `{}`",
            store.bucket,
            bucket.key("")
        ))
        .with_kind(ErrorKind::AlreadyExists)
        .hint("choose another bucket, or add a directory to its address")
    };
    match bucket.owner().await? {
        Some(owner) if owner == own.uuid && sets_sse => return Err(needs_separate_bucket()),
        Some(owner) if owner == own.uuid => return Ok(StorageConfig::default()),
        Some(uuid) if Relation::of(&uuid, &own.uuid) == Relation::Backup => {
            crate::volume::storage::qualify(&bucket, &store).await?;
            return Ok(StorageConfig { uuid, ..store });
        }
        // An interrupted or rejected command may have left a probe.
        None if (bucket.list("").await?.iter()).all(|it| it.0.starts_with(MARKER_NAME)) => {}
        _ => return Err(taken()),
    }
    crate::volume::storage::qualify(&bucket, &store).await?;
    match bucket.claim_marker(&store.uuid).await {
        Err(StoreError::AlreadyExists { .. }) => Err(taken()),
        claimed => Ok(claimed.map(|()| store.clone())?),
    }
}

/// Turns the backup off. The leader deletes its files, and the objects that only it needed are
/// deleted as usual. Returns the state afterwards, which is [`State::Removing`] while files are left.
///
/// # Errors
///
/// Fails without an admin token, and if the volume has no backup in this cluster.
pub async fn remove(target: &Target) -> Result<BackupInfo> {
    let before = fetch(target, true).await?;
    let store = before.record.clone().and_then(|record| record.store);
    let store = store.filter(|_| !shows_own(&before));
    if !is_on(&before) && BackupInfo::from(before.clone()).state != State::Removing {
        return Err(no_backup(target));
    }
    let remove = Change::Remove(true);
    target.cluster.change_backup(&target.volume, remove).await?;
    let writer = before.progress.map(|it| it.started);
    let has_ended = |status: &v1::BackupStatus| {
        let is_new = status.progress.as_ref().map(|it| it.started) != writer;
        !retention(status).removing || is_new && has_problem(status)
    };
    let after = BackupInfo::from(wait_for(target, REMOVAL, has_ended).await?);
    if let Some(store) = store {
        let volume = lookup::find(&target.cluster, &target.volume).await?;
        let open = |storage| Bucket::open(storage, lookup::prefix(&volume), &store_options());
        let own = volume.storage.clone().unwrap_or_default();
        let released = async {
            if after.state == State::Off {
                let bucket = open(&store)?;
                bucket.check_owner().await?;
                bucket.delete_all().await?;
            }
            let at = volume.position.unwrap_or_default().into();
            evidence::relocate_backup(&open(&own)?, at, &own).await
        };
        if let Err(error) = released.await {
            tracing::warn!(%error, "a marker object of the backup stays in its bucket");
        }
    }
    Ok(after)
}

/// For `destroy`: the backup that this cluster keeps of a volume.
pub(crate) async fn written_here(target: &Target) -> Result<Option<BackupInfo>> {
    let found = target.cluster.backups(Some(&target.volume), false).await?;
    let found = found.and_then(|mut all| all.pop()).map(BackupInfo::from);
    Ok(found.filter(|it| !matches!(it.state, State::Off | State::Mirror)))
}
