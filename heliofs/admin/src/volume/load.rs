//! Creates a volume from a dump, either to take it over or as a read-only drill copy.

mod frames;
mod source;

use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use blockstore::object::backend::layout::without_options;
use blockstore::object::backend::writing;
use blockstore::{Bucket, StoreOptions};
use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1::{self, BucketCredentials};
use heliofs_sdk::internal::{Target, While};
use heliofs_sdk::{Error, Result};
use meta_client::ClusterError;
use prost::Message;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use self::frames::send;
use self::source::{expect_gone, expect_successor_gone};
use crate::progress::Progress;
use crate::volume::dump_file::{Header, Reader, Storage};
use crate::volume::guard::{self, takeover};
use crate::volume::storage::{StorageKind, WriteSettings};
use crate::volume::{ClusterAccess, Lazy, LazyCredentials, serialize};

/// Frames on their way.
const FRAMES_MAX: usize = 4;

/// When the leader changes, the load begins anew.
const TRIES: u32 = 5;

/// Epochs that are left out: a mirror that was promoted by force, and a cluster that was recovered, have taken the next ones.
const EPOCHS_SKIPPED: u32 = 2;

/// The log item level from which nodes know drill copies. Earlier ones would load a writable volume.
const DRILL_LEVEL: u32 = 7;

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
    let drill = options.mode == LoadMode::Drill;
    let (shown, opened, file) = match input {
        Input::File(path) => (path.display().to_string(), Reader::open(&path), Some(path)),
        Input::Stream { name, reader } => (name, Reader::new(reader), None),
    };
    let reading = format!("read {shown}");
    let (reader, header) = opened.while_(&reading)?;
    let authority = guard::admin(&target.cluster).await?;
    for (peer, status) in target.cluster.status_all().await {
        let is_too_old = match status {
            Ok(status) => !status.seals || drill && status.item_level_max < DRILL_LEVEL,
            Err(error) if drill => {
                return Err(
                    Error::from(error).hint("every node must confirm that it supports --drill")
                );
            }
            Err(_) => false,
        };
        if is_too_old {
            return Err(Error::new(format!("node {peer} runs an earlier release"))
                .hint("upgrade all metadata nodes first"));
        }
    }
    if matches!(options.mode, LoadMode::Checked | LoadMode::SourceIsDead) {
        expect_gone(options, &header, &target.cluster).await?;
    }
    let storage = storage(options, &header.storage)?;
    WriteSettings::expect_supported(&target.cluster, &storage).await?;
    if without_options(&storage.storage) != storage.storage && !writing::is_set(&storage) {
        progress.note(
            "note: an earlier release wrote this dump and left out the volume's server-side \
             encryption or storage class; set it again with `heliofs config`",
        );
    }
    let store_options = StoreOptions {
        deadline: Duration::from_secs(10),
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    let bucket = Bucket::open(&storage, &header.prefix, &store_options)?;
    bucket.check_marker(&storage.uuid).await?;
    let is_unconfirmed = options.mode == LoadMode::Checked;
    let latest = bucket.epoch().await?;
    if is_unconfirmed && latest > header.position.0 {
        expect_successor_gone(&bucket, latest, &target.cluster).await?;
    }
    let epoch = (header.position.0 + EPOCHS_SKIPPED).max(latest) + 1;
    let begin = v1::LoadBegin {
        volume: header.id,
        name: target.volume.clone(),
        storage: Some(storage),
        settings: None,
        prefix: header.prefix.clone(),
        epoch,
        drill,
    };
    let mut opened = Some(reader);
    let mut tries = TRIES;
    let (inodes, first) = loop {
        let reader = match opened.take() {
            Some(reader) => reader,
            None => {
                let file = file.as_ref().expect("only a file is read again");
                Reader::open(file).while_(&reading)?.0
            }
        };
        let (frames, receiver) = mpsc::channel(FRAMES_MAX);
        let (volume, position, begin) = (VolumeId(header.id), header.position, begin.clone());
        let read =
            tokio::task::spawn_blocking(move || send(reader, volume, position, begin, &frames));
        let loaded = target.cluster.load_volume(ReceiverStream::new(receiver));
        let (loaded, read) = tokio::join!(loaded, read);
        // What is wrong with the file is why the cluster got no more of it.
        let inodes = read.while_(&reading)?.map_err(|why| {
            let failure = Error::damaged(format!("cannot load {shown}: {why}"));
            failure.hint("nothing was changed; use another dump")
        })?;
        tries -= 1;
        match loaded {
            Ok(first) => break (inodes, first),
            Err(ClusterError::NoNode { detail, .. } | ClusterError::Unknown { detail, .. })
                if tries > 0 && file.is_some() =>
            {
                if let Some(first) = loaded_before(target, &header, epoch, drill).await {
                    break (inodes, first);
                }
                tracing::warn!(detail, "the leader changed, so the load starts again");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err(error) => return Err(error.into()),
        }
    };
    if is_unconfirmed {
        progress.note(&format!(
            "warning: helio://{} is not serving the volume, so this cluster takes over its objects \
             and the volume must not be used there again. For a restore drill, use --drill instead",
            header.nodes.join(",")
        ));
        if let Err(failure) =
            takeover::record(authority, &bucket, &header.nodes, &target.cluster, epoch).await
        {
            let error = failure.message();
            // Without the record, `destroy` would delete the objects without asking.
            target.cluster.destroy_volume(VolumeId(header.id)).await?;
            return Err(
                Error::new(format!("cannot record the takeover in the bucket: {error}")).hint(
                    "the volume was not loaded; give credentials that can write, or use --drill",
                ),
            );
        }
    }
    // Whoever goes on in an earlier epoch deletes nothing from now on.
    if !drill && let Err(error) = bucket.raise_epoch(epoch).await {
        tracing::warn!(%error, "cannot record the new epoch in the bucket; the first mount will do so");
    }
    Ok(Loaded {
        volume: target.volume.clone(),
        inodes,
        first,
        drill,
    })
}

/// The first position of the epoch, if the load took effect and only its answer was lost.
async fn loaded_before(
    target: &Target,
    header: &Header,
    epoch: u32,
    drill: bool,
) -> Option<Position> {
    let volume = target.cluster.get_volume(&target.volume).await.ok()?;
    if drill {
        let at = Position::from(volume.position?);
        return (volume.is_drill() && (at.epoch.0, at.seq) == header.position).then_some(at);
    }
    let first = Position::from(*volume.epochs.last()?);
    (volume.mirror.is_none() && first.epoch.0 == epoch).then_some(first)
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
        bucket: options.bucket.clone().unwrap_or(dumped.bucket.clone()),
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
