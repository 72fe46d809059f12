//! `heliofs mirror bucket`: gives a mirror a replica bucket.

use clap::Args;
use heliofs_admin::mirror::bucket::{self, Replica};
use serde_json::json;

use super::At;
use crate::show::failure::Outcome;
use crate::show::{output, units};
use crate::target::buckets::region;
use crate::target::storage::{Keys, Storage};

/// Which bucket, and how it is filled.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    at: At,
    /// The kind of store that holds the replica bucket.
    #[arg(long, value_enum, default_value = "s3")]
    storage: Storage,
    /// The replica bucket: a directory, or http://HOST:PORT/BUCKET, https://BUCKET.s3.REGION.amazonaws.com, BUCKET.
    #[arg(long)]
    bucket: Option<String>,
    #[command(flatten)]
    keys: Keys,
    /// The bucket's region, if its URL does not include it.
    #[arg(long, default_value = "")]
    region: String,
    /// The most bytes per second that all copiers together read from the source bucket. 0 means no
    /// limit.
    #[arg(long, value_parser = units::parse_large_size, value_name = "SIZE")]
    copy_limit: Option<u64>,
    /// Retry the segments that could not be copied.
    #[arg(long)]
    retry: bool,
    /// Take over a prefix that another volume left in the bucket, and delete its objects.
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let at = &options.at;
    let target = at.access.target(&at.url, at.name.as_deref())?;
    let settings = bucket::Options {
        bucket: options.bucket.map(|bucket| Replica {
            storage: options.storage.into(),
            region: match options.storage {
                Storage::S3 => region(&bucket, &options.region),
                Storage::File => options.region,
            },
            bucket,
            credentials: options.keys.lazy(),
        }),
        copy_limit: options.copy_limit,
        retry: options.retry,
        force: options.force,
    };
    let configured = bucket::configure(&target, &settings).await?;
    if json {
        return output::print_json(&json!(configured));
    }
    let volume = configured.volume;
    match configured.bucket {
        Some(bucket) => output::line(format_args!(
            "objects of {volume} are copied into {bucket} by new mounts and by `heliofs mirror worker`"
        )),
        None => output::line(format_args!("updated the copy settings of {volume}")),
    }
}
