//! `heliofs format`, which is also `heliofs admin create volume`: creates a volume.

use std::net::{ToSocketAddrs, UdpSocket};
use std::time::Duration;

use clap::Args;
use heliofs_admin::backup;
use heliofs_admin::volume::format::{self, BucketLocation, FormatOptions, Location};

use crate::commands::backup::settings::{describe_new, parse_retention};
use crate::directories;
use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::locate::storage::{Compress, Keys, Storage, Writing, credentials, region_of};
use crate::show::failure::{Failure, Outcome};
use crate::show::progress::Bars;
use crate::show::{output, units};
use crate::volume::fencing::FenceAccess;
use crate::volume::print_result;
use crate::volume::read_only_credentials::ReadOnlyKeys;

/// What volume to create.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume's name: 3 to 63 lower-case letters, digits and dashes.
    name: Option<String>,
    /// Store objects in this block store, whose bucket and credentials the cluster knows (see
    /// `heliofs admin create block-store`).
    #[arg(
        long,
        alias = "blockStoreID",
        value_name = "NAME",
        conflicts_with_all = ["storage", "bucket", "shards", "region", "access_key", "secret_key", "secret_key_file"]
    )]
    block_store: Option<String>,
    /// Store metadata in this additional Raft group (see `heliofs admin create meta-store`)
    /// [default: the one at META-URL].
    #[arg(long, alias = "metaStoreID", value_name = "NAME")]
    meta_store: Option<String>,
    /// The type of object store [default: the one that the address implies, or `file` for a bare
    /// name].
    #[arg(long, value_enum)]
    storage: Option<Storage>,
    /// The bucket: a directory, http://HOST:PORT/BUCKET, https://BUCKET.s3.REGION.amazonaws.com,
    /// https://ACCOUNT.blob.core.windows.net/CONTAINER, gs://BUCKET or BUCKET [default if the nodes
    /// run on this machine: ~/.local/share/heliofs/buckets].
    #[arg(long)]
    bucket: Option<String>,
    /// Spread the objects over N buckets, at most 64. `%d` in --bucket stands for the numbers from
    /// 0 to N-1. You cannot change N later.
    #[arg(long, default_value_t = 1, value_name = "N")]
    shards: u32,
    #[command(flatten)]
    writing: Writing,
    #[command(flatten)]
    keys: Keys,
    #[command(flatten)]
    read_only_keys: ReadOnlyKeys,
    /// The bucket's region, if its URL does not include one.
    #[arg(long, default_value = "")]
    region: String,
    /// Limit on the total size of all files, such as 10G. 0 means no limit.
    #[arg(long, value_parser = units::parse_large_size, default_value = "0", value_name = "SIZE")]
    capacity: u64,
    /// Limit on the number of files and directories. 0 means no limit.
    #[arg(long, default_value_t = 0, value_name = "N")]
    inodes: u64,
    /// How many days deleted files stay in the trash.
    #[arg(long, default_value_t = 0, value_name = "DAYS")]
    trash_days: u32,
    /// Maximum size of a data object, from 64K to 64M.
    #[arg(
        long,
        visible_alias = "segment-size",
        value_parser = units::parse_size,
        default_value = "4M",
        value_name = "SIZE"
    )]
    block_size: u64,
    /// How new objects are compressed.
    #[arg(long, value_enum, default_value = "none", value_name = "CODEC")]
    compress: Compress,
    /// Encrypt objects with AES-256-GCM. This needs a passphrase or a key (--encrypt-key). If you
    /// lose it, the data cannot be recovered.
    #[arg(long)]
    encrypt: bool,
    #[command(flatten)]
    passphrase: PassphraseSource,
    /// How long an unreferenced object stays in the bucket.
    #[arg(long, value_parser = units::parse_duration, default_value = "10m", value_name = "TIME")]
    deletion_grace: Duration,
    /// Do not back up the volume's metadata to its bucket.
    #[arg(long, conflicts_with = "backup_retention")]
    no_backup: bool,
    /// How far back the backup can restore the volume. Deleted and overwritten data stays in the
    /// bucket for as long.
    #[arg(long, value_parser = parse_retention, default_value = "1d", value_name = "TIME")]
    backup_retention: Duration,
    #[command(flatten)]
    fence: FenceAccess,
    /// Take over a bucket prefix that a former volume left behind, and delete its objects.
    #[arg(long)]
    force: bool,
}

impl Options {
    fn location(&self, peers: &[String]) -> Outcome<Location> {
        if let Some(name) = &self.block_store {
            return Ok(Location::BlockStore(name.clone()));
        }
        let named = self.bucket.as_deref().unwrap_or_default();
        let kind = Storage::infer_new(
            self.storage,
            named,
            self.keys.given() || !self.region.is_empty(),
        )?;
        let credentials = credentials(self.keys.find_for(kind)?);
        let address = match (self.storage.unwrap_or(Storage::File), &self.bucket) {
            (_, Some(bucket)) => bucket.clone(),
            (Storage::S3, None) => return Err(Failure::usage("an S3 volume needs --bucket").hint(
                "pass --bucket http://HOST:PORT/BUCKET or https://BUCKET.s3.REGION.amazonaws.com",
            )),
            (Storage::Azure, None) => {
                return Err(Failure::usage("an Azure volume needs --bucket")
                    .hint("pass --bucket https://ACCOUNT.blob.core.windows.net/CONTAINER"));
            }
            (Storage::Gcs, None) => {
                return Err(
                    Failure::usage("a GCS volume needs --bucket").hint("pass --bucket gs://BUCKET")
                );
            }
            (Storage::File, None) => {
                require_local(peers)?;
                let buckets = directories::data_home()?.join("buckets");
                buckets.to_string_lossy().into_owned()
            }
        };
        Ok(Location::Bucket(BucketLocation {
            kind,
            shards: self.shards,
            region: region_of(kind, &address, &self.region),
            address,
            credentials,
        }))
    }

    fn to_format(&self, peers: &[String]) -> Outcome<FormatOptions> {
        Ok(FormatOptions {
            location: self.location(peers)?,
            meta_store: self.meta_store.clone(),
            read_only_credentials: self.read_only_keys.change(),
            capacity_bytes: self.capacity,
            inodes: self.inodes,
            trash_days: self.trash_days,
            segment_bytes: self.block_size,
            compress: self.compress.into(),
            encrypt: match self.encrypt {
                true => Some(self.passphrase.for_new_volume()?),
                false if self.passphrase.is_given() => {
                    let why = "a passphrase or key was given for a volume that is not encrypted";
                    return Err(Failure::usage(why).hint("add --encrypt"));
                }
                false => None,
            },
            write: self.writing.settings()?,
            deletion_grace: self.deletion_grace,
            backup: (!self.no_backup).then_some(self.backup_retention),
            fence: self.fence.options()?,
            force: self.force,
        })
    }
}

/// Whether `peer` resolves to an address of this machine. Only that is its own source address.
/// Connecting a UDP socket sends nothing.
fn is_on_this_machine(peer: &str) -> bool {
    let mut addresses = peer.to_socket_addrs().into_iter().flatten();
    addresses.any(|address| {
        let any = if address.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        };
        let source = UdpSocket::bind(any).and_then(|it| it.connect(address).and(it.local_addr()));
        source.is_ok_and(|it| it.ip().is_loopback() || it.ip() == address.ip())
    })
}

/// The default bucket is a directory on this machine.
fn require_local(peers: &[String]) -> Outcome {
    let Some(remote) = peers.iter().find(|it| !is_on_this_machine(it)) else {
        return Ok(());
    };
    let why = format!("a volume at the remote node {remote} needs --bucket");
    Err(Failure::usage(why).hint(
        "name a bucket that all nodes and clients can reach; the default is a directory on this \
         machine",
    ))
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let first = options.access.connect(&options.url)?;
    let target = first.target(options.name.as_deref())?;
    // A wrong name is reported before any missing credential.
    format::check_name(&target.volume)?;
    let wanted = options.to_format(&target.cluster.peers())?;
    if options.bucket.is_none() && options.block_store.is_none() {
        // The URL may name only the member that is local.
        let members = target.cluster.status().await?.nodes.into_iter();
        require_local(&members.map(|it| it.address).collect::<Vec<_>>())?;
    }
    let created = format::format(&target, &wanted, &Bars { json }).await?;
    if json {
        return print_result(&created);
    }
    output::line(format_args!(
        "created volume {} (id {}) in {}",
        created.name, created.id, created.bucket
    ))?;
    if !options.no_backup {
        let target = target.clone().located().await;
        // Why there is none was reported already.
        if let Ok(info) = backup::status_of(&target).await
            && info.state != backup::State::Off
        {
            output::line(describe_new(&info, &target.url))?;
        }
    }
    output::line(format_args!(
        "mount it: heliofs mount {} DIRECTORY",
        target.url
    ))
}
