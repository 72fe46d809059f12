//! `heliofs compact`: compacts a volume now, which mounts otherwise do slowly.

use clap::Args;
use heliofs_admin::volume::compact::{self, CompactOptions};
use heliofs_proto::ids::Ino;
use heliofs_proto::text::plural;

use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::{self, show_size};
use crate::volume::{print_result, volume_key};

/// Which volume, and what counts as sparse.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume's name.
    name: Option<String>,
    /// Compact segments in which at most this percentage of the data is live.
    #[arg(long, default_value_t = 70, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=99))]
    live_percent: u32,
    /// Maximum bytes written per second. 0 means no limit.
    #[arg(long, value_parser = units::parse_size, default_value = "0", value_name = "SIZE")]
    limit: u64,
    #[command(flatten)]
    passphrase: PassphraseSource,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let options = CompactOptions {
        live_percent: options.live_percent,
        bytes_per_second: options.limit,
        key: Some(volume_key(&options.passphrase)),
    };
    let done = compact::compact(&target, &options, &Bars { json }).await?;
    if json {
        print_result(&done)?;
    } else {
        output::line(format_args!(
            "moved data out of {} into {} with {}; the old objects are deleted after the deletion grace",
            plural(done.segments, "segment", "segments"),
            plural(done.written_segments, "new one", "new ones"),
            show_size(done.written_bytes)
        ))?;
    }
    match done.first_unreadable {
        None => Ok(()),
        Some((Ino(ino), why)) => Err(Failure::new(format!(
            "{} not moved; the first belongs to inode {ino}: {why}",
            plural(
                done.unreadable_extents,
                "extent could not be read and was",
                "extents could not be read and were"
            )
        ))
        .hint("`heliofs fsck --level data` lists the affected files")),
    }
}
