//! `heliofs gc`: finds leaked objects, and deletes them on request.

use clap::Args;
use heliofs_admin::volume::gc::{self, GcOptions};
use heliofs_proto::text::plural;

use crate::locate::connect::Access;
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::show_size;

/// Leaks shown to people; JSON has all.
const SHOWN: usize = 20;

/// Which volume, and whether to delete.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume's name.
    name: Option<String>,
    /// Delete the leaked objects, and the unreferenced ones whose retention has ended. Without this
    /// flag, leaks are only listed.
    #[arg(long)]
    delete: bool,
    /// For a volume loaded from a dump: confirm that the dumped cluster will never serve it again.
    #[arg(long, requires = "delete")]
    i_know_the_source_is_dead: bool,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let options = GcOptions {
        delete: options.delete,
        source_is_dead: options.i_know_the_source_is_dead,
    };
    let names_max = if json { usize::MAX } else { SHOWN };
    let found = gc::gc_summary(&target, &options, names_max, &Bars { json }).await?;
    if json {
        return output::stream_json(&found);
    }
    output::line(format_args!(
        "{}: {} live, {} that mounts may still commit, {} in the deletion queue",
        plural(found.objects, "object", "objects"),
        found.live,
        found.open,
        found.deleting
    ))?;
    if found.expired > 0 {
        let expired = found.expired;
        output::line(format_args!(
            "deleted {} whose retention had ended",
            plural(expired, "object", "objects")
        ))?;
    }
    for name in found.unknown.iter().chain(&found.foreign).take(SHOWN) {
        output::line(format_args!("left alone: {name}"))?;
    }
    if !found.unknown.is_empty() {
        output::line(format_args!(
            "{} that this metadata never allocated; it may be older than the bucket",
            plural(found.unknown_total, "object has an id", "objects have ids")
        ))?;
    }
    if !found.foreign.is_empty() {
        output::line(format_args!(
            "{}",
            plural(
                found.foreign_total,
                "object has a name that is not a segment name",
                "objects have names that are not segment names"
            )
        ))?;
    }
    for leak in &found.leaks {
        output::line(format_args!(
            "leak: {} {}",
            leak.object,
            show_size(leak.bytes)
        ))?;
    }
    let leaks = found.leaks_total;
    output::line(match (leaks, options.delete) {
        (0, _) => "no leaks".to_owned(),
        (_, true) => format!(
            "deleted {} of {leaks} leaks with {}",
            found.deleted,
            show_size(found.leaked_bytes)
        ),
        (_, false) => format!(
            "{leaks} leaks with {}; --delete deletes them",
            show_size(found.leaked_bytes)
        ),
    })
}
