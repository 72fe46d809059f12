//! `heliofs losses`: lists and clears the acknowledged changes that a mount has lost.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use crate::locate::control::{self, Loss, Question};
use crate::locate::mounts::local::{Links, Local};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::output;

/// Which losses, and what to do with them.
#[derive(Args)]
pub(crate) struct Options {
    /// A mount point, or a file or directory in a mount.
    path: PathBuf,
    /// Accept the losses. The files can then be read and renamed with the content that is left.
    #[arg(long)]
    clear: bool,
}

pub(crate) fn run(options: &Options, json: bool) -> Outcome {
    let losses = ask(options)?;
    if json {
        return output::print_json(&json!({ "losses": losses, "cleared": options.clear }));
    }
    if losses.is_empty() {
        return output::line(format_args!("no losses in {}", options.path.display()));
    }
    let mut table = output::table(["PATH", "REASON", "STATE"]);
    for Loss {
        inode,
        path,
        reason,
        blocked,
    } in losses
    {
        let state = match (options.clear, blocked) {
            (true, _) => "cleared",
            (false, true) => "blocked",
            (false, false) => "usable",
        };
        let path = path.unwrap_or_else(|| format!("(inode {inode})"));
        table.add_row([path, reason, state.to_owned()]);
    }
    output::print_table(&table)
}

fn ask(options: &Options) -> Outcome<Vec<Loss>> {
    let (path, shown) = (&options.path, options.path.display());
    let local = Local::find(path, Links::Follow)?.ok_or_else(|| {
        Failure::new(format!(
            "{shown} is not in a mount of heliofs on this machine"
        ))
        .hint("each mount knows its own losses; `findmnt -t fuse.heliofs` lists the mounts")
    })?;
    let below = if local.is_mount_root() {
        None
    } else {
        if !local.exists() {
            return Err(Failure::no_file(&local.shown));
        }
        let found = std::fs::symlink_metadata(local.top.join(&local.present));
        Some(found.while_(format_args!("find {shown}"))?.ino())
    };
    let clear = options.clear;
    match control::ask(&local.note, Question::Losses { below, clear }) {
        Ok(answer) => answer.losses.ok_or_else(|| Failure::new(format!("the cluster does not tell what is below {shown}")).hint("name the mount point, which needs no cluster")),
        Err(error) => Err(
            Failure::new(format!("the mount of {shown} does not list its losses: {error}")).hint(
                "try again if it is recovering from a crash, or run `heliofs upgrade` if it is of an earlier release",
            ),
        ),
    }
}
