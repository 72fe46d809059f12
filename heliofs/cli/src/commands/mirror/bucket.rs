//! `heliofs mirror bucket`: gives a mirror a replica bucket.

use clap::{Args, ValueEnum};
use heliofs_admin::mirror::bucket::{self, CopyMode, Replica};
use heliofs_admin::volume::storage::WriteSettings;
use serde_json::json;

use super::At;
use crate::locate::storage::{Keys, Storage, Writing, region_of};
use crate::show::failure::{Failure, Outcome};
use crate::show::{output, units};

/// Which bucket, and how it is filled.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    at: At,
    /// The type of object store [default: the one that the address implies, or `s3` for a bare
    /// name].
    #[arg(long, value_enum)]
    storage: Option<Storage>,
    /// The replica bucket: a directory, or an address as for `heliofs format --bucket`.
    #[arg(long)]
    bucket: Option<String>,
    /// Spread the replica over N buckets, for which `%d` in --bucket stands [default with `%d`: as
    /// many as the mirror uses now, which at first are the source's].
    #[arg(long, requires = "bucket", value_name = "N")]
    shards: Option<u32>,
    #[command(flatten)]
    writing: Writing,
    #[command(flatten)]
    keys: Keys,
    /// The bucket's region, if its URL does not include it.
    #[arg(long, default_value = "")]
    region: String,
    /// Which objects are copied [default for a new replica: all].
    #[arg(long, value_enum, value_name = "MODE")]
    copy: Option<Mode>,
    /// The most bytes per second that all copiers together read from the source bucket. 0 means no
    /// limit.
    #[arg(long, value_parser = units::parse_large_size, value_name = "SIZE")]
    copy_limit: Option<u64>,
    /// Retry the segments that could not be copied.
    #[arg(long)]
    retry: bool,
    /// Take over a prefix that another volume left in the bucket, and delete its objects. It also
    /// replaces the replica of a mirror that does not follow its source.
    #[arg(long)]
    force: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Mode {
    /// Every object, so that the mirror survives the loss of the source bucket.
    All,
    /// Only those that this region reads or warms up. This is no disaster recovery.
    OnDemand,
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let at = &options.at;
    let target = at.access.target(&at.url, at.name.as_deref())?;
    let write = options.writing.settings()?;
    if options.bucket.is_none() && write != WriteSettings::default() {
        return Err(Failure::usage("--sse and --storage-class need --bucket")
            .hint("`heliofs config` changes them for an existing replica bucket"));
    }
    let settings = bucket::Options {
        bucket: options.bucket.map(|bucket| {
            let kind = Storage::infer(options.storage, &bucket, Storage::S3);
            Replica {
                storage: kind,
                region: region_of(kind, &bucket, &options.region),
                bucket,
                shards: options.shards,
                write,
                credentials: options.keys.lazy(),
            }
        }),
        copy_limit: options.copy_limit,
        retry: options.retry,
        force: options.force,
    };
    let mode = options.copy.map(|it| match it {
        Mode::All => CopyMode::All,
        Mode::OnDemand => CopyMode::OnDemand,
    });
    let configured = bucket::configure_with_mode(&target, &settings, mode).await?;
    if json {
        return output::print_json(&json!(configured));
    }
    let volume = configured.volume;
    match configured.bucket {
        Some(bucket) => output::line(format_args!(
            "objects of {volume} are copied into {bucket} by new mounts and by `heliofs mirror worker`"
        ))?,
        None => output::line(format_args!("updated the copy settings of {volume}"))?,
    }
    if mode == Some(CopyMode::OnDemand) {
        output::line(
            "only what this region reads or warms up is copied, so this is no disaster recovery",
        )?;
    }
    if configured.has_inherited_backup {
        output::line(
            "the bucket has a backup, which is kept for its retention period; `heliofs backup create` \
             continues it",
        )?;
    }
    Ok(())
}
