//! Shows or changes a volume's settings.

mod rebucket;
mod trash;

use std::time::Duration;

use blockstore::object::backend::writing;
use blockstore::{Bucket, KeyOpener, StoreOptions, VolumeKey};
use heliofs_proto::v1::{BucketCredentials, UpdateVolumeRequest, Volume};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::Cluster;

use self::rebucket::Move;
#[doc(hidden)]
pub use self::rebucket::move_objects;
pub(super) use self::rebucket::{has_unfinished_move, until_moved};
use crate::progress::Progress;
use crate::volume::fencing::{self, FenceOptions};
use crate::volume::lookup::{find, prefix};
use crate::volume::shared::access::required_key;
use crate::volume::shared::read_only_credentials;
use crate::volume::storage::{Compression, WriteSettings, place};
use crate::volume::{Lazy, ReadOnlyCredentials, VolumeInfo, guard};

/// What [`configure`] changes. A setting that is `None` stays as it is.
#[derive(Clone, Default)]
pub struct ConfigOptions {
    /// The limit on the total size of all files. 0 means no limit.
    pub capacity_bytes: Option<u64>,
    /// The limit on the number of files and directories. 0 means no limit.
    pub inodes: Option<u64>,
    /// How many days deleted files stay in the trash. 0 also empties it.
    pub trash_days: Option<u32>,
    /// How long an unreferenced object stays in the bucket.
    pub deletion_grace: Option<Duration>,
    /// A new address of the bucket, or another bucket, to which the objects are copied. The region
    /// is reset unless `region` is set too. An interrupted move is completed first.
    pub bucket: Option<String>,
    /// Switches to `bucket` without copying if the current bucket cannot be read. Shards that can
    /// be read are still copied. It also gives up an interrupted move that cannot be completed.
    pub abandon_bucket: bool,
    /// The bucket's region.
    pub region: Option<String>,
    /// The bucket's credentials. They are tested before they are stored.
    pub credentials: Option<BucketCredentials>,
    /// Separate bucket credentials for read-only tokens and mirrors.
    pub read_only_credentials: Option<ReadOnlyCredentials>,
    /// How new objects are compressed. Mounts apply it when they are next mounted.
    pub compress: Option<Compression>,
    /// Server-side encryption and storage class of new objects. They are tested before they are
    /// stored.
    pub write: WriteSettings,
    /// The passphrase or public key that replaces `key`. The data is not encrypted again.
    pub new_key: Option<KeyOpener>,
    /// The current passphrase or private key. Only `new_key` needs it.
    pub key: Option<Lazy<KeyOpener>>,
    /// Raises the feature version, which cannot be undone.
    pub core_level: Option<u32>,
    /// The fence store.
    pub fence: FenceOptions,
    /// Changes the fence store without releasing the marker in the current one. That marker must
    /// never be used to promote a mirror.
    pub abandon_fence: bool,
}

/// Applies `options` to the volume and returns its settings. The default options change nothing.
///
/// # Errors
///
/// Fails if a value is invalid, the token does not allow the change, or a bucket cannot be reached.
/// Everything that can be checked in advance is checked before the first change. Settings and
/// storage are then changed together, and the fence store last.
pub async fn configure(
    target: &Target,
    options: &ConfigOptions,
    progress: &dyn Progress,
) -> Result<VolumeInfo> {
    let volume = find(&target.cluster, &target.volume).await?;
    let mut settings = volume.settings.unwrap_or_default();
    let before = settings;
    if let Some(bytes) = options.capacity_bytes {
        settings.capacity_bytes_max = bytes;
    }
    if let Some(inodes) = options.inodes {
        settings.inodes_max = inodes;
    }
    if let Some(days) = options.trash_days {
        settings.trash_days = days;
    }
    if let Some(grace) = options.deletion_grace {
        settings.deletion_grace_seconds = grace.as_secs();
    }
    if let Some(level) = options.core_level {
        let known = target.cluster.core_level_of_all().await;
        if level > known {
            return Err(Error::new(format!(
                "not all metadata nodes support feature version {level}: they support up to {known}, or one does not respond"
            ))
            .hint("upgrade them first, because a node stops at a feature version that it does not support; `heliofs raft status` lists them"));
        }
        settings.core_level = level;
    }
    // Whatever can be refused now is, before anything is copied or changed.
    if let Some(mirror) = volume.mirror.as_ref().filter(|_| settings != before) {
        guard::not_a_drill(&volume)?;
        super::lookup::not_demoted(&volume)?;
        let name = &volume.name;
        let why = format!("volume `{name}` is a mirror: its settings are changed at the source");
        return Err(Error::new(why)
            .with_kind(ErrorKind::ReadOnly)
            .hint(format!("run the command at {}", mirror.source_url())));
    }
    if options.trash_days.is_some_and(|days| days > 0) && volume.mirror.is_none() {
        trash::expect_usable(target).await?;
    }
    let fence = options.fence.resolve(volume.fence.as_ref())?;
    if fence.is_some() || options.fence.is_none() {
        guard::admin(&target.cluster).await?;
        guard::not_a_drill(&volume)?;
    }
    if let Some(store) = &fence {
        // The same command may raise the feature version.
        let raised = Volume {
            settings: Some(settings),
            ..volume.clone()
        };
        fencing::prepare(&target.cluster, &raised, store).await?;
    } else if options.fence.is_none() {
        fencing::written_here(&volume)?;
    }
    let mut storage = volume.storage.clone().unwrap_or_default();
    let unchanged = storage.clone();
    if let Some(compress) = options.compress {
        storage.compress = compress.name().to_owned();
    }
    if let Some(new) = &options.new_key {
        let Some(encryption) = &mut storage.encryption else {
            return Err(Error::usage(format!("{} is not encrypted", volume.name))
                .hint("only a new volume can be encrypted: create one with `heliofs format --encrypt`, and copy the files with `heliofs sync`"));
        };
        let key = VolumeKey::open(encryption, &required_key(options.key.as_ref())?)?;
        encryption.keys = vec![key.wrap(new)?];
        // Volumes of earlier releases have none.
        encryption.commitment = key.commitment();
    }
    if let Some(credentials) = &options.credentials {
        storage.access_key.clone_from(&credentials.access_key);
        storage.secret_key.clone_from(&credentials.secret_key);
    }
    if let Some(bucket) = &options.bucket {
        storage.bucket = place(&storage.storage, bucket)?;
        storage.region.clear();
    }
    if let Some(region) = &options.region {
        storage.region.clone_from(region);
    }
    options.write.apply(&mut storage)?;
    let changes_writing = options.write != WriteSettings::default();
    if changes_writing {
        expect_writer(&target.cluster, &volume).await?;
        WriteSettings::expect_supported_at(settings.core_level, &storage)?;
    }
    let reader = options.read_only_credentials.as_ref();
    if let (None, Some(kept)) = (reader, &storage.read_only_credentials)
        && options.credentials.is_some()
    {
        read_only_credentials::expect_not_writing(&storage, &kept.secret_key)?;
    }
    let reader = reader.map(|reader| reader.resolve(&storage)).transpose()?;
    let affects_readers = reader.is_some() || options.bucket.is_some();
    storage.read_only_credentials = reader.or(storage.read_only_credentials);
    heliofs_proto::input::check_storage(&storage, Some(&unchanged)).map_err(Error::usage)?;
    heliofs_proto::input::check_settings(&settings, Some(before)).map_err(Error::usage)?;
    let mut moving = None;
    if options.bucket.is_some() {
        let authority = guard::admin(&target.cluster).await?;
        moving = Some(
            Move::begin(
                authority,
                target,
                &volume,
                &storage,
                options.abandon_bucket,
                progress,
            )
            .await?,
        );
    } else if options.credentials.is_some() || options.region.is_some() {
        // What doesn't open the bucket would leave every mount without data.
        let bucket = Bucket::open(&storage, prefix(&volume), &StoreOptions::default())?;
        bucket.check_marker(&storage.uuid).await?;
    }
    if changes_writing && writing::is_set(&storage) {
        let bucket = Bucket::open(&storage, prefix(&volume), &StoreOptions::default())?;
        bucket.check_owner().await?;
        super::storage::qualify(&bucket, &storage).await?;
    }
    if affects_readers {
        read_only_credentials::check(&volume, &storage).await?;
    }
    let storage = (storage != unchanged).then(|| WriteSettings::for_update(storage, &unchanged));
    let volume = if settings != before || storage.is_some() {
        // The update replaces all values, and the copy of a bucket may have taken hours.
        let now = target.cluster.get_volume(&target.volume).await?;
        if storage.is_some() && now.storage != volume.storage
            || settings != before && now.settings != volume.settings
        {
            return Err(
                Error::new("another command has changed the volume's settings meanwhile")
                    .hint("its changes stay, and these were not made; repeat the command"),
            );
        }
        let role =
            |it: &heliofs_proto::v1::Volume| (it.mirror.is_some(), it.position.map(|at| at.epoch));
        if moving.is_some() && role(&now) != role(&volume) {
            // The new source may be using the bucket that the move would mark as left.
            return Err(Error::new("the volume has changed its source meanwhile")
                .hint("it stays in its bucket; repeat the command at the present source"));
        }
        let update = UpdateVolumeRequest {
            name: target.volume.clone(),
            settings: (settings != before).then_some(settings),
            storage,
            ..UpdateVolumeRequest::default()
        };
        read_only_credentials::update(&target.cluster, update).await?
    } else {
        volume
    };
    if before.trash_days > 0 && settings.trash_days == 0 {
        trash::empty(target, progress).await?;
    }
    if let Some(moving) = moving {
        moving.finish(Some(&target.cluster), progress).await.map_err(|error| {
            error.hint("the volume uses the new bucket, which may lack recent objects; keep the old one, and repeat the command to complete the move")
        })?;
    }
    if (fence.is_some() || options.fence.is_none()) && !options.abandon_fence {
        fencing::give_up(&target.cluster, &volume, fence.as_ref()).await?;
    }
    let volume = match fence {
        Some(store) => fencing::fence(&target.cluster, &volume, store, progress).await?,
        None if options.fence.is_none() => {
            let update = UpdateVolumeRequest {
                name: volume.name,
                unfence: true,
                ..UpdateVolumeRequest::default()
            };
            target.cluster.update_volume(update).await?
        }
        None => volume,
    };
    Ok(VolumeInfo::from(&volume))
}

/// Fails unless the caller is an admin and this cluster writes objects of `volume`.
async fn expect_writer(cluster: &Cluster, volume: &Volume) -> Result<()> {
    guard::admin(cluster).await?;
    guard::not_a_drill(volume)?;
    if volume.mirror.is_none() || volume.second.is_some() {
        return Ok(());
    }
    let why = format!("{} uses the bucket of its source", volume.name);
    Err(Error::new(why).with_kind(ErrorKind::ReadOnly).hint(
        "change the setting at the source, or give the mirror a bucket with `heliofs mirror bucket`",
    ))
}
