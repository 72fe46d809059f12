//! Creates a volume and claims its prefix of the bucket.

use std::time::Duration;

use blockstore::object::backend::{layout, writing};
use blockstore::object::create_bucket;
use blockstore::object::s3::{S3Place, keeps_deleted};
use blockstore::{Bucket, KeyOpener, StoreError, VolumeKey};
use heliofs_proto::feature::Feature;
use heliofs_proto::v1::{
    BackupSettings, BucketCredentials, StorageConfig, Volume, VolumeCreate, VolumeSettings,
};
use heliofs_sdk::internal::{Target, units};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError, MetaUrl};

use crate::backup;
use crate::cluster::nodes;
use crate::progress::Progress;
use crate::volume::fencing::{self, FenceOptions};
use crate::volume::guard::{self, Owned, Prefix};
use crate::volume::shared::read_only_credentials;
use crate::volume::storage::{
    Compression, StorageKind, WriteSettings, block_store, place, store_options,
};
use crate::volume::{ReadOnlyCredentials, VolumeInfo, deployment};

/// Of new volumes, unless the leader raises it: what the last release knows, so that its mirrors follow them.
const FIRST_VERSION: u32 = Feature::TrashRenaming.version();

/// Segments below this cost more requests than bytes, above it more memory than they save.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 64 << 10..=64 << 20;

/// Where a new volume stores its objects.
#[derive(Clone)]
pub enum Location {
    /// In the block store of this name, whose bucket and credentials the cluster knows.
    BlockStore(String),
    /// In this bucket, which is created if it does not exist.
    Bucket(BucketLocation),
}

/// A bucket that is not registered as a block store.
#[derive(Clone)]
pub struct BucketLocation {
    /// The kind of bucket.
    pub kind: StorageKind,
    /// A directory, `http://HOST:PORT/BUCKET`, `https://BUCKET.s3.REGION.amazonaws.com` or `BUCKET`.
    pub address: String,
    /// The number of buckets. With more than one, `%d` in `address` stands for 0, 1 and so on.
    pub shards: u32,
    /// The region. It may be empty if the address includes it.
    pub region: String,
    /// The cluster stores these for all mounts. If they are empty, each mount finds its own.
    pub credentials: BucketCredentials,
}

impl BucketLocation {
    pub(crate) fn storage(&self) -> Result<StorageConfig> {
        Ok(StorageConfig {
            storage: self.kind.with_shards(self.shards, &self.address)?,
            bucket: place(self.kind.name(), &self.address)?,
            access_key: self.credentials.access_key.clone(),
            secret_key: self.credentials.secret_key.clone(),
            region: self.region.clone(),
            ..StorageConfig::default()
        })
    }
}

/// The volume that [`format()`] creates.
#[derive(Clone)]
pub struct FormatOptions {
    /// Where its objects are stored.
    pub location: Location,
    /// The meta store for its metadata. `None` means the first one of the deployment.
    pub meta_store: Option<String>,
    /// Separate bucket credentials for read-only tokens and mirrors.
    pub read_only_credentials: Option<ReadOnlyCredentials>,
    /// The limit on the total size of its files. 0 means no limit.
    pub capacity_bytes: u64,
    /// The limit on the number of files and directories. 0 means no limit.
    pub inodes: u64,
    /// How many days deleted files stay in the trash.
    pub trash_days: u32,
    /// The largest size of a data object, from 64 KiB to 64 MiB.
    pub segment_bytes: u64,
    /// How new objects are compressed.
    pub compress: Compression,
    /// Encrypts objects, and wraps the volume's key for this passphrase or public key.
    pub encrypt: Option<KeyOpener>,
    /// Server-side encryption and storage class, where they differ from the block store's.
    pub write: WriteSettings,
    /// How long an unreferenced object stays in the bucket.
    pub deletion_grace: Duration,
    /// The retention period of its backup. `None` means no backup.
    pub backup: Option<Duration>,
    /// Its fence store.
    pub fence: FenceOptions,
    /// Takes over a prefix that an unknown volume has left in the bucket, and deletes its objects.
    pub force: bool,
}

impl FormatOptions {
    /// The defaults of `heliofs format`: a backup for one day, and no limits, trash, compression,
    /// encryption or fence store.
    pub fn new(location: Location) -> Self {
        Self {
            location,
            meta_store: None,
            read_only_credentials: None,
            capacity_bytes: 0,
            inodes: 0,
            trash_days: 0,
            segment_bytes: 4 << 20,
            compress: Compression::None,
            encrypt: None,
            write: WriteSettings::default(),
            deletion_grace: Duration::from_secs(600),
            backup: Some(backup::settings::DAY),
            fence: FenceOptions::default(),
            force: false,
        }
    }
}

/// Creates the volume that `target` names. `target` must be the deployment's first meta store.
///
/// # Errors
///
/// Fails if an option is invalid, the token is not an admin token, the name is taken, or the prefix
/// holds other data. If only the fence store or the read-only credentials cannot be added, the
/// volume exists without them, and the error's hint says so. A backup that cannot be written is not
/// an error: `progress` gets a note.
pub async fn format(
    target: &Target,
    options: &FormatOptions,
    progress: &dyn Progress,
) -> Result<VolumeInfo> {
    let created = make(&target.cluster, &target.volume, options, progress).await?;
    Ok(VolumeInfo::from(&created))
}

/// Creates a volume with default settings in a block store, and fails as [`format()`] does. An empty
/// `meta_store` means the one at `first`.
pub async fn format_in_block_store(
    first: &Cluster,
    name: &str,
    block_store: &str,
    meta_store: &str,
    progress: &dyn Progress,
) -> Result<VolumeInfo> {
    let options = FormatOptions {
        meta_store: (!meta_store.is_empty()).then(|| meta_store.to_owned()),
        ..FormatOptions::new(Location::BlockStore(block_store.to_owned()))
    };
    Ok(VolumeInfo::from(
        &make(first, name, &options, progress).await?,
    ))
}

async fn make(
    first: &Cluster,
    name: &str,
    options: &FormatOptions,
    progress: &dyn Progress,
) -> Result<Volume> {
    check_name(name)?;
    if !SEGMENT_BYTES.contains(&options.segment_bytes) {
        return Err(Error::usage(format!(
            "a block size of {} is out of bounds",
            units::show_size(options.segment_bytes)
        ))
        .hint("choose a value from 64K to 64M"));
    }
    nodes::expect_formed(first).await?;
    let cluster = &match &options.meta_store {
        Some(store) => deployment::store_for_new(first, store, name).await?,
        None => first.clone(),
    };
    let mut settings = VolumeSettings {
        // Nodes of older builds would stop at a level that they do not know.
        core_level: FIRST_VERSION.min(cluster.core_level_of_all().await),
        capacity_bytes_max: options.capacity_bytes,
        inodes_max: options.inodes,
        trash_days: options.trash_days,
        deletion_grace_seconds: options.deletion_grace.as_secs(),
    };
    let (mut place, block_store) = match &options.location {
        Location::BlockStore(name) => (block_store(cluster, name).await?.1, name.clone()),
        Location::Bucket(bucket) => (bucket.storage()?, String::new()),
    };
    options.write.apply(&mut place)?;
    WriteSettings::expect_supported(cluster, &place).await?;
    if writing::is_set(&place) {
        // A mirror that would drop the settings cannot follow such a volume.
        settings.core_level = Feature::StoreOptions.version();
    }
    let reader = options.read_only_credentials.as_ref();
    let reader = reader.map(|reader| reader.resolve(&place)).transpose()?;
    let key = options.encrypt.as_ref().map(VolumeKey::create);
    let (key, encryption) = key.transpose()?.unzip();
    let backup = (options.backup).map(|it| backup::settings::defaults(it, key.as_ref()));
    if backup.as_ref().is_some_and(|it| it.retention_seconds == 0) {
        return Err(
            Error::usage("the backup's retention period must be at least 1 second")
                .hint("--no-backup creates a volume without a backup"),
        );
    }
    let storage = StorageConfig {
        uuid: units::random_hex(),
        segment_bytes: options.segment_bytes,
        // An empty name: no frame was ever encoded, so that readers need not look.
        compress: match options.compress {
            Compression::None => String::new(),
            codec => codec.name().to_owned(),
        },
        encryption,
        ..place
    };
    heliofs_proto::input::check_storage(&storage, None).map_err(Error::usage)?;
    heliofs_proto::input::check_settings(&settings, None).map_err(Error::usage)?;
    let fence = options.fence.resolve(None)?;
    if let Some(fence) = &fence {
        fencing::known_by_all(cluster, fence).await?;
        settings.core_level = settings.core_level.max(fencing::feature_version(fence));
        fencing::qualify(fence, name, settings.core_level).await?;
    }
    let volume = VolumeCreate {
        name: name.to_owned(),
        block_store,
        storage: Some(storage),
        settings: Some(settings),
    };
    let mut created = create_in(first, cluster, volume, options.force).await?;
    if options.meta_store.is_some() {
        deployment::placed(first).await?;
    }
    if let Some(store) = fence {
        created = fencing::fence(cluster, &created, store, progress)
            .await
            .map_err(|failure| {
                failure.hint("the volume was created without a fence store: add one with `heliofs config --fence-store`")
            })?;
    }
    if let Some(reader) = reader {
        created = read_only_credentials::add(cluster, &created, reader).await?;
    }
    if let Some(settings) = backup {
        back_up(cluster, name, settings, progress).await;
    }
    let storage = created.storage.clone().unwrap_or_default();
    if StorageKind::of(&storage) == Some(StorageKind::S3) {
        for kept in keeps_deleted(&layout::shards(&storage)?[0], &store_options()).await {
            progress.note(&format!("note: {kept}"));
        }
    }
    Ok(created)
}

async fn back_up(cluster: &Cluster, name: &str, settings: BackupSettings, progress: &dyn Progress) {
    let (peers, volume) = (cluster.peers(), Some(name.to_owned()));
    let target = Target {
        cluster: cluster.clone(),
        url: MetaUrl { peers, volume },
        volume: name.to_owned(),
    };
    match backup::settings::apply(&target, settings, None).await {
        Ok(backup::BackupInfo {
            problem: Some(problem),
            ..
        }) => progress.note(&format!(
            "warning: {name} has no backup until the metadata nodes can write to its bucket: {problem}"
        )),
        Ok(_) => {}
        Err(error) => progress.note(&format!(
            "warning: {name} has no backup: {error}. Turn it on later with `heliofs backup create`"
        )),
    }
}

/// Fails unless [`is_name`] accepts `name`. The rule is that of bucket names, because the name
/// becomes part of object keys and must never be mistaken for a flag or a path.
pub fn check_name(name: &str) -> Result<()> {
    if is_name(name) {
        return Ok(());
    }
    Err(
        Error::usage(format!("`{name:.80}` is not a valid volume name"))
            .hint("use 3 to 63 lower-case letters, digits and dashes, with no dash at either end"),
    )
}

/// Whether `name` has 3 to 63 lower-case letters, digits and dashes, with no dash at either end.
pub fn is_name(name: &str) -> bool {
    is_name_from(3, name)
}

/// As [`is_name`], for names of at least `shortest` characters.
pub(crate) fn is_name_from(shortest: usize, name: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    (shortest..=63).contains(&name.len())
        && name.chars().all(|c| plain(c) || c == '-')
        && name.starts_with(plain)
        && name.ends_with(plain)
}

/// Creates a volume from a complete request in the first meta store of a deployment. It applies the
/// guards of [`format()`], but not its defaults. `force` is [`FormatOptions::force`].
pub async fn create(cluster: &Cluster, volume: VolumeCreate, force: bool) -> Result<Volume> {
    create_in(cluster, cluster, volume, force).await
}

/// Creates bucket, marker and volume, in this order: a volume that exists can be mounted.
async fn create_in(
    first: &Cluster,
    cluster: &Cluster,
    mut volume: VolumeCreate,
    force: bool,
) -> Result<Volume> {
    let authority = guard::admin(cluster).await?;
    match cluster.get_volume(&volume.name).await {
        // Before its objects are touched: another meta store's volume may have this prefix.
        Err(ClusterError::NotFound(_)) if cluster.locate(&volume.name).await?.is_empty() => {}
        Ok(_) | Err(ClusterError::NotFound(_)) => {
            return Err(Error::new(format!("the cluster already has a volume `{}`", volume.name)).with_kind(ErrorKind::AlreadyExists)
                .hint("mount it, choose another name, change it with `heliofs config`, or remove it with `heliofs destroy`"));
        }
        Err(error) => return Err(error.into()),
    }
    let mut storage = volume.storage.clone().unwrap_or_default();
    create_bucket(&storage, &store_options()).await?;
    let mut bucket = Bucket::open(&storage, &volume.name, &store_options())?;
    if let Err(error) = bucket.check_marker(&storage.uuid).await
        && error.wants_host_style()
        && let Some(address) = S3Place::in_host_style(&storage.bucket)
    {
        storage.bucket = address;
        volume.storage = Some(storage.clone());
        create_bucket(&storage, &store_options()).await?;
        bucket = Bucket::open(&storage, &volume.name, &store_options())?;
    }
    let old = match guard::inspect(authority, first, &bucket).await? {
        Prefix::Used(old) if force => Some(old),
        Prefix::Used(_) => return Err(used_prefix(&volume.name)),
        Prefix::Free => None,
    };
    super::storage::qualify(&bucket, &storage).await?;
    if let Some(old) = old {
        return take_over(cluster, volume, &bucket, old).await;
    }
    if let Err(error) = bucket.claim_marker(&storage.uuid).await {
        // Earlier shards may have been claimed.
        if layout::Layout::of(&storage.storage).shards > 1 {
            release(&bucket).await;
        }
        return Err(match error {
            StoreError::AlreadyExists { .. } => used_prefix(&volume.name),
            error => error.into(),
        });
    }
    match cluster.create_volume(volume).await {
        Ok(created) => Ok(created),
        // Nothing refers to the marker: give the prefix back, unless the volume may exist after all.
        Err(error @ ClusterError::Unknown { .. }) => Err(error.into()),
        Err(error) => {
            release(&bucket).await;
            Err(error.into())
        }
    }
}

/// Deletes only this volume's markers: with --force, another `format` may have taken the prefix.
async fn release(bucket: &Bucket) {
    if let Err(left) = bucket.release_marker(bucket.uuid()).await {
        tracing::warn!(%left, "the marker object stays in the bucket; format again with --force");
    }
}

/// Creates the volume before it deletes the old data, so that a rejected `format` deletes nothing.
async fn take_over(
    cluster: &Cluster,
    volume: VolumeCreate,
    bucket: &Bucket,
    old: Owned<'_>,
) -> Result<Volume> {
    let created = cluster.create_volume(volume).await?;
    tracing::warn!(
        key = bucket.key(""),
        "taking over the prefix of another volume"
    );
    let claimed = async {
        old.delete_all().await?;
        bucket.claim_marker(bucket.uuid()).await
    };
    let Err(error) = claimed.await else {
        return Ok(created);
    };
    if let Err(left) = cluster.destroy_volume(created.id.into()).await {
        tracing::warn!(%left, "the new volume cannot be mounted; destroy it and format again");
    }
    Err(error.into())
}

fn used_prefix(name: &str) -> Error {
    Error::new(format!("the bucket holds data of another volume `{name}`"))
        .with_kind(ErrorKind::AlreadyExists)
        .hint(
            "choose another name or bucket. If that volume's cluster is lost, recover it with \
         `heliofs backup recover` (from its backup), `heliofs raft recover` (from a node's disk), \
         `heliofs mirror promote` (from a mirror) or \
         `heliofs load` (from a dump)",
        )
}
