//! `heliofs lsof`: who has which files open or locked, on all machines.

use std::path::PathBuf;

use clap::Args;
use heliofs_admin::volume::lsof::{OpenFile, open_files};
use heliofs_admin::volume::paths::Place;

use crate::locate::connect::Access;
use crate::locate::paths::places;
use crate::locate::resolve::{Intent, names_volume};
use crate::show::failure::Outcome;
use crate::show::output;
use crate::volume::print_result;

/// Where to look.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// Paths in mounts, or a META-URL with the volume's name, optionally followed by paths inside
    /// the volume. A directory includes everything below it.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let places = match options.paths.as_slice() {
        [url] if names_volume(url)? => {
            let root = Place {
                shown: String::new(),
                inside: PathBuf::new(),
            };
            vec![(options.access.target(url, None)?, vec![root])]
        }
        paths => places(&options.access, paths, Intent::Inspect)?,
    };
    let mut all = Vec::new();
    for (target, places) in places {
        all.extend(open_files(&target, &places).await?);
    }
    if json {
        return print_result(&all);
    }
    if all.is_empty() {
        return output::line("no files are open there");
    }
    let mut table = output::table(["path", "host", "mounted at", "pid", "session", "use"]);
    for OpenFile {
        inode,
        path,
        holder,
        ..
    } in &all
    {
        for shown in holder.uses() {
            table.add_row([
                path.clone()
                    .unwrap_or_else(|| format!("(removed, inode {inode})")),
                holder.session.host.clone(),
                holder.place().to_owned(),
                holder.session.pid.to_string(),
                format!("{:016x}", holder.session.session),
                shown,
            ]);
        }
    }
    output::print_table(&table)
}
