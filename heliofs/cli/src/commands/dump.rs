//! `heliofs dump`: writes a volume's metadata to a file or to standard output.

use std::path::PathBuf;

use clap::Args;
use heliofs_admin::volume::dump::{self, Destination, DumpOptions};
use heliofs_proto::text::plural;

use crate::locate::connect::Access;
use crate::locate::resolve::require_whole;
use crate::service::node::keep_private;
use crate::show::failure::Outcome;
use crate::show::progress::Bars;
use crate::show::{output, units};
use crate::volume::print_result;

/// Which volume, and where to.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME
    #[arg(value_name = "META-URL")]
    url: String,
    /// The output file, which is compressed if its name ends in .zst [default: standard output].
    file: Option<PathBuf>,
    /// Include the bucket credentials in the dump. Otherwise you must pass them to `heliofs load`.
    #[arg(long)]
    keep_secret_key: bool,
    /// Retain every object that the dump refers to, even if its file is deleted. The objects are
    /// released when the next dump with this name completes, or by
    /// `heliofs mirror delete META-URL NAME`.
    #[arg(long, value_name = "NAME")]
    hold: Option<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    require_whole(&options.url)?;
    let to = match options.file {
        Some(path) => Destination::file(path)?,
        None => Destination::stream("standard output", std::io::stdout()),
    };
    let target = options.access.target(&options.url, None)?;
    keep_private();
    let options = DumpOptions {
        keep_secret_key: options.keep_secret_key,
        hold: options.hold,
    };
    let written = dump::dump(&target, to, &options, &Bars { json }).await?;
    let Some(path) = &written.file else {
        // Standard output is the file.
        return Ok(());
    };
    if json {
        return print_result(&written);
    }
    let size = std::fs::metadata(path).map_or(0, |file| file.len());
    output::line(format_args!(
        "{} at position {}: {}, {}",
        path.display(),
        written.position,
        plural(written.inodes, "file or directory", "files and directories"),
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
