//! `heliofs rmr`: removes whole trees with one request each.

use std::path::Path;

use clap::Args;
use heliofs_admin::volume::rmr::{self, Removed};

use crate::locate::connect::Access;
use crate::locate::paths::places;
use crate::locate::resolve::Intent;
use crate::show::failure::{Failure, Outcome};
use crate::volume::print_result;

/// What to remove.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// Paths in mounts, or a META-URL with the volume's name followed by paths inside the volume.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    // Some shells expand `.*` to this, and a path in a mount no longer shows it once it is resolved.
    if let Some(path) = options
        .paths
        .iter()
        .find(|it| Path::new(it).ends_with(".."))
    {
        return Err(Failure::usage(format!("{path} ends in `..`"))
            .hint("nothing was removed; write the name of the directory that you want to remove"));
    }
    let mut all = Removed::default();
    for (target, places) in places(&options.access, &options.paths, Intent::Remove)? {
        all.removed
            .extend(rmr::remove_trees(&target, &places).await?.removed);
    }
    if json {
        return print_result(&all);
    }
    Ok(())
}
