//! `heliofs info`: what the metadata knows of a file.

use clap::Args;
use heliofs_proto::ids::{Ino, SegmentId};
use heliofs_proto::v1::{Attr, Extent, FileKind};
use meta_client::Session;
use serde_json::json;

use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::{show_size, show_time};
use crate::target::connect::{Access, Target};
use crate::target::paths::{Place, places, walk};
use crate::volume::extents::all_extents;
use crate::volume::holders::{self, Holder};

/// Extents shown to people; JSON has all.
const EXTENTS_SHOWN: usize = 20;

/// What to look at.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// Paths in mounts, or a META-URL with the volume's name followed by paths inside the volume.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// Also count the contents of directories, recursively.
    #[arg(short, long)]
    recursive: bool,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let mut all = Vec::new();
    for (target, places) in places(&options.access, &options.paths)? {
        let session = target.session(true).await?;
        let outcome = look(&session, &target, &places, &options, json).await;
        session.detach().await;
        all.extend(outcome?);
    }
    if json {
        output::print_json(&all.into())
    } else {
        Ok(())
    }
}

async fn look(
    session: &Session,
    target: &Target,
    places: &[Place],
    options: &Options,
    json: bool,
) -> Outcome<Vec<serde_json::Value>> {
    let mut values = Vec::new();
    for place in places {
        let attr = walk(session, &place.inside)
            .await?
            .ok_or_else(|| Failure::no_file(&place.shown))?;
        let extents = match attr.kind() {
            FileKind::File => all_extents(session, Ino(attr.ino)).await?,
            _ => Vec::new(),
        };
        let summary = match (attr.kind(), options.recursive) {
            (FileKind::Directory, true) => Some(session.summary(Ino(attr.ino)).await?),
            _ => None,
        };
        let mut value = as_json(&place.shown, &target.volume, &attr, &extents);
        let holders = match attr.kind() {
            FileKind::File => holders::of_file(target, Ino(attr.ino)).await,
            _ => None,
        };
        if let Some(holders) = &holders {
            value["holders"] = holders.iter().map(Holder::as_json).collect();
        }
        if let Some(summary) = &summary {
            value["summary"] = json!({
                "files": summary.files,
                "directories": summary.directories,
                "size_bytes": summary.size_bytes,
                "allocated_bytes": summary.allocated_bytes,
            });
        }
        if !json {
            print(&place.shown, &target.volume, &attr, &extents)?;
            for holder in holders.iter().flatten() {
                output::line(holder)?;
            }
            if let Some(summary) = summary {
                output::line(format_args!(
                    "contains {} files and {} directories with {} ({} stored)",
                    summary.files,
                    summary.directories,
                    show_size(summary.size_bytes),
                    show_size(summary.allocated_bytes)
                ))?;
            }
        }
        values.push(value);
    }
    Ok(values)
}

/// `<volume>/<2 hex>/<segment id>`, or where else the bytes are.
fn object_key(volume: &str, extent: &Extent) -> String {
    match extent.segment {
        0 => "inline".to_owned(),
        id => format!("{volume}/{}", SegmentId(id).object_name()),
    }
}

fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Unspecified => "unknown",
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "character device",
        FileKind::BlockDevice => "block device",
    }
}

fn as_json(shown: &str, volume: &str, attr: &Attr, extents: &[Extent]) -> serde_json::Value {
    let extents: Vec<_> = extents
        .iter()
        .map(|extent| {
            json!({
                "offset": extent.offset,
                "length": extent.length,
                "object": object_key(volume, extent),
                "segment": extent.segment,
                "frame": extent.frame,
                "frame_offset": extent.frame_offset,
            })
        })
        .collect();
    json!({
        "path": shown,
        "volume": volume,
        "inode": attr.ino,
        "kind": kind_name(attr.kind()),
        "mode": format!("{:04o}", attr.mode),
        "nlink": attr.nlink,
        "uid": attr.uid,
        "gid": attr.gid,
        "size": attr.size,
        "allocated": attr.allocated,
        "mtime": show_time(attr.mtime),
        "ctime": show_time(attr.ctime),
        "btime": show_time(attr.btime),
        "data_seq": attr.data_seq,
        "extents": extents,
    })
}

fn print(shown: &str, volume: &str, attr: &Attr, extents: &[Extent]) -> Outcome {
    output::line(format_args!(
        "{shown}: {} {} of volume {volume}, {} ({} bytes), {} stored, mode {:04o}, {} links, owner {}:{}",
        kind_name(attr.kind()),
        attr.ino,
        show_size(attr.size),
        attr.size,
        show_size(attr.allocated),
        attr.mode,
        attr.nlink,
        attr.uid,
        attr.gid
    ))?;
    output::line(format_args!("modified {}", show_time(attr.mtime)))?;
    if extents.is_empty() {
        return Ok(());
    }
    let mut table = output::table(["offset", "length", "object", "frame", "at"]);
    for extent in extents.iter().take(EXTENTS_SHOWN) {
        table.add_row([
            extent.offset.to_string(),
            extent.length.to_string(),
            object_key(volume, extent),
            extent.frame.to_string(),
            extent.frame_offset.to_string(),
        ]);
    }
    output::print_table(&table)?;
    if extents.len() > EXTENTS_SHOWN {
        output::line(format_args!(
            "… {} more; --json lists all extents",
            extents.len() - EXTENTS_SHOWN
        ))?;
    }
    Ok(())
}
