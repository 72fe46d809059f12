//! `heliofs info`: what the metadata knows of a file.

use clap::Args;
use heliofs_admin::volume::info::{ExtentInfo, FileInfo, describe};
use heliofs_proto::text::plural;

use crate::locate::connect::Access;
use crate::locate::paths::places;
use crate::locate::resolve::Intent;
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::units::{show_size, show_time};
use crate::volume::print_result;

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
    for (target, places) in places(&options.access, &options.paths, Intent::Inspect)? {
        describe(&target, &places, options.recursive, |file| {
            if !json {
                return print(&file);
            }
            all.push(file);
            Ok(())
        })
        .await?;
    }
    if json { print_result(&all) } else { Ok(()) }
}

fn print(file: &FileInfo) -> Outcome {
    output::line(format_args!(
        "{}: {} {} of volume {}, {} ({} bytes), {} stored, mode {:04o}, {} links, owner {}:{}",
        output::name(&file.path),
        file.kind,
        file.inode,
        file.volume,
        show_size(file.size),
        file.size,
        show_size(file.allocated),
        file.mode,
        file.nlink,
        file.uid,
        file.gid
    ))?;
    output::line(format_args!("modified {}", show_time(file.mtime)))?;
    print_extents(&file.extents)?;
    for holder in file.holders.iter().flatten() {
        output::line(holder)?;
    }
    if let Some(summary) = file.summary {
        output::line(format_args!(
            "contains {} and {} with {} ({} stored)",
            plural(summary.files, "file", "files"),
            plural(summary.directories, "directory", "directories"),
            show_size(summary.size_bytes),
            show_size(summary.allocated_bytes)
        ))?;
    }
    Ok(())
}

fn print_extents(extents: &[ExtentInfo]) -> Outcome {
    if extents.is_empty() {
        return Ok(());
    }
    let mut table = output::table(["offset", "length", "object", "frame", "at"]);
    for extent in extents.iter().take(EXTENTS_SHOWN) {
        table.add_row([
            extent.offset.to_string(),
            extent.length.to_string(),
            if extent.encrypted_inline {
                "inline (encrypted)".to_owned()
            } else {
                extent.object.clone()
            },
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
