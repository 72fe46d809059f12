//! [`WriteSettings`]: the server-side encryption and the storage class of new objects.

use blockstore::object::backend::layout::Layout;
use blockstore::object::backend::writing::{self, SSE_AES256, SSE_KMS};
use heliofs_proto::feature::Feature;
use heliofs_proto::input::{TEXT_BYTES_MAX, check_text};
use heliofs_proto::v1::StorageConfig;
use heliofs_sdk::{Error, Result};
use meta_client::Cluster;

/// Tells the cluster to remove a setting. It keeps one that is left empty.
const NONE: &str = "none";

/// How the object store encrypts new objects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServerSideEncryption {
    /// As the bucket is configured.
    BucketDefault,
    /// With AES-256 and keys that the service manages.
    Aes256,
    /// With this KMS key, or with this encryption scope on Azure. Only S3 has a default key.
    Kms(Option<String>),
}

impl ServerSideEncryption {
    /// Interprets a name as `--sse` does. A key alone implies `kms`.
    ///
    /// # Errors
    ///
    /// The name is unknown, or there is a key although the name is not `kms`.
    pub fn parse(name: Option<&str>, kms_key: Option<&str>) -> Result<Option<Self>> {
        let name = name.map(str::to_ascii_lowercase);
        Ok(Some(match (name.as_deref(), kms_key) {
            (None, None) => return Ok(None),
            (_, Some("")) => return Err(Error::usage("the name of the KMS key is empty")),
            (None | Some("kms" | SSE_KMS), key) => Self::Kms(key.map(str::to_owned)),
            (Some("aes256"), None) => Self::Aes256,
            (Some(NONE), None) => Self::BucketDefault,
            (Some("aes256" | NONE), Some(_)) => {
                return Err(Error::usage("a KMS key needs --sse kms"));
            }
            (Some(other), _) => {
                let why = format!("`{other:.80}` is not a kind of server-side encryption");
                return Err(Error::usage(why).hint("use aes256, kms or none"));
            }
        }))
    }

    /// Sets the encryption of a backup's bucket or a fence store. If none is `wanted`, a bucket that
    /// is named again keeps the one that it had `before`.
    pub(crate) fn set(
        wanted: Option<Self>,
        store: &mut StorageConfig,
        before: Option<&StorageConfig>,
    ) -> Result<()> {
        if let Some(before) = before.filter(|it| it.bucket == store.bucket) {
            store.sse.clone_from(&before.sse);
            store.sse_kms_key.clone_from(&before.sse_kms_key);
        }
        let settings = WriteSettings {
            sse: wanted,
            storage_class: None,
        };
        settings.apply(store)
    }
}

/// Changes how new objects are stored. A setting that is `None` stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteSettings {
    /// The server-side encryption.
    pub sse: Option<ServerSideEncryption>,
    /// The storage class or access tier of segments. `none` means the bucket's default.
    pub storage_class: Option<String>,
}

impl WriteSettings {
    /// Applies the changes to `storage`.
    ///
    /// # Errors
    ///
    /// Its object store cannot honour the result.
    pub fn apply(&self, storage: &mut StorageConfig) -> Result<()> {
        if let Some(sse) = &self.sse {
            let (name, key) = match sse {
                ServerSideEncryption::BucketDefault => ("", ""),
                ServerSideEncryption::Aes256 => (SSE_AES256, ""),
                ServerSideEncryption::Kms(key) => (SSE_KMS, key.as_deref().unwrap_or_default()),
            };
            check_text("KMS key", key, TEXT_BYTES_MAX).map_err(Error::usage)?;
            (storage.sse, storage.sse_kms_key) = (name.to_owned(), key.to_owned());
        }
        match self.storage_class.as_deref() {
            None => {}
            Some(class) if class.eq_ignore_ascii_case(NONE) => storage.storage_class.clear(),
            Some(class) => {
                let service = Layout::of(&storage.storage).service;
                let class = writing::storage_class(service, class);
                storage.storage_class = class.map_err(Error::usage)?;
            }
        }
        writing::check(storage).map_err(Error::usage)
    }

    /// The form of `storage` that a request carries in order to replace `before`.
    pub fn for_update(mut storage: StorageConfig, before: &StorageConfig) -> StorageConfig {
        for (now, before) in [
            (&mut storage.sse, &before.sse),
            (&mut storage.storage_class, &before.storage_class),
        ] {
            if now.is_empty() && !before.is_empty() {
                NONE.clone_into(now);
            }
        }
        storage
    }

    /// Fails if `storage` has settings that a node of `cluster` would silently drop.
    ///
    /// # Errors
    ///
    /// A node runs an earlier release, or does not respond.
    pub async fn expect_supported(cluster: &Cluster, storage: &StorageConfig) -> Result<()> {
        match writing::is_set(storage) {
            true => expect_version(cluster.core_level_of_all().await),
            false => Ok(()),
        }
    }

    /// Fails if `storage` has settings that a volume with this feature version cannot keep.
    pub(crate) fn expect_supported_at(version: u32, storage: &StorageConfig) -> Result<()> {
        match writing::is_set(storage) {
            true => expect_version(version),
            false => Ok(()),
        }
    }
}

fn expect_version(found: u32) -> Result<()> {
    let needed = Feature::StoreOptions.version();
    if found >= needed {
        return Ok(());
    }
    Err(Error::new(format!(
        "server-side encryption and storage classes need feature version \
         {needed}, but only {found} is available"
    ))
    .hint("upgrade or start all metadata nodes and mirrors first; `heliofs raft status` lists the nodes"))
}
