//! Shows or changes a volume's settings, for `config` and `admin update volume`.

mod rebucket;

use std::path::PathBuf;
use std::time::Duration;

use blockstore::{Bucket, Passphrase, StoreOptions, VolumeKey};
use clap::Args;
use heliofs_proto::v1::{UpdateVolumeRequest, Volume};

use self::rebucket::Move;
use crate::show::cluster::volume_json;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::{self, show_limit, show_size};
use crate::target::buckets::region;
use crate::target::connect::Access;
use crate::target::lookup::{find, prefix};
use crate::target::passphrase::{PassphraseSource, read_key, read_private};
use crate::target::storage::{Keys, place};
use crate::volume::create::Compress;
use crate::volume::fencing::{self, FenceAccess};
use crate::volume::guard;
use crate::volume::read_only_credentials::{self, ReadOnlyKeys};

/// Which volume, and what to change; nothing: shows it.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume.
    name: Option<String>,
    /// Bytes that files may have in all. 0: no limit.
    #[arg(long, value_parser = units::parse_large_size, value_name = "SIZE")]
    capacity: Option<u64>,
    /// Files and directories that there may be. 0: no limit.
    #[arg(long, value_name = "N")]
    inodes: Option<u64>,
    /// Days that deleted files stay in the trash.
    #[arg(long, value_name = "DAYS")]
    trash_days: Option<u32>,
    /// How long an object that nobody references stays in the bucket.
    #[arg(long, value_parser = units::parse_duration, value_name = "TIME")]
    deletion_grace: Option<Duration>,
    /// The bucket's new address, or another bucket, to which the objects are copied. Mounts take it up within seconds, keys as well.
    #[arg(long)]
    bucket: Option<String>,
    /// Switch to --bucket although the current bucket cannot be read. Nothing is copied.
    #[arg(long, requires = "bucket")]
    abandon_bucket: bool,
    /// The region of the bucket, when its address does not say.
    #[arg(long)]
    region: Option<String>,
    /// How objects are compressed from now on; mounts use it when they are mounted again.
    #[arg(long, value_enum, value_name = "CODEC")]
    compress: Option<Compress>,
    /// File with a new passphrase for an encrypted volume, which replaces the one given with --passphrase-file or
    /// HELIOFS_PASSPHRASE. The data is not encrypted anew.
    #[arg(long, value_name = "FILE")]
    new_passphrase_file: Option<PathBuf>,
    /// File with an RSA key (the public one is enough) that opens the volume from now on instead of what did before.
    #[arg(long, value_name = "FILE", conflicts_with = "new_passphrase_file")]
    new_encrypt_key: Option<PathBuf>,
    /// Raises the volume to at least this level, where the leader does not do that by itself. All metadata nodes and mirrors
    /// must know it; there is no way back.
    #[arg(long, value_name = "N")]
    core_level: Option<u32>,
    /// Changes the fence store although the one before can't be reached. Its marker stays there: never promote a mirror by it.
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

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let volume = find(&target.cluster, &target.volume).await?;
    let mut settings = volume.settings.unwrap_or_default();
    let before = settings;
    if let Some(bytes) = options.capacity {
        settings.capacity_bytes_max = bytes;
    }
    if let Some(inodes) = options.inodes {
        settings.inodes_max = inodes;
    }
    if let Some(days) = options.trash_days {
        settings.trash_days = days;
    }
    if let Some(grace) = options.deletion_grace {
        settings.deletion_grace_seconds = grace.as_secs();
    }
    if let Some(level) = options.core_level {
        let known = target.cluster.core_level_of_all().await;
        if level > known {
            return Err(Failure::new(format!(
                "not all metadata nodes know core level {level}, only {known}, or one does not answer"
            ))
            .hint("upgrade them first: a node that does not know the level stops; `heliofs raft status` shows them"));
        }
        settings.core_level = level;
    }
    // Whatever can be refused now is, before anything is copied or changed.
    if let Some(mirror) = volume.mirror.as_ref().filter(|_| settings != before) {
        guard::not_a_drill(&volume)?;
        let name = &volume.name;
        let why = format!("volume `{name}` is a mirror: its settings are changed at the source");
        return Err(Failure::new(why).hint(format!("do it at {}/{}", mirror.source, mirror.volume)));
    }
    let fence = options.fence.resolve()?;
    if fence.is_some() || options.fence.is_none() {
        guard::admin(&target.cluster).await?;
        guard::not_a_drill(&volume)?;
    }
    if let Some(store) = &fence {
        fencing::prepare(&target.cluster, &volume, store).await?;
    } else if options.fence.is_none() {
        fencing::written_here(&volume)?;
    }
    let mut storage = volume.storage.clone().unwrap_or_default();
    let unchanged = storage.clone();
    if let Some(compress) = options.compress {
        storage.compress = compress.name().to_owned();
    }
    let new = match (&options.new_passphrase_file, &options.new_encrypt_key) {
        (Some(file), _) => Some(Passphrase::new(read_private(file, "passphrase")?).into()),
        (None, Some(file)) => Some(read_key(file)?),
        (None, None) => None,
    };
    if let Some(new) = new {
        let Some(encryption) = &mut storage.encryption else {
            return Err(Failure::usage(format!("{} is not encrypted", volume.name))
                .hint("only a new volume can be: heliofs format --encrypt, and `heliofs sync` brings the files"));
        };
        let key = VolumeKey::open(encryption, &options.passphrase.required()?)?;
        encryption.keys = vec![key.wrap(&new)?];
        // Volumes of earlier releases have none.
        encryption.commitment = key.commitment();
    }
    if options.keys.given() {
        (storage.access_key, storage.secret_key) = options.keys.find()?;
    }
    if let Some(bucket) = &options.bucket {
        storage.bucket = place(&storage.storage, bucket)?;
        storage.region = region(bucket, "");
    }
    if let Some(region) = &options.region {
        storage.region.clone_from(region);
    }
    let reader = options.read_only_keys.find(&storage)?;
    let affects_readers = reader.is_some() || options.bucket.is_some();
    storage.read_only_credentials = reader.or(storage.read_only_credentials);
    heliofs_proto::input::check_storage(&storage, Some(&unchanged)).map_err(Failure::usage)?;
    heliofs_proto::input::check_settings(&settings, Some(before)).map_err(Failure::usage)?;
    let mut moving = None;
    if options.bucket.is_some() {
        let authority = guard::admin(&target.cluster).await?;
        moving =
            Some(Move::begin(authority, &volume, &storage, options.abandon_bucket, json).await?);
    } else if options.keys.given() || options.region.is_some() {
        // What doesn't open the bucket would leave every mount without data.
        let bucket = Bucket::open(&storage, prefix(&volume), &StoreOptions::default())?;
        bucket.check_marker(&storage.uuid).await?;
    }
    if affects_readers {
        read_only_credentials::check(&volume, &storage).await?;
    }
    let storage = (storage != unchanged).then_some(storage);
    let volume = if settings != before || storage.is_some() {
        let update = UpdateVolumeRequest {
            name: target.volume.clone(),
            settings: (settings != before).then_some(settings),
            storage,
            ..UpdateVolumeRequest::default()
        };
        read_only_credentials::update(&target.cluster, update).await?
    } else {
        volume
    };
    if let Some(moving) = moving {
        moving.finish().await?;
    }
    if (fence.is_some() || options.fence.is_none()) && !options.abandon_fence {
        fencing::give_up(&target.cluster, &volume, fence.as_ref()).await?;
    }
    let volume = match fence {
        Some(store) => fencing::fence(&target.cluster, &volume, store).await?,
        None if options.fence.is_none() => {
            let update = UpdateVolumeRequest {
                name: volume.name,
                unfence: true,
                ..UpdateVolumeRequest::default()
            };
            target.cluster.update_volume(update).await?
        }
        None => volume,
    };
    if json {
        output::print_json(&volume_json(&volume))
    } else {
        print(&volume)
    }
}

/// Why nobody can change the volume here; empty: it can be changed.
fn read_only_because(volume: &Volume) -> String {
    match &volume.mirror {
        Some(mirror) if mirror.drill => "it is a drill copy".to_owned(),
        Some(mirror) if volume.fenced.is_empty() => {
            format!("it is written at {}/{}", mirror.source, mirror.volume)
        }
        _ => volume.fenced.clone(),
    }
}

fn print(volume: &Volume) -> Outcome {
    let storage = volume.storage.clone().unwrap_or_default();
    let settings = volume.settings.unwrap_or_default();
    let fence = volume.fence.clone().and_then(|fence| fence.store);
    let grace = Duration::from_secs(settings.deletion_grace_seconds);
    let mut table = output::table(["setting", "value"]);
    for (name, value) in [
        ("name", volume.name.clone()),
        ("uuid", storage.uuid),
        ("storage", storage.storage),
        ("bucket", storage.bucket),
        ("block store", volume.block_store.clone()),
        ("access key", storage.access_key),
        (
            "read-only access key",
            storage.read_only_credentials.unwrap_or_default().access_key,
        ),
        ("block size", show_size(storage.segment_bytes)),
        ("compress", storage.compress),
        (
            "encrypt",
            storage.encryption.map(|e| e.cipher).unwrap_or_default(),
        ),
        (
            "capacity",
            show_limit(settings.capacity_bytes_max, show_size),
        ),
        ("inodes", show_limit(settings.inodes_max, |n| n.to_string())),
        ("fence store", fence.unwrap_or_default().bucket),
        ("read-only because", read_only_because(volume)),
        ("core level", settings.core_level.to_string()),
        ("trash days", settings.trash_days.to_string()),
        (
            "deletion grace",
            humantime::format_duration(grace).to_string(),
        ),
    ] {
        if !value.is_empty() {
            table.add_row([name.to_owned(), value]);
        }
    }
    output::print_table(&table)
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::MirrorOf;

    use super::*;

    #[test]
    fn a_mirror_says_where_it_is_written() {
        let mirror = MirrorOf {
            source: "helio://a:7870".to_owned(),
            volume: "photos".to_owned(),
            ..MirrorOf::default()
        };
        let mut volume = Volume {
            mirror: Some(mirror),
            ..Volume::default()
        };
        assert_eq!(
            read_only_because(&volume),
            "it is written at helio://a:7870/photos"
        );
        volume.mirror = None;
        assert_eq!(read_only_because(&volume), "");
    }
}
