//! Opens the object store that a volume's settings name.

pub(super) mod azure;
pub(super) mod checksums;
pub(super) mod cloud;
pub(super) mod credentials;
mod directories;
pub(super) mod gcs;
pub mod layout;
pub mod writing;

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path as FsPath, PathBuf};
use std::sync::{Arc, LazyLock};

use heliofs_proto::v1::StorageConfig;
use object_store::list::PaginatedListStore;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::multipart::MultipartStore;
use object_store::{ObjectStore, PutMode, PutPayload, PutResult, path::Path};
use parking_lot::Mutex;

pub use self::azure::is_sas_token;
use self::checksums::Checksums;
pub use self::gcs::service_account;
#[cfg(feature = "failing")]
pub use super::aws_credentials::scripted::credentials_on_this_thread;
pub use super::requests::prefixes;
use super::s3::{self, S3Place};
use super::storage_class::for_segments;
use crate::{StoreError, StoreOptions};

/// No store accepts a longer address, and `object_store` panics when a URL exceeds 64 KiB.
const ADDRESS_BYTES_MAX: usize = 4096;

/// Uploads in parts and lists in pages, which [`ObjectStore`] does not expose.
pub(super) trait Paged: MultipartStore + PaginatedListStore + std::fmt::Debug {}

impl<T: MultipartStore + PaginatedListStore + std::fmt::Debug> Paged for T {}

/// What only S3, Azure and GCS have.
#[derive(Clone, Debug)]
pub(super) struct Remote {
    pub(super) paged: Arc<dyn Paged>,
    pub(super) place: S3Place,
    /// Set if the service is S3.
    pub(super) s3: Option<s3::Signed>,
    /// An upload gets its attributes when it is completed, and not when it begins.
    pub(super) describes_at_end: bool,
}

impl Remote {
    /// Describes a place of another service in the terms of S3.
    fn at(paged: impl Paged, endpoint: String, bucket: String, prefix: String) -> Self {
        Self {
            paged: Arc::new(paged),
            place: S3Place {
                endpoint: Some(endpoint),
                bucket,
                prefix,
                region: String::new(),
                host_style: false,
            },
            s3: None,
            describes_at_end: false,
        }
    }
}

/// An opened object store.
#[derive(Clone, Debug)]
pub(crate) struct Backend {
    /// The store.
    pub(crate) store: Arc<dyn ObjectStore>,
    /// What lies in front of the volume's prefix.
    pub(crate) prefix: Path,
    /// Where the `file` backend keeps its objects.
    pub(crate) directory: Option<PathBuf>,
    /// Keeps its disk from being unmounted, after which objects would go beneath the mount point.
    opened: Option<Arc<File>>,
    /// Set unless the objects are in a directory or in memory.
    pub(super) remote: Option<Remote>,
    /// Set for S3 over plain HTTP.
    checksums: Option<Arc<Checksums>>,
}

impl Backend {
    pub(super) fn over(store: Arc<dyn ObjectStore>) -> Self {
        Self {
            store,
            prefix: Path::default(),
            directory: None,
            opened: None,
            remote: None,
            checksums: None,
        }
    }

    fn remote(store: impl ObjectStore, remote: Remote, config: &StorageConfig) -> Self {
        Self {
            prefix: Path::from(remote.place.prefix.as_str()),
            remote: Some(remote),
            ..Self::over(for_segments(Arc::new(store), &config.storage_class))
        }
    }

    fn s3(config: &StorageConfig, options: &StoreOptions) -> Result<Self, StoreError> {
        let (signed, builder) = s3::Signed::open(config, options)?;
        let (store, place) = (signed.store.clone(), signed.place.clone());
        let invalid = |error| s3::invalid(config, &error);
        // Object Lock needs a checksum that the store is sure to know.
        let checksums = (place.plain_http() && !options.put_checksums)
            .then(|| Checksums::new(builder, &config.storage_class));
        let remote = Remote {
            paged: Arc::new(store.clone()),
            place,
            s3: Some(signed),
            describes_at_end: false,
        };
        Ok(Self {
            checksums: checksums.transpose().map_err(invalid)?.map(Arc::new),
            ..Self::remote(store, remote, config)
        })
    }

    /// The `file` backend creates the directory of an object's volume itself, because object_store
    /// would make it readable by everybody, and would create it wherever the bucket once was.
    pub(crate) async fn prepare(&self, path: &Path) -> object_store::Result<()> {
        let (Some(bucket), Some((volume, _))) = (&self.directory, path.as_ref().split_once('/'))
        else {
            return Ok(());
        };
        let (bucket, volume, opened) = (bucket.clone(), volume.to_owned(), self.opened.clone());
        let create = move || directories::create_volume(&bucket, opened.as_deref(), &volume);
        tokio::task::spawn_blocking(create)
            .await
            .map_err(std::io::Error::other)
            .flatten()
            .map_err(|error| object_store::Error::Generic {
                store: "LocalFileSystem",
                source: error.into(),
            })
    }

    /// Stores an object of a volume.
    pub(crate) async fn put(
        &self,
        path: &Path,
        payload: PutPayload,
        mode: PutMode,
    ) -> object_store::Result<PutResult> {
        self.prepare(path).await?;
        match &self.checksums {
            Some(checksums) => checksums.put(&*self.store, (path, payload, mode)).await,
            None => self.store.put_opts(path, payload, mode.into()).await,
        }
    }
}

/// Buckets of the `memory` backend, by name: all stores of one process that name the same bucket share it, as processes share
/// a real one.
static MEMORY_BUCKETS: LazyLock<Mutex<HashMap<String, Arc<InMemory>>>> =
    LazyLock::new(Mutex::default);

/// Opens the one bucket that `config` names, which must not be sharded. Sends nothing.
pub(crate) fn open(config: &StorageConfig, options: &StoreOptions) -> Result<Backend, StoreError> {
    writing::check(config)?;
    if config.bucket.len() > ADDRESS_BYTES_MAX {
        return Err(StoreError::Invalid(format!(
            "the bucket's address is longer than {ADDRESS_BYTES_MAX} bytes"
        )));
    }
    match config.storage.as_str() {
        "file" => {
            let directory = file_directory(config)?;
            let store = LocalFileSystem::new_with_prefix(directory)
                .map_err(|error| {
                    StoreError::Invalid(format!(
                        "the bucket directory `{}` cannot be used; create it with `heliofs format`, or mount its disk: {error}",
                        directory.display()
                    ))
                })?
                // An acknowledged put survives a power loss; object_store leaves this off by default.
                .with_fsync(true);
            Ok(Backend {
                directory: Some(directory.to_owned()),
                // A user who may not read the directory may still have objects below it.
                opened: File::open(directory).ok().map(Arc::new),
                ..Backend::over(Arc::new(store))
            })
        }
        "s3" => Backend::s3(config, options),
        layout::AZURE => {
            let (store, place) = azure::open(config, options)?;
            let remote = Remote::at(
                store.client(),
                place.endpoint,
                place.container,
                place.prefix,
            );
            let remote = Remote {
                describes_at_end: true,
                ..remote
            };
            Ok(Backend::remote(store, remote, config))
        }
        layout::GCS => {
            let gcs::Opened { store, place, .. } = gcs::open(config, options)?;
            let remote = Remote::at(store.clone(), place.endpoint, place.bucket, place.prefix);
            Ok(Backend::remote(store, remote, config))
        }
        "memory" => {
            let mut buckets = MEMORY_BUCKETS.lock();
            let store = buckets.entry(config.bucket.clone()).or_default();
            Ok(Backend::over(Arc::clone(store) as Arc<dyn ObjectStore>))
        }
        other => Err(StoreError::Invalid(format!(
            "unknown storage type `{other}`; use file, s3, azure or gcs"
        ))),
    }
}

/// Creates the bucket (the directory, for `file`) that `config` names, unless it exists. A sharded
/// volume has several. For `format`.
///
/// Errors: `Denied`, `Unavailable`, `Invalid`; the messages say what to do.
pub async fn create_bucket(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<(), StoreError> {
    for shard in layout::shards(config)? {
        Box::pin(create_one(&shard, options)).await?;
    }
    Ok(())
}

async fn create_one(config: &StorageConfig, options: &StoreOptions) -> Result<(), StoreError> {
    match config.storage.as_str() {
        "file" => {
            let directory = file_directory(config)?;
            directories::create_bucket(directory).map_err(|error| {
                StoreError::Invalid(format!(
                    "cannot create the bucket directory `{}`: {error}",
                    directory.display()
                ))
            })
        }
        "s3" => s3::create_bucket(config, options).await,
        layout::AZURE => azure::create_bucket(config, options).await,
        layout::GCS => gcs::create_bucket(config, options).await,
        _ => open(config, options).map(drop),
    }
}

fn file_directory(config: &StorageConfig) -> Result<&FsPath, StoreError> {
    let directory = FsPath::new(
        config
            .bucket
            .strip_prefix("file://")
            .unwrap_or(&config.bucket),
    );
    // A relative one would mean another place to every process.
    if directory.is_absolute() {
        Ok(directory)
    } else {
        Err(StoreError::Invalid(format!(
            "the bucket directory `{}` must be an absolute path",
            config.bucket
        )))
    }
}
