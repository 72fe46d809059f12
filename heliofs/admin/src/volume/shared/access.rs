//! Credentials that an operation fetches only if it needs them.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use blockstore::KeyOpener;
use heliofs_proto::v1::{BucketCredentials, StorageConfig};
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, ClusterOptions, Token};

use crate::volume::storage::StorageKind;

/// A value that is fetched only if the operation needs it.
///
/// Whether an operation needs a passphrase or another cluster's token often depends on the volume.
/// A missing one is then an error only in that case.
#[derive(Clone)]
pub struct Lazy<T, For = ()>(Arc<dyn Fn(For) -> Result<T> + Send + Sync>);

/// Bucket credentials. Where they are looked for depends on the kind of the bucket.
pub type LazyCredentials = Lazy<BucketCredentials, StorageKind>;

impl<T, For> Lazy<T, For> {
    /// A value that is already known.
    pub fn new(value: T) -> Self
    where
        T: Clone + Send + Sync + 'static,
    {
        Self::with(move || Ok(value.clone()))
    }

    /// Calls `fetch` each time the value is needed. Its error ends the operation.
    pub fn with(fetch: impl Fn() -> Result<T> + Send + Sync + 'static) -> Self {
        Self::depending(move |_| fetch())
    }

    /// As [`Lazy::with`], for a value that depends on what the operation needs it for.
    pub fn depending(fetch: impl Fn(For) -> Result<T> + Send + Sync + 'static) -> Self {
        Self(Arc::new(fetch))
    }

    /// Fetches the value for `purpose`.
    pub fn get_for(&self, purpose: For) -> Result<T> {
        (self.0)(purpose)
    }
}

impl<T> Lazy<T> {
    /// Fetches the value.
    pub fn get(&self) -> Result<T> {
        self.get_for(())
    }
}

impl<T: Default + 'static, For> Default for Lazy<T, For> {
    fn default() -> Self {
        Self::with(|| Ok(T::default()))
    }
}

/// Shows nothing, because the value is usually a secret.
impl<T, For> fmt::Debug for Lazy<T, For> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Lazy(..)")
    }
}

/// How to reach a cluster whose address an operation learns on the way.
#[derive(Clone)]
pub struct ClusterAccess {
    /// The access token for that cluster.
    pub token: Token,
    /// TLS and timeouts.
    pub options: ClusterOptions,
}

impl ClusterAccess {
    /// The token in `file`, with default timeouts and without TLS.
    ///
    /// # Errors
    ///
    /// Fails if the file holds no token, cannot be read, or can be read by other users.
    pub fn from_token_file(file: &Path) -> Result<Self> {
        Ok(Self {
            token: Token::from_file(file)?,
            options: ClusterOptions::default(),
        })
    }

    /// A client for the cluster of `peers`, which are given as `host:port`.
    pub fn connect(self, peers: Vec<String>) -> Cluster {
        Cluster::new(peers, self.token, self.options)
    }

    /// The token and options of `own`.
    pub(crate) fn same_as(own: &Cluster) -> Self {
        Self {
            token: own.token(),
            options: own.options().clone(),
        }
    }
}

/// The passphrase or private key of an encrypted volume.
pub(crate) fn required_key(key: Option<&Lazy<KeyOpener>>) -> Result<KeyOpener> {
    key.ok_or_else(|| Error::usage("the volume is encrypted, and no passphrase was given"))?
        .get()
}

/// Fetches `key` only if `storage` is encrypted.
pub(crate) fn key_for(
    storage: &StorageConfig,
    key: Option<&Lazy<KeyOpener>>,
) -> Result<Option<KeyOpener>> {
    let encryption = storage.encryption.as_ref();
    encryption.map(|_| required_key(key)).transpose()
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::Encryption;

    use super::*;

    #[test]
    fn a_key_is_fetched_only_for_an_encrypted_volume() {
        let broken = Lazy::with(|| Err(Error::new("no such file")));
        let mut storage = StorageConfig::default();
        assert!(key_for(&storage, Some(&broken)).unwrap().is_none());
        storage.encryption = Some(Encryption::default());
        let error = key_for(&storage, Some(&broken)).err().unwrap();
        assert_eq!(error.message(), "no such file");
        assert!(key_for(&storage, None).is_err());
    }

    #[test]
    fn debug_output_hides_the_value() {
        assert!(!format!("{:?}", Lazy::<_>::new("hunter2")).contains("hunter2"));
    }
}
