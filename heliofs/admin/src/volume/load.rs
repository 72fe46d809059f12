//! Creates a volume from a dump, either to take it over or as a read-only drill copy.

mod frames;
pub(crate) mod retained;
pub(crate) mod source;
pub(crate) mod sse;
pub(crate) mod transfer;

use std::io::Read;
use std::path::PathBuf;

use blockstore::object::backend::layout::without_options;
use blockstore::object::backend::writing;
use blockstore::{Bucket, Kind};
use heliofs_backup::Archive;
use heliofs_backup::catalog::Contents;
use heliofs_backup::lineage::evidence::Survey;
use heliofs_proto::ids::{Epoch, Position, VolumeId};
use heliofs_proto::v1::{self, BucketCredentials};
use heliofs_sdk::internal::{Target, While};
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;
use prost::Message;
use serde::Serialize;

use self::frames::send;
use self::source::{Former, Succession};
use self::transfer::transfer;
use crate::cluster::tokens::hash;
use crate::progress::Progress;
use crate::volume::dump_file::{Header, Reader, Storage};
use crate::volume::storage::{ServerSideEncryption, StorageKind, WriteSettings, store_options};
use crate::volume::{ClusterAccess, Lazy, LazyCredentials, guard, serialize};

/// Only a backup in the volume's own bucket shows a later passphrase.
const KEY_OF_DUMP: &str = "warning: the passphrase or the key of the dump's time applies; if it was \
                           changed since, change it again with `heliofs config`";

/// The log item level from which nodes know drill copies and backups. Earlier ones would load a
/// writable volume, and ignore its second bucket and its tokens.
const CURRENT_LEVEL: u32 = 7;

/// Where [`load`] reads the dump, which may be compressed with zstd.
pub enum Input {
    /// A file. If the cluster's leader changes, the load starts again.
    File(PathBuf),
    /// A stream. If the cluster's leader changes, the load fails.
    Stream {
        /// How errors name it.
        name: String,
        /// Reads from it block a thread.
        reader: Box<dyn Read + Send>,
    },
}

/// How [`load`] treats the cluster that the dump came from. Two clusters that write one volume
/// delete each other's objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LoadMode {
    /// Takes the volume over if that cluster no longer has it or refuses connections. `gc` and
    /// `destroy` treat the takeover as unconfirmed.
    #[default]
    Checked,
    /// Also takes it over if that cluster is unreachable. It must never serve the volume again.
    SourceIsDead,
    /// Takes it over without asking that cluster. The volume must not be used there again.
    Force,
    /// Loads a read-only copy, which never changes the bucket or contacts that cluster.
    Drill,
}

/// How [`load`] reaches the objects and the cluster that the dump came from.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// Whether and when to take the volume over.
    pub mode: LoadMode,
    /// The bucket's address, if it is no longer the one in the dump.
    pub bucket: Option<String>,
    /// The credentials for an object store, if the dump has none. By default each mount finds its own.
    pub credentials: LazyCredentials,
    /// Uses `credentials` even if the dump has some.
    pub replace_credentials: bool,
    /// For the dump of a promoted mirror: the credentials for the former source's bucket. By
    /// default they are those in the dump, or else `credentials`.
    pub second_credentials: Option<BucketCredentials>,
    /// Admin access to the cluster that the dump came from. `None` means the target's own.
    pub source_cluster: Option<Lazy<ClusterAccess>>,
}

/// The volume that [`load`] created.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Loaded {
    /// Its name.
    pub volume: String,
    /// The number of files and directories.
    pub inodes: u64,
    /// The first position of its new epoch, or the dump's position for a drill copy.
    #[serde(serialize_with = "serialize::position")]
    pub first: Position,
    /// Whether it is a read-only drill copy.
    pub drill: bool,
}

/// Creates the volume that `target` names from a dump. This needs an admin token.
///
/// # Errors
///
/// Fails if another cluster may still write the volume (see [`LoadMode`]), if the bucket's marker
/// is not the dumped volume's, or if the volume exists. A dump whose records are truncated or
/// damaged gives [`Damaged`](crate::ErrorKind::Damaged), and nothing is loaded.
pub async fn load(
    target: &Target,
    input: Input,
    options: &LoadOptions,
    progress: &dyn Progress,
) -> Result<Loaded> {
    load_with_sse(target, input, options, None, progress).await
}

/// As [`load`], and sets the server-side encryption of new objects. With `None`, the volume keeps
/// the one in the dump.
///
/// # Errors
///
/// As for [`load`]. It also fails if the bucket rejects a test object with that encryption.
pub async fn load_with_sse(
    target: &Target,
    input: Input,
    options: &LoadOptions,
    sse: Option<ServerSideEncryption>,
    progress: &dyn Progress,
) -> Result<Loaded> {
    let drill = options.mode == LoadMode::Drill;
    let (shown, opened, file) = match input {
        Input::File(path) => (path.display().to_string(), Reader::open(&path), Some(path)),
        Input::Stream { name, reader } => (name, Reader::new(reader), None),
    };
    let reading = format!("read {shown}");
    let (reader, header) = opened.while_(&reading)?;
    let authority = guard::admin(&target.cluster).await?;
    expect_current_nodes(&target.cluster, drill || header.second.is_some()).await?;
    let recorded = storage(options, &header.storage)?;
    let mut storage = sse::apply(sse.as_ref(), recorded.clone())?;
    if let Some(address) = &options.bucket {
        storage.bucket.clone_from(address);
    }
    WriteSettings::expect_supported(&target.cluster, &storage).await?;
    if without_options(&recorded.storage) != recorded.storage && !writing::is_set(&recorded) {
        progress.note(
            "note: an earlier release wrote this dump and left out the volume's server-side \
             encryption or storage class; set it again with `heliofs config`",
        );
    }
    let bucket = Bucket::open(&storage, &header.prefix, &store_options())?;
    let own = || Lazy::new(ClusterAccess::same_as(&target.cluster));
    let former = Former {
        name: header.name.clone(),
        uuid: storage.uuid.clone(),
        epoch: header.position.0,
        nodes: header.nodes.clone(),
        mirrors: Vec::new(),
        access: Some(options.source_cluster.clone().unwrap_or_else(own)),
    };
    let second = header.second.as_ref().map(|it| second(options, it));
    let second = reachable_second(second.transpose()?, &header.prefix, progress).await;
    let contents = async { Archive::open(&storage, &header.prefix)?.contents().await }.await;
    if let Some(later) = contents
        .as_ref()
        .ok()
        .and_then(|it| later_keys(it, &header, &storage))
    {
        progress.note(
            "note: the passphrase or the key has changed since the dump; the current one stays",
        );
        storage.encryption = Some(later);
    } else if contents.is_err() && storage.encryption.is_some() {
        progress.note(KEY_OF_DUMP);
    }
    let fence = match (&contents, &former.access) {
        _ if drill => None,
        (Ok(contents), Some(access)) => {
            let secrets = contents.secrets(&hash(access.get()?.token.secret()));
            secrets
                .and_then(|it| it.volume)
                .unwrap_or_else(|| contents.volume())
                .fence
        }
        _ => None,
    };
    let mut dumped = v1::Volume {
        id: header.id,
        name: target.volume.clone(),
        prefix: header.prefix.clone(),
        storage: Some(storage.clone()),
        second: second.clone(),
        fence: fence.clone().filter(|it| it.store.is_some()),
        ..v1::Volume::default()
    };
    let survey = Survey::of(&dumped, None).await;
    if let Some(place) = survey
        .lineage
        .backup_outside(&[&storage.uuid])
        .filter(|_| !drill)
    {
        progress.note(&format!(
            "warning: the backup in {} may have later commits than the dump; `heliofs backup recover` keeps them",
            place.bucket
        ));
        progress.note(
            "warning: the loaded volume keeps its backup in its own bucket, which mounts can read; \
             run `heliofs backup create --bucket` to separate it again",
        );
        if contents.is_ok() && storage.encryption.is_some() {
            progress.note(KEY_OF_DUMP);
        }
    }
    let mut succession =
        Succession::begin(options.mode, former, survey, &bucket, &target.cluster).await?;
    if !drill {
        sse::check(sse.as_ref(), &recorded, &storage, &bucket, false, progress).await?;
    }
    dumped.fence = fence.or(header.fenced.then(v1::FenceStore::default));
    succession.take_fence(&dumped, progress).await?;
    let begin = v1::LoadBegin {
        volume: header.id,
        name: target.volume.clone(),
        second,
        fence: succession.fence.clone(),
        storage: Some(storage.clone()),
        prefix: header.prefix.clone(),
        epoch: succession.epoch,
        drill,
        ..v1::LoadBegin::default()
    };
    let retention = retention(&header, &storage, contents, succession.epoch, progress)?;
    let (epoch, seq) = (Epoch(header.position.0), header.position.1);
    let (volume, position) = (VolumeId(header.id), Position { epoch, seq });
    let mut opened = Some(reader);
    let open = || {
        let reader = match (opened.take(), &file) {
            (Some(reader), _) => reader,
            (None, file) => {
                Reader::open(&file.clone().unwrap_or_default())
                    .while_(&reading)?
                    .0
            }
        };
        let (retention, shown) = (retention.clone(), shown.clone());
        Ok(move |frames: &dyn Fn(v1::LoadFrame) -> bool| {
            send(reader, volume, position, retention, frames).map_err(|why| {
                let failure = Error::damaged(format!("cannot load {shown}: {why}"));
                failure.hint("nothing was changed; use another dump")
            })
        })
    };
    let (inodes, first) = transfer(&target.cluster, &begin, position, file.is_some(), open).await?;
    succession.report_dropped(&target.volume, position, progress);
    succession
        .complete(authority, &target.volume, progress)
        .await?;
    Ok(Loaded {
        volume: target.volume.clone(),
        inodes,
        first,
        drill,
    })
}

/// The wrapped keys of a backup that is no older than the dump, if they are others. The loaded
/// volume would replace that catalog, and the dump's passphrase may be leaked or forgotten.
fn later_keys(
    contents: &Contents,
    header: &Header,
    storage: &v1::StorageConfig,
) -> Option<v1::Encryption> {
    let (dumped, later) = (
        storage.encryption.as_ref()?,
        contents.volume().storage?.encryption?,
    );
    let at = Position {
        epoch: Epoch(header.position.0),
        seq: header.position.1,
    };
    let is_same_key = dumped.key_id == later.key_id
        && (dumped.commitment.is_empty() || dumped.commitment == later.commitment);
    let is_later = contents.windows().pop()?.last.position >= at;
    (is_same_key && is_later && dumped.keys != later.keys).then_some(later)
}

/// Fails if a node is too old for a load. With `needs_all`, every node must confirm that it has
/// the features of this release.
pub(crate) async fn expect_current_nodes(cluster: &Cluster, needs_all: bool) -> Result<()> {
    for (peer, status) in cluster.status_all().await {
        let is_too_old = match status {
            Ok(status) => !status.seals || needs_all && status.item_level_max < CURRENT_LEVEL,
            Err(error) if needs_all => {
                return Err(
                    Error::from(error).hint("every node must confirm that it supports this")
                );
            }
            Err(_) => false,
        };
        if is_too_old {
            return Err(Error::new(format!("node {peer} runs an earlier release"))
                .hint("upgrade all metadata nodes first"));
        }
    }
    Ok(())
}

/// The former source's bucket, unless it no longer has the volume. One that does not respond is kept.
pub(crate) async fn reachable_second(
    second: Option<v1::StorageConfig>,
    prefix: &str,
    progress: &dyn Progress,
) -> Option<v1::StorageConfig> {
    let second = second?;
    let reached = async {
        Bucket::open(&second, prefix, &store_options())?
            .check_owner()
            .await
    };
    let Err(error) = reached.await else {
        return Some(second);
    };
    let is_gone = matches!(error.kind(), Kind::NotFound | Kind::AlreadyExists);
    progress.note(&format!(
        "warning: the former source's bucket {} {}: {error}. `heliofs fsck` lists the files whose \
         objects had not been copied from there",
        second.bucket,
        if is_gone {
            "is no longer used"
        } else {
            "cannot be read"
        }
    ));
    (!is_gone).then_some(second)
}

/// What the loaded volume retains. The backup in its bucket knows about later holds too.
fn retention(
    header: &Header,
    storage: &v1::StorageConfig,
    contents: heliofs_backup::Result<Contents>,
    epoch: u32,
    progress: &dyn Progress,
) -> Result<v1::Retention> {
    let dumped = hex::decode(&header.retention).while_("read the dump's retention")?;
    let dumped = v1::Retention::decode(&dumped[..]).while_("read the dump's retention")?;
    let recipient = dumped.backup.clone().unwrap_or_default().recipient;
    let mut retention = match contents {
        Ok(contents) => retained::merge(dumped, contents.retention(), &recipient),
        Err(heliofs_backup::Error::Absent(_)) => dumped,
        Err(error) => {
            progress.note(&format!(
                "warning: holds that are newer than the dump are lost: {error}"
            ));
            dumped
        }
    };
    if storage.encryption.is_some() && recipient.is_empty() && retention.backup.take().is_some() {
        progress
            .note("note: the dump is older than the backup; `heliofs backup create` resumes it");
    }
    if retention != v1::Retention::default() {
        retention.recovered_epoch = epoch;
    }
    Ok(retention)
}

fn second(options: &LoadOptions, dumped: &Storage) -> Result<v1::StorageConfig> {
    let given = options.second_credentials.clone();
    let options = LoadOptions {
        replace_credentials: given.is_some(),
        credentials: given.map_or_else(|| options.credentials.clone(), Lazy::new),
        ..LoadOptions::default()
    };
    storage(&options, dumped)
}

fn storage(options: &LoadOptions, dumped: &Storage) -> Result<v1::StorageConfig> {
    let (mut access_key, mut secret_key) = (dumped.access_key.clone(), dumped.secret_key.clone());
    let kind = StorageKind::known(&dumped.kind)?;
    if kind != StorageKind::File && (options.replace_credentials || access_key.is_empty()) {
        BucketCredentials {
            access_key,
            secret_key,
        } = options.credentials.get_for(kind)?;
    }
    let encryption = match dumped.encryption.as_str() {
        "" => None,
        text => {
            let bytes = hex::decode(text).while_("read the volume's encryption")?;
            Some(v1::Encryption::decode(&bytes[..]).while_("read the volume's encryption")?)
        }
    };
    Ok(v1::StorageConfig {
        storage: dumped.kind.clone(),
        bucket: dumped.bucket.clone(),
        access_key,
        secret_key,
        region: dumped.region.clone(),
        uuid: dumped.uuid.clone(),
        segment_bytes: dumped.segment_bytes,
        compress: dumped.compress.clone(),
        sse: dumped.sse.clone(),
        sse_kms_key: dumped.sse_kms_key.clone(),
        storage_class: dumped.storage_class.clone(),
        encryption,
        ..v1::StorageConfig::default()
    })
}
