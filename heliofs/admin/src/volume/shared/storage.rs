//! Where a volume's objects are stored: a bucket that is named directly, or a block store.

use std::time::Duration;

use blockstore::StoreOptions;
use blockstore::object::backend::layout::{self, Layout, PLACEHOLDER};
use heliofs_proto::v1::admin_object::Is;
use heliofs_proto::v1::{AdminObject, StorageConfig};
use heliofs_sdk::internal::While;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError};

pub use super::write_settings::{ServerSideEncryption, WriteSettings};

/// The kind of a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum StorageKind {
    /// A directory, which all mounts must reach under the same path.
    File,
    /// Amazon S3 or a compatible server.
    S3,
    /// Azure Blob Storage.
    Azure,
    /// Google Cloud Storage.
    Gcs,
}

impl StorageKind {
    /// The name that [`StorageConfig::storage`] holds.
    pub fn name(self) -> &'static str {
        match self {
            Self::File => layout::FILE,
            Self::S3 => layout::S3,
            Self::Azure => layout::AZURE,
            Self::Gcs => layout::GCS,
        }
    }

    /// The kind with this [`name`](Self::name).
    pub fn named(name: &str) -> Option<Self> {
        let all = [Self::File, Self::S3, Self::Azure, Self::Gcs];
        all.into_iter().find(|kind| kind.name() == name)
    }

    /// The kind of a volume's buckets, whether it is sharded or not.
    pub fn of(storage: &StorageConfig) -> Option<Self> {
        Self::named(Layout::of(&storage.storage).service)
    }

    /// The kind that a stored storage type names.
    ///
    /// # Errors
    ///
    /// The type is one of a later release.
    pub fn known(storage: &str) -> Result<Self> {
        Self::named(Layout::of(storage).service).ok_or_else(|| {
            Error::new(format!(
                "this release does not know the storage type `{storage:.80}`"
            ))
            .hint("upgrade heliofs on this machine")
        })
    }

    /// The object store that a URL names. It is S3 unless the URL is clearly another's.
    pub fn of_url(url: &str) -> Self {
        let named = layout::service_named_by(url).and_then(Self::named);
        named.unwrap_or(Self::S3)
    }

    /// The kind that a path or a URL implies. A bare name implies none, because it could be a
    /// directory or a bucket.
    pub fn of_address(address: &str) -> Option<Self> {
        if address.starts_with(['/', '.']) || address.starts_with("file://") {
            return Some(Self::File);
        }
        address.contains("://").then(|| Self::of_url(address))
    }

    /// The storage type of `shards` new buckets at `address`.
    ///
    /// # Errors
    ///
    /// The number is out of bounds, or does not fit the address.
    pub fn with_shards(self, shards: u32, address: &str) -> Result<String> {
        let layout = Layout::new(self.name(), shards).map_err(Error::usage)?;
        layout.check_address(address).map_err(Error::usage)?;
        if shards == 1 && is_pattern(address) {
            return Err(Error::usage(format!(
                "the bucket address contains {PLACEHOLDER}, which stands for the number of a shard"
            ))
            .hint("add --shards with at least 2"));
        }
        Ok(layout.name())
    }
}

/// Whether an address has a placeholder for the number of a shard. An escape such as `%d0` is none.
pub(crate) fn is_pattern(address: &str) -> bool {
    let mut endings = address.split(PLACEHOLDER).skip(1);
    endings.any(|it| !it.starts_with(|c: char| c.is_ascii_hexdigit()))
}

/// How new objects are compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// LZ4, which is faster.
    Lz4,
    /// Zstandard, which compresses better.
    Zstd,
}

impl Compression {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

/// Short timeouts and no cache, for the few requests of an administrative operation.
pub fn store_options() -> StoreOptions {
    StoreOptions {
        // A person waits; a server that is up answers at once.
        deadline: Duration::from_secs(10),
        attempt_timeout: Duration::from_secs(5),
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    }
}

/// Probes a bucket that a command is about to adopt, or whose settings it changes. `storage` has
/// the settings that it was opened with.
pub(crate) async fn qualify(bucket: &blockstore::Bucket, storage: &StorageConfig) -> Result<()> {
    bucket.qualify(storage).await.map_err(|error| {
        let error = Error::from(error);
        if blockstore::object::backend::writing::is_set(storage) {
            let doing = "store a test object with this encryption and storage class";
            let hint =
                "check that the object store supports the values of --sse and --storage-class";
            return error.context(doing).hint(hint);
        }
        error.context("store a test object of a segment's size and read a range of it")
    })?;
    if let Some(expiration) = bucket.announced_expiration() {
        tracing::warn!(
            expiration,
            "a lifecycle rule of the bucket will delete the volume's objects; remove that rule"
        );
    }
    Ok(())
}

/// Fails for a URL that has lost a slash or its scheme. As a relative path, it would put the data on
/// the local disk.
pub(crate) fn reject_mistyped_url(path: &str) -> Result<()> {
    let Some((first, _)) = path.split_once('/').filter(|_| !path.contains("://")) else {
        return Ok(());
    };
    let is_url = match first.rsplit_once(':') {
        Some(("helio" | "http" | "https" | "s3" | "gs" | "az" | "file", "")) => true,
        // A lower number may be the end of a time of day.
        Some((_, port)) => port.parse::<u16>().is_ok_and(|port| port >= 80),
        None => false,
    };
    let is_ipv6 = |host: &str| host.starts_with('[') && meta_client::url::parse_peer(host).is_ok();
    if is_url || first.split(',').any(is_ipv6) {
        let why = format!("the address that begins with `{first}/` is an incomplete URL");
        return Err(Error::usage(why)
            .hint("begin a URL with its scheme and `://`, or a directory of that name with `./`"));
    }
    Ok(())
}

/// A bucket as it is stored: a directory without regard to where the command runs.
pub fn place(storage: &str, bucket: &str) -> Result<String> {
    let service = Layout::of(storage).service;
    if service != layout::FILE {
        return match layout::service_named_by(bucket).filter(|named| *named != service) {
            None => Ok(bucket.to_owned()),
            Some(named) => Err(Error::usage(format!(
                "the bucket's address belongs to `{named}`, but the storage type is `{service}`"
            ))
            .hint(
                "to move a volume to another cloud, give a mirror a bucket there and promote it",
            )),
        };
    }
    if bucket.contains("://") && !bucket.starts_with("file://") {
        // The query of an Azure URL may be a SAS token.
        let shown = bucket.split('?').next().unwrap_or_default();
        let kind = StorageKind::of_url(bucket).name();
        return Err(Error::usage(format!(
            "{shown} is not a directory, but the storage type is `file`"
        ))
        .hint(format!("object stores need --storage {kind}")));
    }
    reject_mistyped_url(bucket)?;
    let path = std::path::absolute(bucket.strip_prefix("file://").unwrap_or(bucket))
        .while_(format_args!("use {bucket} as a bucket"))?;
    Ok(path.to_string_lossy().into_owned())
}

/// A block store with its keys.
pub async fn block_store(cluster: &Cluster, code: &str) -> Result<(AdminObject, StorageConfig)> {
    let missing = || {
        Error::new(format!("there is no block-store `{code}`"))
            .with_kind(ErrorKind::NotFound)
            .hint(
                "`heliofs admin list block-store` lists them, and `heliofs admin create` adds one",
            )
    };
    let found = match cluster.block_stores(Some(code)).await {
        Err(ClusterError::NotFound(_)) => return Err(missing()),
        found => found?,
    };
    let object = found.into_iter().next().ok_or_else(missing)?;
    let storage = match &object.is {
        Some(Is::BlockStore(store)) => store.storage.clone().unwrap_or_default(),
        _ => return Err(missing()),
    };
    Ok((object, storage))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incomplete_url_is_not_a_directory() {
        for address in [
            "http:/host/data",
            "s3:/data",
            "host:9000/data",
            "[::1]/data",
            "[::1],[::2]/data",
        ] {
            assert!(place("file", address).is_err(), "{address}");
        }
        for address in [
            "data",
            "./host:9000/data",
            "12:30/data",
            "[old]/data",
            "file:///data",
        ] {
            assert!(place("file", address).is_ok(), "{address}");
        }
    }
}
