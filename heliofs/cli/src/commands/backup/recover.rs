//! `heliofs backup recover`: restores volumes from their bucket into an empty cluster, or in place.

use std::path::PathBuf;

use clap::Args;
use heliofs_admin::backup::ReadOptions;
use heliofs_admin::backup::recover::{self, RecoverOptions};
use heliofs_admin::backup::time::{self, show_exact};
use heliofs_proto::text::plural;

use crate::commands::load::Takeover;
use crate::locate::backups::BucketFlags;
use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::locate::resolve::require_whole;
use crate::locate::storage::Encrypting;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::progress::Bars;
use crate::volume::{print_result, volume_key};

/// Which backups, and into which cluster.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]: the new cluster. With a volume, only that one
    /// is restored.
    #[arg(value_name = "META-URL")]
    url: String,
    /// The buckets with the backups, without the volumes' names.
    #[arg(required_unless_present = "in_place", value_name = "BUCKET")]
    buckets: Vec<String>,
    /// Restore this earlier time or mark, such as `yesterday 14:30`.
    #[arg(
        long,
        default_value = "latest",
        value_name = "TIME|MARK",
        allow_hyphen_values = true
    )]
    at: String,
    /// Roll a volume that this cluster has forward or back to that moment. Its present state stays
    /// in the backup, and if it cannot, --force drops it. With META-URL/VOLUME, no bucket is needed.
    #[arg(long, conflicts_with_all = ["drill", "sse", "sse_kms_key"])]
    in_place: bool,
    #[command(flatten)]
    flags: BucketFlags,
    #[command(flatten)]
    encrypting: Encrypting,
    #[command(flatten)]
    passphrase: PassphraseSource,
    /// File with an admin token of the lost cluster, which unlocks the tokens, proxy groups and
    /// credentials in the backup [default: this cluster's token].
    #[arg(long, value_name = "FILE")]
    source_token_file: Option<PathBuf>,
    /// Restore the files even if no admin token of the lost cluster is available.
    #[arg(long)]
    without_tokens: bool,
    #[command(flatten)]
    takeover: Takeover,
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let at = time::parse(&options.at)?;
    let sse = options.encrypting.kind()?;
    require_whole(&options.url)?;
    let connected = options.access.connect(&options.url)?;
    let source = options
        .source_token_file
        .map(|file| options.access.with_file(Some(file)).token());
    let buckets = options
        .buckets
        .iter()
        .map(|it| options.flags.location(it, false));
    let wanted = RecoverOptions {
        buckets: buckets.collect::<Outcome<_>>()?,
        volumes: connected.url.volume.iter().cloned().collect(),
        at,
        mode: options.takeover.mode(),
        read: ReadOptions {
            key: Some(volume_key(&options.passphrase)),
            token: source.transpose()?,
            ..ReadOptions::default()
        },
        without_tokens: options.without_tokens,
    };
    let mut recovery = if options.in_place {
        recover::recover_in_place(&connected.cluster, &wanted, &Bars { json }).await?
    } else {
        recover::recover_with_sse(&connected.cluster, &wanted, sse, &Bars { json }).await?
    };
    let is_alone = recovery.recovered.is_empty() && recovery.present.is_empty();
    if let (true, [only]) = (is_alone, &recovery.failed[..]) {
        return Err(only
            .error
            .clone()
            .context(format_args!("recover {}", only.volume)));
    }
    if json {
        print_result(&recovery)?;
    } else {
        let kind = if options.takeover.drill {
            " as a read-only drill copy"
        } else {
            ""
        };
        for it in &recovery.recovered {
            output::line(format_args!(
                "recovered {}{kind} up to its change of {}: {}, {} tokens, stores and proxy groups",
                it.volume,
                show_exact(it.time),
                plural(it.inodes, "file or directory", "files and directories"),
                it.objects
            ))?;
        }
        for volume in &recovery.present {
            output::line(format_args!(
                "{volume} is in this cluster already and was not changed"
            ))?;
        }
        for it in &recovery.skipped {
            output::line(format_args!(
                "warning: {} was not recovered: {}. If it was a volume of this cluster, {} before you create a volume, which could take its ID",
                it.volume,
                it.error,
                it.error.hint_text().unwrap_or("recover it")
            ))?;
        }
        for it in &recovery.failed {
            output::line(format_args!("cannot recover {}: {}", it.volume, it.error))?;
        }
    }
    let count = recovery.failed.len();
    let Some(last) = recovery.failed.pop() else {
        return Ok(());
    };
    let advice = last.error.hint_text().unwrap_or("fix the cause");
    Err(
        Failure::new(format!("{count} of the volumes could not be recovered"))
            .with_kind(last.error.kind())
            .hint(format!(
                "{advice}. To repeat it for one volume, write META-URL/{}",
                last.volume
            )),
    )
}
