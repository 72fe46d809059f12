//! How a client reaches the buckets of a volume, when not as the cluster says.

use std::collections::HashSet;
use std::fmt;
use std::sync::{Arc, OnceLock};

use heliofs_proto::v1::StorageConfig;
use parking_lot::Mutex;

use crate::error::{Error, Result};

/// Another address or other credentials for a bucket. What is `None` is as the cluster says.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BucketOverride {
    /// The bucket's address as seen from this machine, in the form of `heliofs format --bucket`.
    pub url: Option<String>,
    /// The access key. It needs `secret_key`.
    pub access_key: Option<String>,
    /// The secret key. It needs `access_key`.
    pub secret_key: Option<String>,
}

impl fmt::Debug for BucketOverride {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("BucketOverride")
            .field("url", &self.url)
            .field("access_key", &self.access_key)
            .finish_non_exhaustive()
    }
}

/// Returns the overrides of both buckets as they are now, or `None` to keep those in use.
type Reload = dyn Fn() -> Result<Option<(BucketOverride, BucketOverride)>> + Send + Sync;

/// The overrides for a volume's bucket and for the source region's.
#[derive(Clone, Default)]
pub struct BucketAccess {
    first: BucketOverride,
    second: BucketOverride,
    /// The volume must have a source bucket.
    requires_second: bool,
    /// The buckets, by their uuids, for which the given keys turned out to be the cluster's. They change with those.
    following: Arc<Mutex<HashSet<String>>>,
    /// See [`BucketAccess::for_one_volume`].
    bound: Option<Arc<Bound>>,
    reload: Option<Arc<Reload>>,
}

/// The uuids of the buckets that `--bucket` and `--bucket2` refer to.
#[derive(Debug, Default)]
struct Bound {
    first: OnceLock<String>,
    second: OnceLock<String>,
}

/// What the first worker of a mount has found the overrides to mean. A promotion or a rotation of
/// the credentials would mislead a later one.
#[derive(Clone, Debug, Default)]
pub struct Decisions {
    /// The uuids of the buckets that the overrides refer to, in their order.
    pub tied: Vec<String>,
    /// The uuids of the buckets for which the given credentials were the cluster's.
    pub following: Vec<String>,
}

/// Both credentials or neither. `which` is the suffix of their flags.
pub fn credential_pair(
    access: Option<String>,
    secret: Option<String>,
    which: &str,
) -> Result<Option<(String, String)>> {
    match (access, secret) {
        (Some(access), Some(secret)) => Ok(Some((access, secret))),
        (None, None) => Ok(None),
        _ => Err(Error::usage(format!(
            "an access key and a secret key belong together: one of --access-key{which} and --secret-key{which} is missing"
        ))),
    }
}

/// The error for settings of a second bucket that the volume does not have.
pub fn no_second_bucket() -> Error {
    Error::usage(
        "--bucket2 and its credentials are for mirrors with a replica bucket, and this volume has one bucket",
    )
    .hint(
        "unlike in JuiceFS, these flags do not set up replication: `heliofs mirror bucket` gives a \
         mirror a replica bucket",
    )
}

/// How one bucket is reached.
struct Way {
    bucket: Option<String>,
    keys: Option<(String, String)>,
}

impl Way {
    fn find(given: &BucketOverride, which: &str) -> Result<Self> {
        Ok(Self {
            bucket: given.url.clone(),
            keys: credential_pair(given.access_key.clone(), given.secret_key.clone(), which)?,
        })
    }

    fn apply(self, storage: StorageConfig, following: &mut HashSet<String>) -> StorageConfig {
        let said = (storage.access_key, storage.secret_key);
        // Often they are still in the environment from `format`.
        if self.keys.as_ref() == Some(&said) {
            following.insert(storage.uuid.clone());
        }
        let own = self.keys.filter(|_| !following.contains(&storage.uuid));
        let (access_key, secret_key) = own.unwrap_or(said);
        StorageConfig {
            bucket: self.bucket.unwrap_or(storage.bucket),
            access_key,
            secret_key,
            ..storage
        }
    }
}

impl BucketAccess {
    /// `second` is ignored for a volume with one bucket.
    pub fn new(first: BucketOverride, second: BucketOverride) -> Self {
        Self {
            first,
            second,
            ..Self::default()
        }
    }

    /// Rejects a volume that has no source bucket.
    #[must_use]
    pub fn requiring_second(self) -> Self {
        Self {
            requires_second: true,
            ..self
        }
    }

    /// Says where [`BucketAccess::reloaded`] gets the overrides from.
    #[must_use]
    pub fn reloading(
        self,
        reload: impl Fn() -> Result<Option<(BucketOverride, BucketOverride)>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            reload: Some(Arc::new(reload)),
            ..self
        }
    }

    /// The buckets as this process reaches them.
    ///
    /// Errors: half a pair of keys; something about a second bucket for a volume that has one.
    pub fn apply(
        &self,
        storage: StorageConfig,
        second: Option<StorageConfig>,
    ) -> Result<(StorageConfig, Option<StorageConfig>)> {
        if let Some(bound) = &self.bound {
            let is_first_use = bound.first.set(storage.uuid.clone()).is_ok();
            if let Some(second) = second
                .as_ref()
                .filter(|it| bound.first.get() != Some(&it.uuid))
            {
                bound.second.get_or_init(|| second.uuid.clone());
            }
            if !is_first_use {
                let second = second.map(|second| self.apply_bound(bound, second));
                return Ok((self.apply_bound(bound, storage)?, second.transpose()?));
            }
        }
        let first = Way::find(&self.first, "")?;
        let following = &mut self.following.lock();
        let first = first.apply(storage, following);
        let Some(second) = second else {
            if self.requires_second {
                return Err(no_second_bucket());
            }
            // Saved settings and the environment may be meant for another volume or another time.
            if self.bound.is_some() && self.second != BucketOverride::default() {
                tracing::warn!("{}, so they are not used", no_second_bucket().message());
            }
            return Ok((first, None));
        };
        let other = Way::find(&self.second, "2")?;
        Ok((first, Some(other.apply(second, following))))
    }

    fn apply_bound(&self, bound: &Bound, storage: StorageConfig) -> Result<StorageConfig> {
        let way = if bound.first.get() == Some(&storage.uuid) {
            Way::find(&self.first, "")?
        } else if bound.second.get() == Some(&storage.uuid) {
            Way::find(&self.second, "2")?
        } else {
            return Ok(storage);
        };
        Ok(way.apply(storage, &mut self.following.lock()))
    }

    /// Ties each override to the bucket that it is first applied to. A promotion swaps the roles
    /// of the buckets, and one bucket's address or credentials must not be used for the other.
    pub fn for_one_volume(self) -> Self {
        self.continuing(&Decisions::default())
    }

    pub(crate) fn decisions(&self) -> Decisions {
        let bound = self.bound.iter().flat_map(|it| [&it.first, &it.second]);
        let mut following: Vec<String> = self.following.lock().iter().cloned().collect();
        following.sort();
        Decisions {
            tied: bound.map_while(|it| it.get().cloned()).collect(),
            following,
        }
    }

    /// Like [`Self::for_one_volume`], continuing with what another process has decided.
    pub(crate) fn continuing(self, earlier: &Decisions) -> Self {
        let tie = |at: usize| earlier.tied.get(at).cloned().map_or_default(OnceLock::from);
        self.following.lock().extend(earlier.following.clone());
        Self {
            bound: Some(Arc::new(Bound {
                first: tie(0),
                second: tie(1),
            })),
            ..self
        }
    }

    /// The same, with the overrides as they are by now.
    #[must_use]
    pub fn reloaded(&self) -> Self {
        match self.reload.as_ref().map_or(Ok(None), |reload| reload()) {
            Ok(Some((first, second))) => Self {
                first,
                second,
                ..self.clone()
            },
            Ok(None) => self.clone(),
            Err(failure) => {
                tracing::warn!(why = failure.message(), "cannot reload the saved settings");
                self.clone()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_given_is_taken_and_the_rest_is_as_the_cluster_says() {
        let storage = |bucket: &str| StorageConfig {
            bucket: bucket.to_owned(),
            access_key: "a".to_owned(),
            secret_key: "s".to_owned(),
            ..StorageConfig::default()
        };
        let there = BucketOverride {
            url: Some("there".to_owned()),
            ..BucketOverride::default()
        };
        let saved = BucketAccess::new(BucketOverride::default(), there);
        let access = saved.clone().requiring_second();
        let (own, second) = access.apply(storage("one"), Some(storage("two"))).unwrap();
        assert_eq!((own, second), (storage("one"), Some(storage("there"))));
        assert!(access.apply(storage("one"), None).is_err());
        // A name saved with them by an earlier release can be mounted.
        assert!(saved.apply(storage("one"), None).is_ok());
        let half = BucketOverride {
            access_key: Some("x".to_owned()),
            ..BucketOverride::default()
        };
        let half = BucketAccess::new(half, BucketOverride::default());
        assert!(half.apply(storage("one"), None).is_err());
    }

    #[test]
    fn given_keys_that_are_the_cluster_s_change_with_them_and_others_stay() {
        let key_for = |access: &BucketAccess, uuid: &str, said: &str| {
            let storage = StorageConfig {
                uuid: uuid.to_owned(),
                access_key: said.to_owned(),
                secret_key: "s".to_owned(),
                ..StorageConfig::default()
            };
            access.apply(storage, None).unwrap().0.access_key
        };
        let given = BucketOverride {
            url: None,
            access_key: Some("old".to_owned()),
            secret_key: Some("s".to_owned()),
        };
        let access = BucketAccess::new(given, BucketOverride::default());
        assert_eq!(key_for(&access.clone(), "one", "old"), "old");
        assert_eq!(key_for(&access, "one", "new"), "new");
        assert_eq!(key_for(&access, "another bucket", "new"), "old");
        let next = BucketAccess::new(access.first.clone(), BucketOverride::default());
        let next = next.continuing(&access.decisions());
        assert_eq!(key_for(&next, "one", "new"), "new", "in the next worker");
    }
}
