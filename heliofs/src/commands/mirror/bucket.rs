//! `heliofs mirror bucket`: a mirror gets a bucket of its own, into which the source's objects are copied.

use std::time::Duration;

use blockstore::object::marker::MARKER_NAME;
use blockstore::{Bucket, Kind, StoreError, StoreOptions};
use bytes::Bytes;
use clap::Args;
use heliofs_proto::v1::{SetBucketRequest, StorageConfig};
use meta_client::Cluster;
use serde_json::json;

use super::At;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};
use crate::target::buckets::region;
use crate::target::lookup::prefix;
use crate::target::storage::{Keys, Storage};
use crate::volume::guard::{self, Authority, Prefix};

/// Which bucket, and how it is filled.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    at: At,
    /// What kind of store the mirror's own bucket is.
    #[arg(long, value_enum, default_value = "s3")]
    storage: Storage,
    /// The mirror's own bucket: a directory, or http://HOST:PORT/BUCKET, https://BUCKET.s3.REGION.amazonaws.com, BUCKET.
    #[arg(long)]
    bucket: Option<String>,
    #[command(flatten)]
    keys: Keys,
    /// The bucket's region, when its URL does not say.
    #[arg(long, default_value = "")]
    region: String,
    /// Bytes per second that all copiers together pull from the source's bucket at most. 0: no limit.
    #[arg(long, value_parser = units::parse_large_size, value_name = "SIZE")]
    copy_limit: Option<u64>,
    /// Tries segments again that could not be copied.
    #[arg(long)]
    retry: bool,
    /// Takes over a prefix of the bucket that another volume has left; its objects are deleted.
    #[arg(long)]
    force: bool,
}

fn store_options() -> StoreOptions {
    StoreOptions {
        // A person waits; a server that is up answers at once.
        deadline: Duration::from_secs(10),
        attempt_timeout: Duration::from_secs(5),
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    }
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let at = &options.at;
    let target = at.access.target(&at.url, at.name.as_deref())?;
    if options.bucket.is_none() && options.copy_limit.is_none() && !options.retry {
        return Err(Failure::usage("nothing to change").hint(
            "--bucket gives the mirror a bucket of its own; --copy-limit and --retry change how it is filled",
        ));
    }
    let authority = guard::admin(&target.cluster).await?;
    let volume = target.cluster.get_volume(&target.volume).await?;
    guard::not_a_drill(&volume)?;
    let (source, prefix) = match (&volume.second, &volume.mirror) {
        (Some(second), _) => (second.clone(), prefix(&volume).to_owned()),
        (None, Some(_)) => (
            volume.storage.clone().unwrap_or_default(),
            prefix(&volume).to_owned(),
        ),
        (None, None) => {
            return Err(Failure::no_mirror(&target.volume));
        }
    };
    let mut emptied = false;
    let own = match &options.bucket {
        None => None,
        Some(bucket) => {
            let bucket = match options.storage {
                Storage::File => {
                    std::path::absolute(bucket.strip_prefix("file://").unwrap_or(bucket))
                        .while_(format_args!("use {bucket} as a bucket"))?
                        .to_string_lossy()
                        .into_owned()
                }
                _ => bucket.clone(),
            };
            let (access_key, secret_key) = match options.storage {
                Storage::S3 => options.keys.find()?,
                Storage::File => (String::new(), String::new()),
            };
            let status = target.cluster.status().await?;
            let region = match options.storage {
                Storage::S3 => region(&bucket, &options.region),
                Storage::File => options.region.clone(),
            };
            let own = StorageConfig {
                storage: options.storage.name().to_owned(),
                bucket,
                access_key,
                secret_key,
                region,
                uuid: String::new(),
                ..source.clone()
            };
            // The one that it has, perhaps under another address or with other keys.
            let known = volume.second.as_ref().and(volume.storage.as_ref());
            // The same whenever this bucket is asked for, and never the source's or another bucket's.
            let place = crc32fast::hash(format!("{} {}", own.storage, own.bucket).as_bytes());
            let uuid = format!("{}-{:08x}-{place:08x}", source.uuid, status.cluster_id);
            if let Some(known) = known.filter(|it| volume.mirror.is_none() && it.uuid != uuid) {
                expect_same_bucket(&own, &prefix, &known.uuid).await?;
            }
            blockstore::object::create_bucket(&own, &store_options()).await?;
            let there = Bucket::open(&own, &prefix, &store_options())?;
            let uuid = match known {
                Some(known) if is_marked(&there, &known.uuid).await? => known.uuid.clone(),
                _ => {
                    // It is known, and its marker is gone: so may be the rest.
                    emptied = known.is_some_and(|known| known.uuid == uuid);
                    claim(
                        authority,
                        &target.cluster,
                        &there,
                        &uuid,
                        &source,
                        &own.bucket,
                        options.force,
                    )
                    .await?;
                    uuid
                }
            };
            Some(StorageConfig { uuid, ..own })
        }
    };
    let shown = own.as_ref().map(|own| own.bucket.clone());
    let ask = SetBucketRequest {
        volume: target.volume.clone(),
        own,
        copy_bytes_per_second: options.copy_limit,
        retry: options.retry,
        emptied,
    };
    target.cluster.set_bucket(ask).await?;
    if json {
        return output::print_json(&json!({
            "volume": target.volume,
            "bucket": shown,
            "copy_limit": options.copy_limit,
        }));
    }
    match shown {
        Some(bucket) => output::line(format_args!(
            "objects of {} are copied into {bucket}: by mounts that are made from now on, and by `heliofs mirror worker`",
            target.volume
        )),
        None => output::line(format_args!("{} is changed", target.volume)),
    }
}

/// The nodes give a promoted volume no other bucket, so none may be claimed or emptied for it.
async fn expect_same_bucket(place: &StorageConfig, prefix: &str, uuid: &str) -> Outcome {
    let checked = async {
        Bucket::open(place, prefix, &store_options())?
            .check_marker(uuid)
            .await
    };
    checked.await.map_err(|error| {
        let why = "the volume is written here: its objects can't move to another bucket";
        Failure::new(format!("{why} ({error})")).hint("use `heliofs config --bucket`")
    })
}

/// Whether the marker names `uuid`. A bucket that does not respond is an error, not a "no".
async fn is_marked(bucket: &Bucket, uuid: &str) -> Outcome<bool> {
    match bucket.check_marker(uuid).await {
        Err(error) if matches!(error.kind(), Kind::Unavailable | Kind::Retry) => Err(error.into()),
        checked => Ok(checked.is_ok()),
    }
}

/// Makes the bucket's prefix this mirror's. One that was filled in advance, by a copy of the source's objects, is fine.
async fn claim(
    authority: Authority,
    cluster: &Cluster,
    bucket: &Bucket,
    uuid: &str,
    source: &StorageConfig,
    place: &str,
    force: bool,
) -> Outcome {
    let prefix = bucket.volume_name();
    match bucket.claim_marker(uuid).await {
        Ok(()) => return Ok(()),
        Err(StoreError::AlreadyExists { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    if is_marked(bucket, &source.uuid).await? {
        if is_same(bucket, source, prefix).await? {
            return Err(Failure::new(format!("{place} is the source's bucket"))
                .hint("a mirror's own bucket is another one, in its own region"));
        }
        bucket.delete(MARKER_NAME).await?;
        return Ok(bucket.claim_marker(uuid).await?);
    }
    if force {
        if let Prefix::Used(old) = guard::inspect(authority, cluster, bucket).await? {
            old.delete_all().await?;
        }
        return Ok(bucket.claim_marker(uuid).await?);
    }
    Err(Failure::new(format!(
        "the bucket holds data of another volume `{prefix}`"
    ))
    .hint("choose another bucket; if that volume is gone for good, --force deletes its data"))
}

/// Whether what is put into the bucket appears in the source's.
async fn is_same(bucket: &Bucket, source: &StorageConfig, prefix: &str) -> Outcome<bool> {
    let name = format!("probe-{}", units::random_hex());
    let source = Bucket::open(source, prefix, &store_options())?;
    // A wrong address of the source would make its own bucket look like a copy.
    source.check_owner().await?;
    bucket.put(&name, Bytes::from_static(b"probe")).await?;
    let seen = source.get(&name).await;
    bucket.delete(&name).await?;
    match seen {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == Kind::NotFound => Ok(false),
        Err(error) => Err(error.into()),
    }
}
