//! Where a volume's objects are stored: a bucket that is named directly, or a block store.

use std::time::Duration;

use blockstore::StoreOptions;
use heliofs_proto::v1::admin_object::Is;
use heliofs_proto::v1::{AdminObject, StorageConfig};
use heliofs_sdk::internal::While;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{Cluster, ClusterError};

/// The kind of a bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StorageKind {
    /// A directory, which all mounts must reach under the same path.
    File,
    /// Amazon S3 or a compatible server.
    S3,
}

impl StorageKind {
    /// The name that [`StorageConfig::storage`] holds.
    pub fn name(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::S3 => "s3",
        }
    }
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

/// A bucket as it is stored: a directory without regard to where the command runs.
pub fn place(storage: &str, bucket: &str) -> Result<String> {
    if storage != StorageKind::File.name() {
        return Ok(bucket.to_owned());
    }
    if bucket.contains("://") && !bucket.starts_with("file://") {
        return Err(Error::usage(format!(
            "{bucket} is not a directory, but the storage type is `file`"
        ))
        .hint("object stores need --storage s3"));
    }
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
