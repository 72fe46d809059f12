//! `heliofs load`: a volume from the file that `heliofs dump` wrote.

use std::path::{Path, PathBuf};
use std::time::Duration;

use blockstore::{Bucket, StoreOptions};
use clap::Args;
use heliofs_proto::ids::{Epoch, Position, UnixNanos, VolumeId};
use heliofs_proto::v1;
use meta_client::{Cluster, ClusterError, ClusterOptions};
use meta_core::Sums;
use meta_core::records::{HeadRecord, Record};
use prost::Message;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};
use crate::target::connect::{Access, Target};
use crate::target::storage::Keys;
use crate::volume::dump_file::{Header, Reader, Storage};
use crate::volume::guard::{self, Presence, takeover};

/// Bytes of one frame, which is an entry of the log: some milliseconds of work for the nodes.
const FRAME_BYTES: usize = 256 << 10;

/// Frames on their way.
const FRAMES_MAX: usize = 4;

/// When the leader changes, the load begins anew.
const TRIES: u32 = 5;

/// A node that does not answer within this time is unreachable.
const ALIVE_WITHIN: Duration = Duration::from_secs(3);

/// Epochs that are left out: a mirror that was promoted by force, and a cluster that was recovered, have taken the next ones.
const EPOCHS_SKIPPED: u32 = 2;

/// The log item level from which nodes know drill copies. Earlier ones would load a writable volume.
const DRILL_LEVEL: u32 = 7;

/// Which file, and what volume it becomes.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME: the cluster, and the name that the volume gets.
    #[arg(value_name = "META-URL")]
    url: String,
    /// The file; -: standard input.
    file: PathBuf,
    /// Where the objects are, if they were copied to another bucket or the bucket has another address [default: as dumped].
    #[arg(long, value_name = "BUCKET")]
    bucket: Option<String>,
    #[command(flatten)]
    keys: Keys,
    /// Load a read-only copy for a restore drill. You can mount, check and destroy it; it never
    /// changes the bucket or contacts the original cluster.
    #[arg(long, conflicts_with_all = ["force", "i_know_the_source_is_dead", "source_token_file"])]
    drill: bool,
    /// Take the volume over although its cluster is unreachable. That cluster must never serve it again.
    #[arg(long)]
    i_know_the_source_is_dead: bool,
    /// File with an admin token of the cluster that the dump came from [default: this cluster's token].
    #[arg(long, value_name = "FILE")]
    source_token_file: Option<PathBuf>,
    /// Also while the cluster that the volume was dumped from answers. The volume must not be used there any more: each would delete objects of the other.
    #[arg(long)]
    force: bool,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let target = options.access.target(&options.url, None)?;
    let shown = options.file.display().to_string();
    let reading = format!("read {shown}");
    let (reader, header) = Reader::open(&options.file).while_(&reading)?;
    let authority = guard::admin(&target.cluster).await?;
    for (peer, status) in target.cluster.status_all().await {
        let is_too_old = match status {
            Ok(status) => !status.seals || options.drill && status.item_level_max < DRILL_LEVEL,
            Err(error) if options.drill => {
                return Err(
                    Failure::from(error).hint("every node must confirm that it supports --drill")
                );
            }
            Err(_) => false,
        };
        if is_too_old {
            return Err(
                Failure::new(format!("node {peer} is of an earlier release"))
                    .hint("upgrade all metadata nodes first"),
            );
        }
    }
    if !options.force && !options.drill {
        expect_gone(&options, &header).await?;
    }
    let storage = storage(&options, &header.storage)?;
    let store_options = StoreOptions {
        deadline: Duration::from_secs(10),
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    let bucket = Bucket::open(&storage, &header.prefix, &store_options)?;
    bucket.check_marker(&storage.uuid).await?;
    let is_unconfirmed = !(options.drill || options.force || options.i_know_the_source_is_dead);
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
        drill: options.drill,
    };
    let mut opened = Some(reader);
    let mut tries = TRIES;
    let (inodes, first) = loop {
        let reader = match opened.take() {
            Some(reader) => reader,
            None => Reader::open(&options.file).while_(&reading)?.0,
        };
        let (frames, receiver) = mpsc::channel(FRAMES_MAX);
        let (volume, position, begin) = (VolumeId(header.id), header.position, begin.clone());
        let read =
            tokio::task::spawn_blocking(move || send(reader, volume, position, begin, &frames));
        let loaded = target.cluster.load_volume(ReceiverStream::new(receiver));
        let (loaded, read) = tokio::join!(loaded, read);
        // What is wrong with the file is why the cluster got no more of it.
        let inodes = read.while_(&reading)?.map_err(|why| {
            let failure = Failure::damaged(format!("cannot load {shown}: {why}"));
            failure.hint("nothing was changed; take another dump")
        })?;
        tries -= 1;
        match loaded {
            Ok(first) => break (inodes, first),
            Err(ClusterError::NoNode { detail, .. } | ClusterError::Unknown { detail, .. })
                if tries > 0 && options.file != Path::new("-") =>
            {
                if let Some(first) = loaded_before(&target, &header, epoch, options.drill).await {
                    break (inodes, first);
                }
                tracing::warn!(detail, "the leader changed: the load begins anew");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err(error) => return Err(error.into()),
        }
    };
    if is_unconfirmed {
        eprintln!(
            "warning: helio://{} is not serving the volume, so this cluster takes over its objects \
             and the volume must not be used there again. For a restore drill, use --drill instead",
            header.nodes.join(",")
        );
        if let Err(failure) =
            takeover::record(authority, &bucket, &header.nodes, &target.cluster, epoch).await
        {
            let error = failure.message();
            // Without the record, `destroy` would delete the objects without asking.
            target.cluster.destroy_volume(VolumeId(header.id)).await?;
            return Err(
                Failure::new(format!("cannot record the takeover in the bucket: {error}")).hint(
                    "the volume was not loaded; give credentials that can write, or use --drill",
                ),
            );
        }
    }
    // Whoever goes on in an earlier epoch deletes nothing from now on.
    if !options.drill
        && let Err(error) = bucket.raise_epoch(epoch).await
    {
        tracing::warn!(%error, "the bucket could not be told of the new epoch; the first mount does it");
    }
    if json {
        return output::print_json(&json!({
            "volume": target.volume,
            "inodes": inodes,
            "first": first.to_string(),
            "drill": options.drill,
        }));
    }
    if options.drill {
        return output::line(format_args!(
            "loaded {} as a read-only drill copy with {inodes} files and directories. Next:\n  \
             heliofs fsck {url} --level data\n  \
             heliofs mount {url} DIRECTORY\n  \
             heliofs destroy {url}    # leaves the bucket as it is",
            target.volume,
            url = target.url
        ));
    }
    output::line(format_args!(
        "loaded {} with {inodes} files and directories. Next:\n  \
         heliofs fsck {url}     # names files whose objects were deleted since the dump\n  \
         heliofs gc {url}       # finds objects that were made since",
        target.volume,
        url = target.url
    ))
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

/// The dump's nodes say nothing about a cluster that continued the volume in the later `epoch`.
async fn expect_successor_gone(bucket: &Bucket, epoch: u32, own: &Cluster) -> Outcome {
    if let Some(takeover) = takeover::unconfirmed(bucket).await?
        && takeover.has_ended(epoch, own).await?
    {
        return Ok(());
    }
    let why = format!("another cluster has continued the volume in epoch {epoch} since the dump");
    Err(Failure::new(why).hint(
        "nothing was changed. To test the dump, use --drill. If that cluster is dead too, use \
         --i-know-the-source-is-dead",
    ))
}

/// The volume must have one cluster that writes it.
async fn expect_gone(options: &Options, header: &Header) -> Outcome {
    let patience = ClusterOptions {
        deadline: ALIVE_WITHIN,
        unreachable_after: ALIVE_WITHIN,
        attempt_timeout: ALIVE_WITHIN,
        ..options.access.options()?
    };
    let url = format!("helio://{}/{}", header.nodes.join(","), header.name);
    let cannot_tell = |why: String| {
        Failure::new(format!(
            "cannot tell whether the volume is still in use at {url}: {why}"
        ))
    };
    let needs_consent = |why| match options.i_know_the_source_is_dead {
        true => Ok(()),
        false => Err(cannot_tell(why).hint(
            "nothing was changed. To test the dump, use --drill. If no other cluster will ever \
             serve the volume again, use --i-know-the-source-is-dead",
        )),
    };
    if header.nodes.is_empty() {
        return needs_consent("the dump names no nodes".to_owned());
    }
    let access = options.access.with_file(options.source_token_file.clone());
    let source = Cluster::new(header.nodes.clone(), access.token()?, patience);
    let uuid = &header.storage.uuid;
    let same = |volume: &v1::Volume| volume.storage.as_ref().is_some_and(|it| it.uuid == *uuid);
    match guard::presence(&source, &header.name).await {
        Presence::Present(volume) if same(&volume) => match volume.mirror {
            Some(_) => {
                needs_consent("that is a read-only copy, and the writer is elsewhere".to_owned())
            }
            None => Err(Failure::new(format!("the volume is in use at {url}")).hint(
                "two clusters would delete each other's objects. To test the dump, use --drill. \
                 To move the volume, use `heliofs mirror`. --force takes it over anyway",
            )),
        },
        Presence::Rejected(error) => Err(cannot_tell(error.to_string()).hint(
            "a server is running there. To test the dump, use --drill. Otherwise pass that \
             cluster's --source-token-file and --tls-ca; --force takes the volume over anyway",
        )),
        Presence::Unreachable(_) if guard::all_refuse(&header.nodes).await => Ok(()),
        Presence::Unreachable(error) => needs_consent(Failure::from(error).message().to_owned()),
        Presence::Present(_) | Presence::Absent => Ok(()),
    }
}

fn storage(options: &Options, dumped: &Storage) -> Outcome<v1::StorageConfig> {
    let (mut access_key, mut secret_key) = (dumped.access_key.clone(), dumped.secret_key.clone());
    if dumped.kind == "s3" && (options.keys.given() || access_key.is_empty()) {
        (access_key, secret_key) = options.keys.find()?;
    }
    let encryption = match dumped.encryption.as_str() {
        "" => None,
        text => {
            let bytes = units::unhex(text).while_("read the volume's encryption")?;
            Some(v1::Encryption::decode(&bytes[..]).while_("read the volume's encryption")?)
        }
    };
    Ok(v1::StorageConfig {
        read_only_credentials: None,
        write_withheld: false,
        storage: dumped.kind.clone(),
        bucket: options.bucket.clone().unwrap_or(dumped.bucket.clone()),
        access_key,
        secret_key,
        region: dumped.region.clone(),
        uuid: dumped.uuid.clone(),
        segment_bytes: dumped.segment_bytes,
        compress: dumped.compress.clone(),
        encryption,
    })
}

/// Reads the whole file into frames; how many inodes there are. The end is sent only if the file is sound. Blocks.
fn send(
    mut reader: Reader,
    volume: VolumeId,
    (epoch, seq): (u32, u64),
    begin: v1::LoadBegin,
    frames: &mpsc::Sender<v1::LoadFrame>,
) -> Result<u64, String> {
    // Whoever receives has said why it went away.
    let send = |frame| frames.blocking_send(frame).is_ok();
    let mut sums = Sums::default();
    let (mut inodes, mut count, mut bytes) = (0, 0, 0);
    let mut records = Vec::new();
    if !send(v1::LoadFrame {
        begin: Some(begin),
        ..v1::LoadFrame::default()
    }) {
        return Ok(0);
    }
    let end = loop {
        let line = match reader.next().map_err(|error| error.to_string())? {
            Ok(line) => line,
            Err(end) => break end,
        };
        inodes += u64::from(matches!(line, crate::volume::dump_file::Line::Inode(_)));
        for record in line.records(volume)? {
            sums.add(&record.key, &record.value);
            count += 1;
            bytes += record.key.len() + record.value.len();
            records.push(record);
        }
        if bytes >= FRAME_BYTES {
            bytes = 0;
            let records = std::mem::take(&mut records);
            if !send(v1::LoadFrame {
                records,
                ..v1::LoadFrame::default()
            }) {
                return Ok(inodes);
            }
        }
    };
    let head = HeadRecord {
        position: Position {
            epoch: Epoch(epoch),
            seq,
        },
        time: UnixNanos(end.time),
        epochs: end
            .epochs
            .iter()
            .map(|(epoch, seq)| (Epoch(*epoch), *seq))
            .collect(),
    };
    let end = v1::CopyEnd {
        digest: sums.total().to_le_bytes().to_vec().into(),
        head: head.encode(),
        records: count,
    };
    let rest = v1::LoadFrame {
        records,
        ..v1::LoadFrame::default()
    };
    let last = v1::LoadFrame {
        end: Some(end),
        ..v1::LoadFrame::default()
    };
    let _ = send(rest) && send(last);
    Ok(inodes)
}
