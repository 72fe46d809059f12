//! `heliofs dump`: a volume's metadata as a file.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use meta_core::records::{HeadRecord, Record};
use prost::Message;
use serde_json::json;

use crate::service::node::keep_private;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{build, output, progress, units};
use crate::target::connect::{Access, Target};
use crate::target::lookup;
use crate::volume::dump_file::{HAS_ALL_LOG, Header, Line, Storage, VERSION, Writer};
use crate::volume::unstored;

/// Which volume, and where to.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME
    #[arg(value_name = "META-URL")]
    url: String,
    /// The file; compressed if its name ends in .zst [default: standard output].
    file: Option<PathBuf>,
    /// Writes the keys of the bucket into the file, too. Otherwise `heliofs load` needs them.
    #[arg(long)]
    keep_secret_key: bool,
    /// Keeps all objects that the dump refers to in the bucket, also when their files are removed: until the next dump with this name is whole, or `heliofs mirror delete META-URL NAME`.
    #[arg(long, value_name = "NAME")]
    hold: Option<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let path = options.file.as_deref();
    if path.is_some_and(|path| path.extension().is_some_and(|ending| ending == "gz")) {
        return Err(
            Failure::usage("dumps are compressed with zstd, not with gzip").hint(
                "let the name end in .zst, or write to standard output: heliofs dump … | gzip",
            ),
        );
    }
    let target = options.access.target(&options.url, None)?;
    keep_private();
    // Before the records are read: what is removed from now on stays.
    if let Some(name) = &options.hold {
        hold(&target, name).await?;
    }
    store_all(&target).await?;
    let begun = Instant::now();
    let written = write(&options, &target, json).await?;
    if let Some(name) = &options.hold {
        // What only the dump before needed goes.
        hold_from(&target, name, written.volume, written.position).await?;
    }
    let told = json!({
        "volume": target.volume,
        "file": path,
        "position": written.position.to_string(),
        "inodes": written.inodes,
        "lines": written.lines,
        "seconds": begun.elapsed().as_secs_f64(),
        "hold": options.hold,
    });
    let Some(path) = path else {
        // Standard output is the file.
        return Ok(());
    };
    if json {
        return output::print_json(&told);
    }
    let size = std::fs::metadata(path).map_or(0, |file| file.len());
    output::line(format_args!(
        "{} at position {}: {} files and directories, {}",
        path.display(),
        written.position,
        written.inodes,
        units::show_size(size)
    ))?;
    match &options.hold {
        Some(name) => output::line(format_args!(
            "objects that it refers to stay in the bucket until: heliofs mirror delete {} {name}",
            target.url
        )),
        None => output::line(
            "objects of files that are removed or changed from now on are deleted as always: --hold NAME keeps them",
        ),
    }
}

/// What was closed anywhere is whole in the dump. While a mount can't store its data a dump is wanted all the same.
async fn store_all(target: &Target) -> Outcome {
    let session = target.session(true).await?;
    let stored = unstored::store_all(&session, |what| eprintln!("{what}")).await;
    session.detach().await;
    if let Err(failure) = stored {
        eprintln!(
            "note: what is not stored yet is not in the dump: {}",
            failure.message()
        );
    }
    Ok(())
}

/// Keeps what is freed from now on, without the log that a mirror would need. What an earlier dump holds under this name stays.
async fn hold(target: &Target, name: &str) -> Outcome {
    let slots = target.cluster.list_slots(Some(&target.volume)).await?;
    let mut slots = slots.into_iter().filter_map(|status| status.slot);
    match slots.find(|slot| slot.name == name) {
        Some(slot) if slot.applied == Some(HAS_ALL_LOG) => return Ok(()),
        Some(_) => {
            return Err(
                Failure::new(format!("{name} is a mirror of {}", target.volume))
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
async fn hold_from(target: &Target, name: &str, volume: u32, oldest: Position) -> Outcome {
    let report = v1::SlotReport {
        volume,
        name: name.to_owned(),
        applied: Some(HAS_ALL_LOG),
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

async fn write(options: &Options, target: &Target, json: bool) -> Outcome<Written> {
    let path = options.file.as_deref();
    let shown = path.unwrap_or(Path::new("standard output")).display();
    let writing = format!("write to {shown}");
    let broken = || Failure::new("the copy of the metadata broke off").hint("try again");
    let nodes = target.cluster.status().await?.nodes;
    let mut copy = target.cluster.copy_volume(&target.volume).await?;
    let begin = copy.next().await?.and_then(|frame| frame.begin);
    let begin = begin.ok_or_else(broken)?;
    let volume = begin.volume.unwrap_or_default();
    let position = begin.position.map(Position::from).unwrap_or_default();
    let mut writer = Writer::create(path).while_(&writing)?;
    let header = Header {
        heliofs_dump: VERSION,
        build: build::BUILD.to_owned(),
        name: volume.name.clone(),
        id: volume.id,
        prefix: lookup::prefix(&volume).to_owned(),
        position: (position.epoch.0, position.seq),
        nodes: nodes.into_iter().map(|node| node.address).collect(),
        storage: storage(volume.storage.unwrap_or_default(), options.keep_secret_key),
    };
    writer.line(&header).while_(&writing)?;
    let bar = progress::bar("records", begin.records_about, false, json);
    let mut inodes = 0;
    while let Some(frame) = copy.next().await? {
        bar.inc(frame.records.len() as u64);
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
        bar.finish_and_clear();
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
        encryption: encryption.map_or_else(String::new, |it| units::hex(&it.encode_to_vec())),
        kind: storage.storage,
        bucket: storage.bucket,
        region: storage.region,
        uuid: storage.uuid,
        segment_bytes: storage.segment_bytes,
        compress: storage.compress,
        access_key: keep(storage.access_key),
        secret_key: keep(storage.secret_key),
    }
}
