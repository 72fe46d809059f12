//! Creates a volume and claims its prefix of the bucket, for `format`, `admin` and `up`.

use std::time::Duration;

use blockstore::object::create_bucket;
use blockstore::object::s3::{S3Place, keeps_deleted};
use blockstore::{Bucket, StoreError, VolumeKey};
use clap::{Args, FromArgMatches, ValueEnum};
use heliofs_proto::v1::{StorageConfig, Volume, VolumeCreate, VolumeSettings};
use meta_client::{Cluster, ClusterError};

use crate::directories;
use crate::show::cluster::volume_json;
use crate::show::failure::{Failure, Outcome};
use crate::show::{output, units};
use crate::target::buckets::region;
use crate::target::connect::Access;
use crate::target::deployment;
use crate::target::passphrase::PassphraseSource;
use crate::target::storage::{Keys, Storage, block_store, place, store_options};
use crate::volume::fencing::{self, FenceAccess};
use crate::volume::guard::{self, Owned, Prefix};
use crate::volume::read_only_credentials::{self, ReadOnlyKeys};

/// How objects are compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Compress {
    /// Not at all.
    None,
    /// Fast.
    Lz4,
    /// Smaller.
    Zstd,
}

impl Compress {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

/// What volume to create.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume's name: 3 to 63 lower-case letters, digits and dashes.
    name: Option<String>,
    /// In a bucket that the cluster knows, with its keys (`heliofs admin create block-store`).
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with_all = ["storage", "bucket", "region", "access_key", "secret_key", "secret_key_file"]
    )]
    block_store: Option<String>,
    /// In a further Raft group of the deployment (`heliofs admin create meta-store`) [default: the one at META-URL].
    #[arg(long, value_name = "NAME")]
    meta_store: Option<String>,
    /// Where its objects are.
    #[arg(long, value_enum, default_value = "file")]
    storage: Storage,
    /// A directory, or http://HOST:PORT/BUCKET, https://BUCKET.s3.REGION.amazonaws.com, BUCKET. For `file`, unless given:
    /// ~/.local/share/heliofs/buckets.
    #[arg(long)]
    bucket: Option<String>,
    #[command(flatten)]
    keys: Keys,
    #[command(flatten)]
    read_only_keys: ReadOnlyKeys,
    /// The bucket's region, when its URL does not say.
    #[arg(long, default_value = "")]
    region: String,
    /// Bytes that files may have in all, such as 10G. 0: no limit.
    #[arg(long, value_parser = units::parse_large_size, default_value = "0", value_name = "SIZE")]
    capacity: u64,
    /// Files and directories that there may be. 0: no limit.
    #[arg(long, default_value_t = 0, value_name = "N")]
    inodes: u64,
    /// Days that deleted files stay in the trash.
    #[arg(long, default_value_t = 0, value_name = "DAYS")]
    trash_days: u32,
    /// Largest data object.
    #[arg(
        long,
        visible_alias = "segment-size",
        value_parser = units::parse_size,
        default_value = "4M",
        value_name = "SIZE"
    )]
    block_size: u64,
    /// How new objects are compressed.
    #[arg(long, value_enum, default_value = "none", value_name = "CODEC")]
    compress: Compress,
    /// Encrypts objects with AES-256-GCM; needs a passphrase or an RSA key (--encrypt-key), without which the data is lost.
    #[arg(long)]
    encrypt: bool,
    #[command(flatten)]
    passphrase: PassphraseSource,
    /// How long an object that nobody references stays in the bucket.
    #[arg(long, value_parser = units::parse_duration, default_value = "10m", value_name = "TIME")]
    deletion_grace: Duration,
    #[command(flatten)]
    fence: FenceAccess,
    /// Takes over a prefix of the bucket that a volume which is gone has left; its objects are deleted.
    #[arg(long)]
    force: bool,
}

/// Of new volumes, unless the leader raises it: what the last release knows, so that its mirrors follow them.
const CORE_LEVEL_NEW: u32 = 7;

/// Segments below this cost more requests than bytes, above it more memory than they save.
const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 64 << 10..=64 << 20;

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let first = options.access.connect(&options.url)?;
    let target = first.target(options.name.as_deref())?;
    let created = make(&target.cluster, &target.volume, options).await?;
    if json {
        return output::print_json(&volume_json(&created));
    }
    let storage = created.storage.unwrap_or_default();
    output::line(format_args!(
        "created volume {} (id {}) in {}",
        created.name, created.id, storage.bucket
    ))?;
    output::line(format_args!(
        "mount it: heliofs mount {} DIRECTORY",
        target.url
    ))
}

/// Makes a volume in a block store, with all else as the command has it by default. `meta_store` may be empty.
pub(crate) async fn make_plain(
    first: &Cluster,
    name: &str,
    block_store: &str,
    meta_store: &str,
) -> Outcome {
    let command = Options::augment_args(clap::Command::new("format"));
    let typed = command.try_get_matches_from(["format", "", "--block-store", block_store]);
    let options = Options {
        meta_store: (!meta_store.is_empty()).then(|| meta_store.to_owned()),
        ..typed
            .and_then(|typed| Options::from_arg_matches(&typed))
            .map_err(Failure::new)?
    };
    make(first, name, options).await.map(drop)
}

async fn make(first: &Cluster, name: &str, options: Options) -> Outcome<Volume> {
    check_name(name)?;
    if !SEGMENT_BYTES.contains(&options.block_size) {
        return Err(Failure::usage(format!(
            "a block size of {} is out of bounds",
            units::show_size(options.block_size)
        ))
        .hint("choose from 64K to 64M"));
    }
    let cluster = &match &options.meta_store {
        Some(store) => deployment::store_for_new(first, store, name).await?,
        None => first.clone(),
    };
    let settings = VolumeSettings {
        // Nodes of older builds would stop at a level that they do not know.
        core_level: CORE_LEVEL_NEW.min(cluster.core_level_of_all().await),
        capacity_bytes_max: options.capacity,
        inodes_max: options.inodes,
        trash_days: options.trash_days,
        deletion_grace_seconds: options.deletion_grace.as_secs(),
    };
    let place = match &options.block_store {
        Some(name) => block_store(cluster, name).await?.1,
        None => own_place(&options)?,
    };
    let reader = options.read_only_keys.find(&place)?;
    let encryption = match options.encrypt {
        true => Some(VolumeKey::create(&options.passphrase.for_new_volume()?)?.1),
        false if options.passphrase.is_given() => {
            return Err(
                Failure::usage("a passphrase or a key for a volume that is not encrypted")
                    .hint("add --encrypt"),
            );
        }
        false => None,
    };
    let storage = StorageConfig {
        uuid: units::random_hex(),
        segment_bytes: options.block_size,
        // An empty name: no frame was ever encoded, so that readers need not look.
        compress: match options.compress {
            Compress::None => String::new(),
            codec => codec.name().to_owned(),
        },
        encryption,
        ..place
    };
    heliofs_proto::input::check_storage(&storage, None).map_err(Failure::usage)?;
    heliofs_proto::input::check_settings(&settings, None).map_err(Failure::usage)?;
    let volume = VolumeCreate {
        name: name.to_owned(),
        block_store: options.block_store.unwrap_or_default(),
        storage: Some(storage),
        settings: Some(settings),
    };
    let fence = options.fence.resolve()?;
    if fence.is_some() {
        fencing::known_by_all(cluster).await?;
    }
    let mut created = create_in(first, cluster, volume, options.force).await?;
    if options.meta_store.is_some() {
        deployment::placed(first).await?;
    }
    if let Some(store) = fence {
        created = fencing::fence(cluster, &created, store)
            .await
            .map_err(|failure| {
                failure.hint("the volume exists, without a fence store: `heliofs config --fence-store` gives it one")
            })?;
    }
    if let Some(reader) = reader {
        created = read_only_credentials::add(cluster, &created, reader).await?;
    }
    let storage = created.storage.clone().unwrap_or_default();
    if storage.storage == Storage::S3.name() {
        for kept in keeps_deleted(&storage, &store_options()).await {
            eprintln!("note: {kept}");
        }
    }
    Ok(created)
}

/// The metadata nodes' rule, told before anything is asked of them: as a bucket's name, since it becomes a part of keys, and so
/// that it is never mistaken for a flag or a path.
fn check_name(name: &str) -> Outcome {
    if is_name(name) {
        return Ok(());
    }
    Err(
        Failure::usage(format!("`{name:.80}` can't be a volume's name"))
            .hint("3 to 63 lower-case letters, digits and dashes, with no dash at either end"),
    )
}

/// 3 to 63 lower-case letters, digits and dashes, with no dash at either end.
pub(crate) fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    (3..=63).contains(&name.len())
        && name.chars().all(|c| plain(c) || c == '-')
        && name.starts_with(plain)
        && name.ends_with(plain)
}

/// Where the objects of a volume are that is in no block store.
fn own_place(options: &Options) -> Outcome<StorageConfig> {
    let (access_key, secret_key) = match options.storage {
        Storage::S3 => options.keys.find()?,
        Storage::File => (String::new(), String::new()),
    };
    let bucket = bucket(options)?;
    Ok(StorageConfig {
        storage: options.storage.name().to_owned(),
        access_key,
        secret_key,
        region: match options.storage {
            Storage::S3 => region(&bucket, &options.region),
            Storage::File => options.region.clone(),
        },
        bucket,
        ..StorageConfig::default()
    })
}

fn bucket(options: &Options) -> Outcome<String> {
    match (options.storage, &options.bucket) {
        (Storage::S3, None) => Err(Failure::usage("an S3 volume needs --bucket")
            .hint("--bucket http://HOST:PORT/BUCKET, or https://BUCKET.s3.REGION.amazonaws.com")),
        (storage, Some(bucket)) => place(storage.name(), bucket),
        (Storage::File, None) => Ok(directories::data_home()?
            .join("buckets")
            .to_string_lossy()
            .into_owned()),
    }
}

/// Creates a volume in the first meta store of a deployment.
pub(crate) async fn create(
    cluster: &Cluster,
    volume: VolumeCreate,
    force: bool,
) -> Outcome<Volume> {
    create_in(cluster, cluster, volume, force).await
}

/// Creates bucket, marker and volume, in this order: a volume that exists can be mounted.
async fn create_in(
    first: &Cluster,
    cluster: &Cluster,
    mut volume: VolumeCreate,
    force: bool,
) -> Outcome<Volume> {
    let authority = guard::admin(cluster).await?;
    match cluster.get_volume(&volume.name).await {
        // Before its objects are touched: another meta store's volume may have this prefix.
        Err(ClusterError::NotFound(_)) if cluster.locate(&volume.name).await?.is_empty() => {}
        Ok(_) | Err(ClusterError::NotFound(_)) => {
            return Err(Failure::new(format!("the cluster has a volume `{}` already", volume.name))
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
    match guard::inspect(authority, first, &bucket).await? {
        Prefix::Used(old) if force => return take_over(cluster, volume, &bucket, old).await,
        Prefix::Used(_) => return Err(used_prefix(&volume.name)),
        Prefix::Free => {}
    }
    match bucket.claim_marker(&storage.uuid).await {
        Err(StoreError::AlreadyExists { .. }) => return Err(used_prefix(&volume.name)),
        claimed => claimed?,
    }
    match cluster.create_volume(volume).await {
        Ok(created) => Ok(created),
        // Nothing refers to the marker: give the prefix back, unless the volume may exist after all.
        Err(error @ ClusterError::Unknown { .. }) => Err(error.into()),
        Err(error) => {
            // With --force another format may have taken the prefix since.
            if bucket.check_marker(&storage.uuid).await.is_ok()
                && let Err(left) = bucket.delete(blockstore::object::marker::MARKER_NAME).await
            {
                tracing::warn!(%left, "the marker object stays in the bucket; format again with --force");
            }
            Err(error.into())
        }
    }
}

/// Creates the volume before it deletes the old data, so that a rejected `format` deletes nothing.
async fn take_over(
    cluster: &Cluster,
    volume: VolumeCreate,
    bucket: &Bucket,
    old: Owned<'_>,
) -> Outcome<Volume> {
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

fn used_prefix(name: &str) -> Failure {
    Failure::new(format!("the bucket holds data of another volume `{name}`")).hint(
        "choose another name or bucket. If that volume's cluster is lost, recover it with \
         `heliofs raft recover` (from a node's disk), `heliofs mirror promote` (from a mirror) or \
         `heliofs load` (from a dump). --force permanently deletes its data",
    )
}
