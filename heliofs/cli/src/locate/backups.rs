//! From what a user types to a backup: through its cluster, or in a bucket.

use clap::Args;
use heliofs_admin::backup::{Origin, ReadOptions};
use heliofs_admin::volume::format::BucketLocation;
use heliofs_admin::volume::storage::StorageKind;

use crate::locate::connect::Access;
use crate::locate::mounts::local::{Links, Local};
use crate::locate::passphrase::PassphraseSource;
use crate::locate::saved;
use crate::locate::storage::{Keys, Storage, credentials, region_of};
use crate::show::failure::{Failure, Outcome};
use crate::volume::volume_key;

/// How a bucket that a command names is reached.
#[derive(Args, Clone, Default)]
pub(crate) struct BucketFlags {
    /// The type of the bucket [default: `file` for a path that begins with / or a dot, otherwise
    /// the type that the address suggests, or `s3`].
    #[arg(long, value_enum)]
    pub(crate) storage: Option<Storage>,
    /// The bucket's region, if its URL does not include one.
    #[arg(long, default_value = "")]
    pub(crate) region: String,
    #[command(flatten)]
    pub(crate) keys: Keys,
}

impl BucketFlags {
    /// The bucket at `address`. With `are_stored`, the cluster may keep its credentials.
    pub(crate) fn location(&self, address: &str, are_stored: bool) -> Outcome<BucketLocation> {
        let kind = Storage::infer(self.storage, address, Storage::S3);
        if kind == StorageKind::S3
            && self.storage.is_none()
            && std::path::Path::new(address).is_dir()
        {
            return Err(Failure::usage(format!(
                "`{address}` could be a directory or an S3 bucket"
            ))
            .hint(format!("write ./{address}, or pass --storage s3")));
        }
        let keys = match are_stored {
            true => self.keys.find_for(kind)?,
            false => self.keys.find_for_own_use(kind)?,
        };
        Ok(BucketLocation {
            kind,
            address: address.to_owned(),
            shards: 1,
            region: region_of(kind, address, &self.region),
            credentials: credentials(keys),
        })
    }
}

/// Whether `place` names a cluster and not a bucket. A path that `name` follows is a bucket, even
/// if it is in a mount.
pub(crate) fn is_cluster(place: &str, name: Option<&str>) -> Outcome<bool> {
    if place.is_empty() || place.contains("://") {
        return Ok(place.starts_with("helio://"));
    }
    Ok(saved::find(place)?.is_some()
        || name.is_none() && Local::find(place.as_ref(), Links::Follow)?.is_some())
}

/// What reading a backup through its cluster may need.
pub(crate) fn read_options(passphrase: &PassphraseSource) -> ReadOptions {
    ReadOptions {
        key: Some(volume_key(passphrase)),
        ..ReadOptions::default()
    }
}

/// The backup at `META-URL [NAME]` or `BUCKET NAME`, and what reading it may need.
pub(crate) fn origin(
    (place, name): (&str, Option<&str>),
    access: &Access,
    bucket: &BucketFlags,
    passphrase: &PassphraseSource,
) -> Outcome<(Origin, ReadOptions)> {
    let mut options = read_options(passphrase);
    if is_cluster(place, name)? {
        return Ok((Origin::Cluster(access.target(place, name)?), options));
    }
    let volume = name.map(str::to_owned).ok_or_else(|| {
        Failure::usage(format!(
            "`{place:.80}` is not a META-URL, and no volume is named"
        ))
        .hint("write helio://HOST/VOLUME, a path in a mount, or BUCKET VOLUME")
    })?;
    // A token is optional here, so only one that was named must be usable.
    options.token = match access.is_given() {
        true => Some(access.token()?),
        false => access.token().ok(),
    };
    let location = bucket.location(place, false)?;
    Ok((Origin::Bucket { location, volume }, options))
}
