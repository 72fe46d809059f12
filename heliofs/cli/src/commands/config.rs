//! `heliofs config`, which is also `heliofs admin update volume`: shows or changes settings.

use std::path::PathBuf;
use std::time::Duration;

use blockstore::Passphrase;
use clap::Args;
use heliofs_admin::volume::VolumeInfo;
use heliofs_admin::volume::config::{self, ConfigOptions};
use heliofs_admin::volume::storage::StorageKind;
use heliofs_proto::text::period;

use crate::locate::connect::Access;
use crate::locate::passphrase::{PassphraseSource, read_key, read_private};
use crate::locate::resolve::require_whole;
use crate::locate::storage::{Compress, Keys, Writing, credentials, region_of};
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::progress::Bars;
use crate::show::units::{self, show_limit, show_size};
use crate::volume::fencing::FenceAccess;
use crate::volume::read_only_credentials::ReadOnlyKeys;
use crate::volume::{print_result, volume_key};

/// Which volume, and what to change; nothing: shows it.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume's name.
    name: Option<String>,
    /// Limit on the total size of all files. 0 means no limit.
    #[arg(long, value_parser = units::parse_large_size, value_name = "SIZE")]
    capacity: Option<u64>,
    /// Limit on the number of files and directories. 0 means no limit.
    #[arg(long, value_name = "N")]
    inodes: Option<u64>,
    /// How many days deleted files stay in the trash. 0 turns the trash off and empties it.
    #[arg(long, value_name = "DAYS")]
    trash_days: Option<u32>,
    /// How long an unreferenced object stays in the bucket.
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    deletion_grace: Option<Duration>,
    /// A new address for the bucket, or another bucket to copy the objects to. Running mounts switch
    /// to a new bucket or new credentials within seconds.
    #[arg(long)]
    bucket: Option<String>,
    /// Switch to --bucket although the current bucket cannot be read. Only shards that can be read
    /// are copied.
    #[arg(long, requires = "bucket")]
    abandon_bucket: bool,
    /// The bucket's region, if its URL does not include one.
    #[arg(long)]
    region: Option<String>,
    /// How new objects are compressed. Running mounts apply this after a remount.
    #[arg(long, value_enum, value_name = "CODEC")]
    compress: Option<Compress>,
    #[command(flatten)]
    writing: Writing,
    /// File with a new passphrase for an encrypted volume, which replaces the one given with
    /// --passphrase-file or HELIOFS_PASSPHRASE. The data is not re-encrypted.
    #[arg(long, value_name = "FILE")]
    new_passphrase_file: Option<PathBuf>,
    /// File with an RSA or age key that replaces the current passphrase or key. The public key is
    /// enough.
    #[arg(long, value_name = "FILE", conflicts_with = "new_passphrase_file")]
    new_encrypt_key: Option<PathBuf>,
    /// Raise the volume's feature version to at least N, if the leader does not do so automatically.
    /// All metadata nodes and mirrors must support that version. This cannot be undone.
    #[arg(long, value_name = "N")]
    core_level: Option<u32>,
    /// Change the fence store although the current one is unreachable. Its marker stays behind, and
    /// you must never use it to promote a mirror.
    #[arg(long, requires = "fence_store")]
    abandon_fence: bool,
    #[command(flatten)]
    fence: FenceAccess,
    #[command(flatten)]
    passphrase: PassphraseSource,
    #[command(flatten)]
    keys: Keys,
    #[command(flatten)]
    read_only_keys: ReadOnlyKeys,
}

impl Options {
    fn to_config(&self) -> Outcome<ConfigOptions> {
        let default_region = || {
            self.bucket
                .as_ref()
                .map(|bucket| region_of(StorageKind::of_url(bucket), bucket, ""))
        };
        Ok(ConfigOptions {
            capacity_bytes: self.capacity,
            inodes: self.inodes,
            trash_days: self.trash_days,
            deletion_grace: self.deletion_grace,
            bucket: self.bucket.clone(),
            abandon_bucket: self.abandon_bucket,
            region: self.region.clone().or_else(default_region),
            compress: self.compress.map(Into::into),
            write: self.writing.settings()?,
            new_key: match (&self.new_passphrase_file, &self.new_encrypt_key) {
                (Some(file), _) => Some(Passphrase::new(read_private(file, "passphrase")?).into()),
                (None, Some(file)) => Some(read_key(file)?),
                (None, None) => None,
            },
            key: Some(volume_key(&self.passphrase)),
            credentials: match self.keys.given() {
                true => Some(credentials(self.keys.find()?)),
                false => None,
            },
            read_only_credentials: self.read_only_keys.change(),
            core_level: self.core_level,
            fence: self.fence.options()?,
            abandon_fence: self.abandon_fence,
        })
    }
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    require_whole(&options.url)?;
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let volume = config::configure(&target, &options.to_config()?, &Bars { json }).await?;
    if json {
        print_result(&volume)
    } else {
        print(volume)
    }
}

fn print(volume: VolumeInfo) -> Outcome {
    let grace = Duration::from_secs(volume.deletion_grace_seconds);
    let shards = (volume.shards > 1).then(|| volume.shards.to_string());
    let mut table = output::table(["setting", "value"]);
    for (name, value) in [
        ("name", volume.name),
        ("uuid", volume.uuid),
        ("storage", volume.storage),
        ("bucket", volume.bucket),
        ("shards", shards.unwrap_or_default()),
        ("server-side encryption", volume.sse.unwrap_or_default()),
        ("KMS key", volume.sse_kms_key.unwrap_or_default()),
        ("storage class", volume.storage_class.unwrap_or_default()),
        ("block store", volume.block_store.unwrap_or_default()),
        ("access key", volume.access_key),
        ("read-only access key", volume.read_only_access_key),
        ("block size", show_size(volume.segment_bytes)),
        ("compress", volume.compress.unwrap_or_default()),
        ("encrypt", volume.encrypt.unwrap_or_default()),
        ("capacity", show_limit(volume.capacity_bytes, show_size)),
        ("inodes", show_limit(volume.inodes, |n| n.to_string())),
        ("fence store", volume.fence_store.unwrap_or_default()),
        ("fence encryption", volume.fence_sse.unwrap_or_default()),
        (
            "fence KMS key",
            volume.fence_sse_kms_key.unwrap_or_default(),
        ),
        (
            "read-only because",
            volume.not_writable_because.unwrap_or_default(),
        ),
        ("feature version", volume.core_level.to_string()),
        ("trash days", volume.trash_days.to_string()),
        ("deletion grace", period(grace.as_secs())),
    ] {
        if !value.is_empty() {
            table.add_row([name.to_owned(), value]);
        }
    }
    output::print_table(&table)
}
