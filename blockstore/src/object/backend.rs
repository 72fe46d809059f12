//! Opens the object store that a volume's settings name.

pub(super) mod azure;
pub(super) mod checksums;
mod cloud;
mod directories;
pub(super) mod gcs;
pub mod layout;
pub mod writing;

use std::collections::HashMap;
use std::path::{Path as FsPath, PathBuf};
use std::sync::{Arc, LazyLock};

use heliofs_proto::v1::StorageConfig;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::{ObjectStore, PutMode, PutPayload, PutResult, path::Path};
use parking_lot::Mutex;

pub use self::azure::is_sas_token;
use self::checksums::Checksums;
pub use self::gcs::service_account;
use super::s3;
use super::storage_class::for_segments;
use crate::{StoreError, StoreOptions};

/// An opened object store.
#[derive(Clone, Debug)]
pub(crate) struct Backend {
    /// The store.
    pub(crate) store: Arc<dyn ObjectStore>,
    /// What lies in front of the volume's prefix.
    pub(crate) prefix: Path,
    /// Where the `file` backend keeps its objects.
    pub(crate) directory: Option<PathBuf>,
    /// Set for S3 over plain HTTP.
    checksums: Option<Arc<Checksums>>,
}

impl Backend {
    pub(super) fn over(store: Arc<dyn ObjectStore>) -> Self {
        Self {
            store,
            prefix: Path::default(),
            directory: None,
            checksums: None,
        }
    }

    fn remote(store: impl ObjectStore, prefix: &str, config: &StorageConfig) -> Self {
        Self {
            prefix: Path::from(prefix),
            ..Self::over(for_segments(Arc::new(store), &config.storage_class))
        }
    }

    fn s3(config: &StorageConfig, options: &StoreOptions) -> Result<Self, StoreError> {
        let (builder, place) = s3::builder(config, options)?;
        let invalid = |error| s3::invalid(config, &error);
        // Object Lock needs a checksum that the store is sure to know.
        let checksums = (place.plain_http() && !options.put_checksums)
            .then(|| Checksums::new(builder.clone(), &config.storage_class));
        Ok(Self {
            checksums: checksums.transpose().map_err(invalid)?.map(Arc::new),
            ..Self::remote(builder.build().map_err(invalid)?, &place.prefix, config)
        })
    }

    /// Stores an object of a volume. The `file` backend creates the volume's directory first,
    /// because object_store would make it readable by everybody.
    pub(crate) async fn put(
        &self,
        path: &Path,
        payload: PutPayload,
        mode: PutMode,
    ) -> object_store::Result<PutResult> {
        if let (Some(bucket), Some((volume, _))) = (&self.directory, path.as_ref().split_once('/'))
        {
            let (bucket, volume) = (bucket.clone(), volume.to_owned());
            tokio::task::spawn_blocking(move || directories::create_volume(&bucket, &volume))
                .await
                .map_err(std::io::Error::other)
                .flatten()
                .map_err(|error| object_store::Error::Generic {
                    store: "LocalFileSystem",
                    source: error.into(),
                })?;
        }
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
                ..Backend::over(Arc::new(store))
            })
        }
        "s3" => Backend::s3(config, options),
        layout::AZURE => {
            let (store, place) = azure::open(config, options)?;
            Ok(Backend::remote(store, &place.prefix, config))
        }
        layout::GCS => {
            let opened = gcs::open(config, options)?;
            Ok(Backend::remote(opened.store, &opened.place.prefix, config))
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

/// The names directly below the bucket that `config` names, which must not be sharded. Each volume
/// has one.
///
/// Errors: `Denied`, `Unavailable`, `Invalid`.
pub async fn prefixes(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<Vec<String>, StoreError> {
    let backend = open(config, options)?;
    let metrics = crate::metrics::Metrics::new("", None);
    let list = || async {
        let listed = backend.store.list_with_delimiter(Some(&backend.prefix));
        (listed.await).map_err(|error| super::fault::as_error("list", &config.bucket, error))
    };
    let patience = super::attempts::Patience::new(options);
    let listed = patience.attempts(&metrics, "list", &config.bucket, 0, list);
    let prefixes = listed.await?.common_prefixes;
    let names = prefixes.iter().filter_map(Path::filename);
    Ok(names.map(str::to_owned).collect())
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
