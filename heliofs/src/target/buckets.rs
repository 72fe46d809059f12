//! How a mount or a worker reaches the buckets of a volume, when not as the cluster says.

use std::collections::HashSet;
use std::ffi::OsString;
use std::sync::{Arc, OnceLock};

use blockstore::object::s3::S3Place;
use clap::Args;
use heliofs_proto::v1::StorageConfig;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::show::failure::{Failure, Outcome};
use crate::target::saved;

/// Addresses and keys from the command line or the environment; what is not given is as the cluster says.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BucketAccess {
    /// Where the volume's bucket is, seen from here [default: as the metadata cluster says].
    #[arg(long, value_name = "BUCKET")]
    bucket: Option<String>,
    /// Its access key, or HELIOFS_ACCESS_KEY.
    #[arg(long, value_name = "KEY")]
    access_key: Option<String>,
    /// Its secret key; better HELIOFS_SECRET_KEY, since everybody on this machine can read the process list.
    #[arg(long, value_name = "KEY")]
    secret_key: Option<String>,
    /// In a mirror region with a bucket of its own: where the source region's bucket is, seen from here.
    #[arg(long, value_name = "BUCKET")]
    bucket2: Option<String>,
    /// The access key of the source region's bucket, or HELIOFS_ACCESS_KEY2. Keys that may only read are enough.
    #[arg(long, value_name = "KEY")]
    access_key2: Option<String>,
    /// The secret key of the source region's bucket; better HELIOFS_SECRET_KEY2.
    #[arg(long, value_name = "KEY")]
    secret_key2: Option<String>,
    /// What is said of the source region's bucket was saved before, and not typed now.
    #[arg(skip)]
    #[serde(skip)]
    second_is_saved: bool,
    /// The buckets, by their uuids, for which the given keys turned out to be the cluster's. They change with those.
    #[arg(skip)]
    #[serde(skip)]
    following: Arc<Mutex<HashSet<String>>>,
    /// See [`BucketAccess::for_one_volume`].
    #[arg(skip)]
    #[serde(skip)]
    bound: Option<Arc<Bound>>,
    /// The name that `heliofs auth` saved settings under, and what was given besides those.
    #[arg(skip)]
    #[serde(skip)]
    saved_as: Option<Arc<(String, BucketAccess)>>,
}

/// The uuids of the buckets that `--bucket` and `--bucket2` refer to.
#[derive(Debug, Default)]
struct Bound {
    first: OnceLock<String>,
    second: OnceLock<String>,
}

/// A pair of keys as given, else of HELIOFS_ACCESS_KEY and HELIOFS_SECRET_KEY with `which` behind; `None`: neither is there.
///
/// Errors: half a pair of keys.
pub(crate) fn find_keys(
    access: &Option<String>,
    secret: &Option<String>,
    which: &str,
) -> Outcome<Option<(String, String)>> {
    let access = given_or(access, &format!("HELIOFS_ACCESS_KEY{which}"));
    let secret = given_or(secret, &format!("HELIOFS_SECRET_KEY{which}"));
    pair(access, secret, which)
}

fn pair(
    access: Option<String>,
    secret: Option<String>,
    which: &str,
) -> Outcome<Option<(String, String)>> {
    match (access, secret) {
        (Some(access), Some(secret)) => Ok(Some((access, secret))),
        (None, None) => Ok(None),
        _ => Err(Failure::usage(format!(
            "an access key and a secret key belong together: one of --access-key{which} and --secret-key{which} is missing"
        ))),
    }
}

/// The region of a bucket: as `given`; else what its address says, which is an empty text here; else that of AWS_REGION.
pub(crate) fn region(bucket: &str, given: &str) -> String {
    let names = ["AWS_REGION", "AWS_DEFAULT_REGION"];
    let found = names.into_iter().find_map(|name| given_or(&None, name));
    match found {
        Some(found) if given.is_empty() && S3Place::names_no_region(bucket) => found,
        _ => given.to_owned(),
    }
}

/// What was given, or what a variable of the environment says.
fn given_or(given: &Option<String>, variable: &str) -> Option<String> {
    given
        .clone()
        .or_else(|| std::env::var(variable).ok())
        // A file of variables that Windows saved leaves the end of its lines in them.
        .map(|value| value.trim().to_owned())
        .filter(|value| !value.is_empty())
}

/// How one bucket is reached.
struct Way {
    bucket: Option<String>,
    keys: Option<(String, String)>,
}

impl Way {
    fn find(
        bucket: &Option<String>,
        access: &Option<String>,
        secret: &Option<String>,
        which: &str,
    ) -> Outcome<Self> {
        Ok(Self {
            bucket: given_or(bucket, &format!("HELIOFS_BUCKET{which}")),
            keys: find_keys(access, secret, which)?,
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
    /// The buckets as this process reaches them.
    ///
    /// Errors: half a pair of keys; something about a second bucket for a volume that has one.
    pub(crate) fn apply(
        &self,
        storage: StorageConfig,
        second: Option<StorageConfig>,
    ) -> Outcome<(StorageConfig, Option<StorageConfig>)> {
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
        let first = Way::find(&self.bucket, &self.access_key, &self.secret_key, "")?;
        let following = &mut self.following.lock();
        let first = first.apply(storage, following);
        let Some(second) = second else {
            return match self.names_second() && !self.second_is_saved {
                true => Err(Failure::usage(
                    "--bucket2 and its keys are for mirrors with a bucket of their own, and this volume has one bucket",
                )
                .hint("`heliofs mirror bucket` gives a mirror a bucket of its own")),
                false => Ok((first, None)),
            };
        };
        let other = Way::find(&self.bucket2, &self.access_key2, &self.secret_key2, "2")?;
        Ok((first, Some(other.apply(second, following))))
    }

    fn apply_bound(&self, bound: &Bound, storage: StorageConfig) -> Outcome<StorageConfig> {
        let way = if bound.first.get() == Some(&storage.uuid) {
            Way::find(&self.bucket, &self.access_key, &self.secret_key, "")?
        } else if bound.second.get() == Some(&storage.uuid) {
            Way::find(&self.bucket2, &self.access_key2, &self.secret_key2, "2")?
        } else {
            return Ok(storage);
        };
        Ok(way.apply(storage, &mut self.following.lock()))
    }

    /// Ties each override to the bucket that it is first applied to. A promotion swaps the roles
    /// of the buckets, and one bucket's address or credentials must not be used for the other.
    pub(crate) fn for_one_volume(self) -> Self {
        Self {
            bound: Some(Arc::default()),
            ..self
        }
    }

    /// What is given here, and for the rest what `heliofs auth` has saved under `name`, if any.
    pub(crate) fn or_saved(self, name: &str) -> Outcome<Self> {
        Ok(match saved::find(name)? {
            Some(saved) => Self {
                saved_as: Some(Arc::new((name.to_owned(), self.clone()))),
                ..self.or(saved.buckets)
            },
            None => self,
        })
    }

    /// The same, with the settings that `heliofs auth` has saved by now.
    pub(crate) fn reloaded(&self) -> Self {
        let Some((name, given)) = self.saved_as.as_deref() else {
            return self.clone();
        };
        match saved::find(name) {
            Ok(Some(saved)) => Self {
                bound: self.bound.clone(),
                saved_as: self.saved_as.clone(),
                ..given.clone().or(saved.buckets)
            },
            Ok(None) => self.clone(),
            Err(failure) => {
                tracing::warn!(why = failure.message(), "cannot reload the saved settings");
                self.clone()
            }
        }
    }

    /// Whether anything is said here of a source region's bucket.
    pub(crate) fn names_second(&self) -> bool {
        self.bucket2.is_some() || self.access_key2.is_some() || self.secret_key2.is_some()
    }

    /// What is given here, and for the rest what `other` says.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            second_is_saved: !self.names_second(),
            bucket: self.bucket.or(other.bucket),
            access_key: self.access_key.or(other.access_key),
            secret_key: self.secret_key.or(other.secret_key),
            bucket2: self.bucket2.or(other.bucket2),
            access_key2: self.access_key2.or(other.access_key2),
            secret_key2: self.secret_key2.or(other.secret_key2),
            ..self
        }
    }

    /// What is to be saved: what is given, else what the environment says, else what was saved `before`. The environment's second
    /// bucket counts only where the volume `is_mirror`: `heliofs sync` has variables of the same names for another bucket.
    ///
    /// Errors: half a pair of keys.
    pub(crate) fn to_save(&self, before: Self, is_mirror: bool) -> Outcome<Self> {
        let has_second = is_mirror || self.names_second();
        let second = |given, variable| given_or(given, variable).filter(|_| has_second);
        let said = Self {
            bucket: given_or(&self.bucket, "HELIOFS_BUCKET"),
            access_key: given_or(&self.access_key, "HELIOFS_ACCESS_KEY"),
            secret_key: given_or(&self.secret_key, "HELIOFS_SECRET_KEY"),
            bucket2: second(&self.bucket2, "HELIOFS_BUCKET2"),
            access_key2: second(&self.access_key2, "HELIOFS_ACCESS_KEY2"),
            secret_key2: second(&self.secret_key2, "HELIOFS_SECRET_KEY2"),
            ..Self::default()
        };
        let all = said.or(before);
        pair(all.access_key.clone(), all.secret_key.clone(), "")?;
        pair(all.access_key2.clone(), all.secret_key2.clone(), "2")?;
        Ok(all)
    }

    /// The access key that is used instead of the cluster's.
    pub(crate) fn access_key(&self) -> Option<&str> {
        self.access_key.as_deref()
    }

    /// As variables of the environment, for the background process: its arguments are for all to read.
    pub(crate) fn to_environment(&self) -> Vec<(&'static str, OsString)> {
        [
            ("HELIOFS_BUCKET", &self.bucket),
            ("HELIOFS_ACCESS_KEY", &self.access_key),
            ("HELIOFS_SECRET_KEY", &self.secret_key),
            ("HELIOFS_BUCKET2", &self.bucket2),
            ("HELIOFS_ACCESS_KEY2", &self.access_key2),
            ("HELIOFS_SECRET_KEY2", &self.secret_key2),
        ]
        .into_iter()
        .filter_map(|(name, value)| Some((name, value.clone()?.into())))
        .collect()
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
        let access = BucketAccess {
            bucket2: Some("there".to_owned()),
            ..BucketAccess::default()
        };
        let (own, second) = access.apply(storage("one"), Some(storage("two"))).unwrap();
        assert_eq!((own, second), (storage("one"), Some(storage("there"))));
        assert!(access.apply(storage("one"), None).is_err());
        // A name saved with them by an earlier release can be mounted.
        let saved = BucketAccess::default().or(access.clone());
        assert!(saved.apply(storage("one"), None).is_ok());
        let half = BucketAccess {
            access_key: Some("x".to_owned()),
            ..BucketAccess::default()
        };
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
        let access = BucketAccess {
            access_key: Some("old".to_owned()),
            secret_key: Some("s".to_owned()),
            ..BucketAccess::default()
        };
        assert_eq!(key_for(&access.clone(), "one", "old"), "old");
        assert_eq!(key_for(&access, "one", "new"), "new");
        assert_eq!(key_for(&access, "another bucket", "new"), "old");
    }
}
