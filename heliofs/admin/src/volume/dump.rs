//! Writes a consistent copy of a volume's metadata to a file or a stream.

use std::io::Write;
use std::path::PathBuf;
use std::time::Instant;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, MirrorSlot};
use heliofs_sdk::internal::{BUILD, Target, While};
use heliofs_sdk::{Error, Result};
use meta_client::VolumeCopy;
use meta_core::records::{HeadRecord, Record};
use prost::Message;
use serde::Serialize;

use crate::progress::{Progress, Unit};
use crate::volume::dump_file::{Header, Line, Storage, VERSION, Writer};
use crate::volume::{lookup, serialize, unstored};

/// Where [`dump`] writes.
pub struct Destination {
    /// How errors name it.
    shown: String,
    sink: Sink,
}

enum Sink {
    File(PathBuf),
    Stream(Box<dyn Write + Send>),
}

impl Destination {
    /// A file that only its owner can read. It appears once it is complete and synced, and it is
    /// compressed if its name ends in `.zst`. A pipe or a device is written to directly.
    ///
    /// # Errors
    ///
    /// Fails if the name ends in `.gz`.
    pub fn file(path: impl Into<PathBuf>) -> Result<Self> {
        let path = path.into();
        if path.extension().is_some_and(|ending| ending == "gz") {
            return Err(Error::usage("dumps are compressed with zstd, not with gzip").hint(
                "use a name that ends in .zst, or write to standard output: heliofs dump … | gzip",
            ));
        }
        Ok(Self {
            shown: path.display().to_string(),
            sink: Sink::File(path),
        })
    }

    /// An uncompressed stream, which errors call `name`. Writes to it block the calling thread.
    pub fn stream(name: &str, out: impl Write + Send + 'static) -> Self {
        Self {
            shown: name.to_owned(),
            sink: Sink::Stream(Box::new(out)),
        }
    }
}

/// What [`dump`] includes and retains.
#[derive(Clone, Debug, Default)]
pub struct DumpOptions {
    /// Includes the bucket credentials in the dump.
    pub keep_secret_key: bool,
    /// Retains every object that the dump refers to, until the next dump with this name completes
    /// or the slot of this name is deleted.
    pub hold: Option<String>,
}

/// What [`dump`] wrote.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Dumped {
    /// The volume's name.
    pub volume: String,
    /// The file, unless the destination was a stream.
    pub file: Option<PathBuf>,
    /// The position that the dump is a copy of.
    #[serde(serialize_with = "serialize::position")]
    pub position: Position,
    /// The number of files and directories.
    pub inodes: u64,
    /// The number of lines, including the first and the last.
    pub lines: u64,
    /// How long it took to write.
    pub seconds: f64,
    /// [`DumpOptions::hold`].
    pub hold: Option<String>,
}

/// Dumps the volume's metadata, after mounts have flushed the files that were closed before this
/// call. If a mount cannot flush, `progress` gets a note and the dump lacks that data.
///
/// # Errors
///
/// Fails if the cluster cannot be reached, the destination cannot be written, or a mirror has the
/// name in [`DumpOptions::hold`].
pub async fn dump(
    target: &Target,
    to: Destination,
    options: &DumpOptions,
    progress: &dyn Progress,
) -> Result<Dumped> {
    let file = match &to.sink {
        Sink::File(path) => Some(path.clone()),
        Sink::Stream(_) => None,
    };
    // Before the records are read: what is removed from now on stays.
    if let Some(name) = &options.hold {
        hold(target, name).await?;
        if lookup::borrows_bucket(&lookup::find(&target.cluster, &target.volume).await?) {
            progress.note(
                "warning: this mirror has no replica bucket, so its hold does not survive a \
                 recovery of the source or an overrun of its log cap; hold the dump at the source instead",
            );
        }
    }
    let moment = unstored::Moment::new(target).await?;
    let copy = begin_copy(&moment, target, progress).await;
    moment.end().await;
    let begun = Instant::now();
    let written = async { write(options, target, copy?, to, progress).await }.await;
    if let (Err(_), Some(name)) = (&written, &options.hold) {
        progress.note(&format!(
            "note: the hold `{name}` stays, and keeps freed objects until you release it"
        ));
    }
    let written = written?;
    if let Some(name) = &options.hold {
        // What only the dump before needed goes.
        hold_from(target, name, written.volume, written.position).await?;
    }
    Ok(Dumped {
        volume: target.volume.clone(),
        file,
        position: written.position,
        inodes: written.inodes,
        lines: written.lines,
        seconds: begun.elapsed().as_secs_f64(),
        hold: options.hold.clone(),
    })
}

/// Begins a copy in which all that was closed or synced anywhere is whole. While a mount cannot
/// store its data, a dump is wanted all the same.
async fn begin_copy(
    moment: &unstored::Moment,
    target: &Target,
    progress: &dyn Progress,
) -> Result<Begun> {
    loop {
        let prepared = moment.prepare(|what| progress.note(&what)).await;
        if let Err(failure) = &prepared {
            progress.note(&format!(
                "note: the dump lacks data that is not stored yet: {}",
                failure.message()
            ));
        }
        let mut copy = target.cluster.copy_volume(&target.volume).await?;
        let begin = copy.next().await?.and_then(|frame| frame.begin);
        let begin = begin.ok_or_else(broken)?;
        if prepared.is_err() || moment.has_lasted().await? {
            return Ok(Begun { copy, begin });
        }
    }
}

fn broken() -> Error {
    Error::new("the metadata stream ended early").hint("try again")
}

/// A copy of the records, and its first message.
struct Begun {
    copy: VolumeCopy,
    begin: v1::CopyBegin,
}

/// Keeps what is freed from now on, without the log that a mirror would need. What an earlier dump holds under this name stays.
async fn hold(target: &Target, name: &str) -> Result<()> {
    let slots = target.cluster.list_slots(Some(&target.volume)).await?;
    let mut slots = slots.into_iter().filter_map(|status| status.slot);
    match slots.find(|slot| slot.name == name) {
        Some(slot) if slot.is_hold() => return Ok(()),
        Some(_) => {
            return Err(
                Error::new(format!("{name} is a mirror of {}", target.volume))
                    .hint("choose another name for --hold"),
            );
        }
        None => {}
    }
    let ask = v1::CreateSlotRequest {
        volume: target.volume.clone(),
        mirror: name.to_owned(),
        ..v1::CreateSlotRequest::default()
    };
    let slot = target.cluster.create_slot(ask).await?;
    let oldest = slot.oldest.map(Position::from).unwrap_or_default();
    hold_from(target, name, slot.volume, oldest).await
}

/// From now on only what was freed after `oldest` is kept.
async fn hold_from(target: &Target, name: &str, volume: u32, oldest: Position) -> Result<()> {
    let report = v1::SlotReport {
        volume,
        name: name.to_owned(),
        applied: Some(MirrorSlot::HAS_ALL_LOG),
        oldest: Some(oldest.into()),
        ..v1::SlotReport::default()
    };
    target.cluster.report_slot(report).await?;
    Ok(())
}

struct Written {
    volume: u32,
    position: Position,
    inodes: u64,
    lines: u64,
}

async fn write(
    options: &DumpOptions,
    target: &Target,
    Begun { mut copy, begin }: Begun,
    to: Destination,
    progress: &dyn Progress,
) -> Result<Written> {
    let writing = format!("write to {}", to.shown);
    let nodes = target.cluster.status().await?.nodes;
    let volume = begin.volume.unwrap_or_default();
    let position = begin.position.map(Position::from).unwrap_or_default();
    let writer = match to.sink {
        Sink::File(path) => Writer::create(&path),
        Sink::Stream(out) => Writer::new(out, false),
    };
    let mut writer = writer.while_(&writing)?;
    let header = Header {
        heliofs_dump: VERSION,
        fenced: volume.fence.is_some(),
        build: BUILD.to_owned(),
        name: volume.name.clone(),
        id: volume.id,
        prefix: lookup::prefix(&volume).to_owned(),
        position: (position.epoch.0, position.seq),
        nodes: nodes.into_iter().map(|node| node.address).collect(),
        storage: storage(volume.storage.unwrap_or_default(), options.keep_secret_key),
        second: volume.second.map(|it| storage(it, options.keep_secret_key)),
        retention: hex::encode(begin.retention.unwrap_or_default().encode_to_vec()),
    };
    writer.line(&header).while_(&writing)?;
    let bar = progress.stage("records", begin.records_about, Unit::Items);
    let mut inodes = 0;
    while let Some(frame) = copy.next().await? {
        bar.advance(frame.records.len() as u64);
        for record in frame.records {
            let line = Line::of(&record.key, &record.value);
            let Some(line) = line.while_("read the metadata")? else {
                continue;
            };
            inodes += u64::from(matches!(line, Line::Inode(_)));
            writer.line(&line).while_(&writing)?;
        }
        let Some(end) = frame.end else { continue };
        let key = meta_core::keys::head(volume.id.into());
        let head = HeadRecord::decode(&key, &end.head).while_("read the metadata")?;
        let epochs = head.epochs.into_iter().map(|(epoch, seq)| (epoch.0, seq));
        let lines = writer.finish(head.time.0, epochs.collect());
        return Ok(Written {
            volume: volume.id,
            position,
            inodes,
            lines: lines.while_(&writing)?,
        });
    }
    Err(broken())
}

fn storage(storage: v1::StorageConfig, with_keys: bool) -> Storage {
    let encryption = storage.encryption.as_ref();
    let keep = |key: String| match with_keys {
        true => key,
        false => String::new(),
    };
    Storage {
        encryption: encryption.map_or_else(String::new, |it| hex::encode(it.encode_to_vec())),
        kind: storage.storage,
        bucket: storage.bucket,
        region: storage.region,
        uuid: storage.uuid,
        segment_bytes: storage.segment_bytes,
        compress: storage.compress,
        sse: storage.sse,
        sse_kms_key: storage.sse_kms_key,
        storage_class: storage.storage_class,
        access_key: keep(storage.access_key),
        secret_key: keep(storage.secret_key),
    }
}
