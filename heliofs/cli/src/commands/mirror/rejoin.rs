//! `heliofs mirror rejoin`: makes a former source a mirror of the promoted volume.

use std::path::PathBuf;

use clap::Args;
use heliofs_admin::mirror::rejoin::{self, Rejoined};
use heliofs_admin::volume::Lazy;
use heliofs_proto::text::plural;
use meta_client::MetaUrl;

use super::At;
use crate::show::failure::Outcome;
use crate::show::output;
use crate::volume::print_result;

/// Which volume, and of what it becomes a mirror.
#[derive(Args)]
pub(crate) struct Options {
    /// The former source, or a mirror that cannot move to the new source by itself.
    #[command(flatten)]
    at: At,
    /// The volume that was promoted: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(long, value_name = "META-URL")]
    of: String,
    /// File with a replication token of --of, which the rejoining cluster stores. Without it the nodes use their
    /// mirror token, or else their own.
    #[arg(long, visible_alias = "mirror-token-file", value_name = "FILE")]
    of_token_file: Option<PathBuf>,
    /// Where to write the divergent tail, one JSON object per line [default: VOLUME-divergent-EPOCH.json].
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Continue even if the changelog lacks a part of the tail, a mount cannot flush its data, or
    /// both regions were promoted into the same epoch.
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let at = &options.at;
    crate::locate::resolve::require_whole(&at.url)?;
    let target = at.access.target(&at.url, at.name.as_deref())?;
    let store_token = options.of_token_file.is_some();
    let (access, name) = (
        at.access.for_source(options.of_token_file),
        target.volume.clone(),
    );
    let successor = Lazy::with(move || {
        let of: MetaUrl = options.of.parse()?;
        access.target(&options.of, of.volume.is_none().then_some(&name))
    });
    let settings = rejoin::Options {
        successor,
        store_token,
        export: options.export,
        force: options.force,
    };
    let rejoined = rejoin::rejoin(&target, &settings).await?;
    match json {
        true => print_result(&rejoined),
        false => print(&rejoined),
    }
}

fn print(rejoined: &Rejoined) -> Outcome {
    let (divergent, exported) = (rejoined.divergent_entries, rejoined.exported_entries);
    if let Some(file) = &rejoined.export {
        output::line(format_args!(
            "{} in {}",
            plural(
                exported,
                "entry that only this region has is",
                "entries that only this region has are"
            ),
            file.display()
        ))?;
    }
    if divergent > exported {
        output::line(format_args!(
            "{} lost: the changelog no longer has them",
            plural(
                divergent - exported,
                "entry that only this region had is",
                "entries that only this region had are"
            )
        ))?;
    }
    match &rejoined.unstored {
        Some(unstored) if rejoined.has_unflushed_files => output::line(format_args!(
            "{unstored}: that data exists nowhere else; copy it from the mount before you unmount it"
        ))?,
        Some(_) => output::line(
            "some mounts of this region did not respond; if they had unflushed data, their logs name the files",
        )?,
        None => {}
    }
    if rejoined.needs_mirror_of {
        output::line(format_args!(
            "the nodes must run with --mirror-of, because they cannot record the new source: {}",
            rejoined.unsupported
        ))?;
    }
    if divergent == 0 {
        output::line("nothing was acknowledged here that the other region does not have")?;
    }
    output::line(format_args!(
        "{} becomes a mirror of {}; `heliofs mirror status` shows its progress",
        rejoined.volume, rejoined.of
    ))
}
