//! Gives a mirror a replica bucket, into which the source's objects are copied.

mod claim;

use blockstore::object::backend::layout::{Layout, PLACEHOLDER};
use heliofs_proto::limits::REPLICA_USES_LEVEL;
use heliofs_proto::lineage;
use heliofs_proto::v1::{BucketCredentials, SetBucketRequest, StorageConfig};
use heliofs_sdk::internal::{Target, While};
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;
use serde::Serialize;

use self::claim::Claim;
use crate::backup::sets;
use crate::volume::lookup::prefix;
use crate::volume::storage::{StorageKind, WriteSettings, store_options};
use crate::volume::{LazyCredentials, guard, same_bucket};

/// What to change.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The replica bucket, or a new address or new credentials for it.
    pub bucket: Option<Replica>,
    /// The most bytes per second that all copiers together read from the source bucket, or 0 for no
    /// limit.
    pub copy_limit: Option<u64>,
    /// Retry the segments that could not be copied.
    pub retry: bool,
    /// Take over a prefix that another volume left in the bucket, and delete its objects. It also
    /// replaces the replica of a mirror that does not follow its source.
    pub force: bool,
}

/// A replica bucket.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The kind of store.
    pub storage: StorageKind,
    /// A directory, or the bucket's URL or name.
    pub bucket: String,
    /// The number of buckets that `%d` in `bucket` stands for. By default it is the number that the
    /// mirror uses now, which at first is the source's.
    pub shards: Option<u32>,
    /// Server-side encryption and storage class. They are never taken from the source bucket.
    pub write: WriteSettings,
    /// The access key and the secret key. A directory needs none.
    pub credentials: LazyCredentials,
    /// The bucket's region. It may be empty if the URL includes it.
    pub region: String,
}

/// Which objects a replica bucket gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum CopyMode {
    /// Every object.
    All,
    /// Only those that its region reads or warms up.
    OnDemand,
}

/// The result of [`configure`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Configured {
    /// The volume's name.
    pub volume: String,
    /// The replica bucket as it is stored, if one was given.
    pub bucket: Option<String>,
    /// The new limit in bytes per second, if one was given.
    pub copy_limit: Option<u64>,
    /// The new mode, if one was given.
    pub copy: Option<CopyMode>,
    /// Whether the bucket has the backup of a former mirror, which this one now retains.
    pub has_inherited_backup: bool,
}

/// Sets the replica bucket of the mirror `target`, or changes how it is filled. A bucket that does
/// not exist is created. One that a lost region of this volume has left is adopted with its objects.
///
/// # Errors
///
/// The options change nothing, the caller is not an admin, or `target` is not a mirror. The bucket
/// is rejected if it is the source bucket or another region's, if it fails the probe, or if it holds
/// another volume and [`Options::force`] is not set.
pub async fn configure(target: &Target, options: &Options) -> Result<Configured> {
    configure_with_mode(target, options, None).await
}

/// As [`configure`], and sets which objects are copied. `None` keeps the mode.
///
/// # Errors
///
/// Those of [`configure`]. A mode needs a replica bucket. A mirror cannot copy on demand while it
/// has a backup, a mirror of its own, or a client that reads only complete positions.
pub async fn configure_with_mode(
    target: &Target,
    options: &Options,
    mode: Option<CopyMode>,
) -> Result<Configured> {
    if options.bucket.is_none() && options.copy_limit.is_none() && !options.retry && mode.is_none()
    {
        return Err(Error::usage("nothing to change").hint(
            "--bucket sets the replica bucket; --copy, --copy-limit and --retry change how it is filled",
        ));
    }
    let authority = guard::admin(&target.cluster).await?;
    let volume = target.cluster.get_volume(&target.volume).await?;
    guard::not_a_drill(&volume)?;
    let (source, prefix) = match (&volume.second, &volume.mirror) {
        (Some(second), _) => (second.clone(), prefix(&volume).to_owned()),
        (None, Some(_)) => (
            volume.storage.clone().unwrap_or_default(),
            prefix(&volume).to_owned(),
        ),
        (None, None) => {
            return Err(Error::no_mirror(&target.volume));
        }
    };
    if mode.is_some() && volume.second.is_none() && options.bucket.is_none() {
        return Err(
            Error::new(format!("{} has no replica bucket", target.volume))
                .hint("--bucket gives it one"),
        );
    }
    if mode == Some(CopyMode::OnDemand) {
        expect_replica_uses(&target.cluster, "replicas on demand").await?;
    }
    let (mut emptied, mut inherited) = (false, None);
    let own = match &options.bucket {
        None => None,
        Some(replica) => {
            let bucket = &replica.bucket;
            let bucket = match replica.storage {
                StorageKind::File => {
                    std::path::absolute(bucket.strip_prefix("file://").unwrap_or(bucket))
                        .while_(format_args!("use {bucket} as a bucket"))?
                        .to_string_lossy()
                        .into_owned()
                }
                _ => bucket.clone(),
            };
            let BucketCredentials {
                access_key,
                secret_key,
            } = match replica.storage {
                StorageKind::File => BucketCredentials::default(),
                kind => replica.credentials.get_for(kind)?,
            };
            let status = target.cluster.status().await?;
            let current = volume.storage.clone().unwrap_or_default();
            let shards = replica
                .shards
                .unwrap_or(match bucket.contains(PLACEHOLDER) {
                    true => Layout::of(&current.storage).shards,
                    false => 1,
                });
            let mut own = StorageConfig {
                storage: replica.storage.with_shards(shards, &bucket)?,
                bucket,
                access_key,
                secret_key,
                region: replica.region.clone(),
                uuid: String::new(),
                sse: String::new(),
                sse_kms_key: String::new(),
                storage_class: String::new(),
                ..source.clone()
            };
            // The one that it has, perhaps under another address or with other keys.
            let known = volume.second.as_ref().and(volume.storage.as_ref());
            // Omitting a flag must not turn off the encryption of a replica.
            if let Some(known) = known.filter(|it| StorageKind::of(it) == Some(replica.storage)) {
                own.sse.clone_from(&known.sse);
                own.sse_kms_key.clone_from(&known.sse_kms_key);
                own.storage_class.clone_from(&known.storage_class);
            }
            replica.write.apply(&mut own)?;
            let version = volume.settings.unwrap_or_default().core_level;
            WriteSettings::expect_supported_at(version, &own)?;
            // The same whenever this bucket is asked for, and never the source's or another bucket's.
            let place = crc32fast::hash(format!("{} {}", own.storage, own.bucket).as_bytes());
            let uuid = lineage::replica_uuid(&source.uuid, status.cluster_id, place);
            if let Some(known) = known.filter(|it| {
                volume.mirror.is_none() && (it.uuid != uuid || it.bucket != own.bucket)
            }) {
                expect_same_bucket(target, &own, &prefix, known).await?;
            }
            blockstore::object::create_bucket(&own, &store_options()).await?;
            let claim = Claim {
                authority,
                target,
                volume: &volume,
                source: &source,
                own: &own,
                new_uuid: &uuid,
                force: options.force,
            };
            let claimed = Box::pin(claim.run()).await?;
            emptied = claimed.is_new && known.is_some_and(|known| known.uuid == claimed.uuid);
            let uuid = claimed.uuid;
            let own = StorageConfig { uuid, ..own };
            if known.is_none_or(|known| known.uuid != own.uuid) {
                inherited = sets::inheritance(&own, &prefix).await?;
            }
            Some(match known {
                Some(known) => WriteSettings::for_update(own, known),
                None => own,
            })
        }
    };
    let shown = own.as_ref().map(|own| own.bucket.clone());
    let has_inherited_backup = inherited.is_some();
    if has_inherited_backup {
        expect_replica_uses(&target.cluster, "the backup in that bucket").await?;
    }
    let ask = SetBucketRequest {
        on_demand: mode.map(|it| it == CopyMode::OnDemand),
        inherited,
        volume: target.volume.clone(),
        own,
        copy_bytes_per_second: options.copy_limit,
        retry: options.retry,
        emptied,
    };
    target.cluster.set_bucket(ask).await?;
    Ok(Configured {
        volume: target.volume.clone(),
        bucket: shown,
        copy_limit: options.copy_limit,
        copy: mode,
        has_inherited_backup,
    })
}

/// An earlier leader would ignore the request's new fields. A current one asks the other nodes.
pub(crate) async fn expect_replica_uses(cluster: &Cluster, what: &str) -> Result<()> {
    let answers = cluster.status_all().await;
    let mut known = answers.iter().filter_map(|(_, it)| it.as_ref().ok());
    if known.any(|it| it.item_level_max < REPLICA_USES_LEVEL) {
        return Err(Error::new(format!(
            "a node runs a release that does not support {what}"
        ))
        .hint("upgrade all metadata nodes of this cluster first"));
    }
    Ok(())
}

/// The nodes give a promoted volume no other bucket, so none may be claimed or emptied for it.
async fn expect_same_bucket(
    target: &Target,
    place: &StorageConfig,
    prefix: &str,
    known: &StorageConfig,
) -> Result<()> {
    let place = StorageConfig {
        uuid: known.uuid.clone(),
        ..place.clone()
    };
    let checked = async {
        same_bucket::open_marked(&place, prefix).await?;
        same_bucket::expect(target, prefix, known, &place).await
    };
    checked.await.map_err(|error: Error| {
        let why = "the volume is written here: its objects can't move to another bucket";
        Error::new(format!("{why} ({})", error.message())).hint("use `heliofs config --bucket`")
    })
}
