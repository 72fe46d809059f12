//! `heliofs clone`: copies a file or a tree within a volume by sharing its data.

use clap::Args;
use heliofs_admin::volume::clone;
use heliofs_proto::text::plural;

use crate::locate::connect::Access;
use crate::locate::paths::in_one_volume;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::show_size;
use crate::volume::print_result;

/// What to copy where.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// SOURCE and TARGET in the same mount, or a META-URL with the volume's name followed by SOURCE
    /// and TARGET inside the volume. TARGET must not exist.
    #[arg(required = true, num_args = 2..=3, value_name = "PATH")]
    paths: Vec<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    clone::require_root()?;
    let Some((target, places)) = in_one_volume(&options.access, &options.paths)? else {
        return Err(Failure::usage(
            "the source and the target are in different volumes",
        ));
    };
    let [from, to] = &places[..] else {
        return Err(Failure::usage("a source and a target are required"));
    };
    let cloned = clone::clone(&target, &from.inside, &to.inside, &Bars { json }).await?;
    if json {
        return print_result(&cloned);
    }
    output::line(format_args!(
        "cloned {} with {}, sharing their data",
        plural(cloned.entries, "entry", "entries"),
        show_size(cloned.bytes)
    ))
}
