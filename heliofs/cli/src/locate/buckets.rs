//! How a mount or a worker reaches the buckets of a volume, when not as the cluster says.

use std::ffi::OsString;
use std::sync::Arc;

use blockstore::object::s3::S3Place;
use clap::Args;
use heliofs_sdk::BucketOverride;
use heliofs_sdk::internal::{self, credential_pair as pair};
use serde::{Deserialize, Serialize};

use crate::locate::saved;
use crate::locate::storage::Keys;
use crate::show::failure::Outcome;

/// Addresses and keys from the command line or the environment; what is not given is as the cluster says.
#[derive(Args, Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BucketAccess {
    /// Address of the volume's bucket from this machine [default: the address that the metadata
    /// cluster has].
    #[arg(long, value_name = "BUCKET")]
    pub(crate) bucket: Option<String>,
    /// The bucket's access key, or set HELIOFS_ACCESS_KEY.
    #[arg(long, value_name = "KEY")]
    pub(crate) access_key: Option<String>,
    /// The bucket's secret key. Prefer HELIOFS_SECRET_KEY, because every user of this machine can
    /// read the process list.
    #[arg(long, value_name = "KEY")]
    secret_key: Option<String>,
    /// At a mirror with a replica bucket: the address of the source bucket from this machine.
    #[arg(long, value_name = "BUCKET")]
    pub(crate) bucket2: Option<String>,
    /// The source bucket's access key, or set HELIOFS_ACCESS_KEY2. Read-only credentials are
    /// enough.
    #[arg(long, value_name = "KEY")]
    pub(crate) access_key2: Option<String>,
    /// The source bucket's secret key. Prefer HELIOFS_SECRET_KEY2.
    #[arg(long, value_name = "KEY")]
    secret_key2: Option<String>,
    /// What is said of the source region's bucket was saved before, and not typed now.
    #[arg(skip)]
    #[serde(skip)]
    second_is_saved: bool,
    /// The name that `heliofs auth` saved settings under, and what was given besides those.
    #[arg(skip)]
    #[serde(skip)]
    saved_as: Option<Arc<(String, BucketAccess)>>,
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

impl BucketAccess {
    /// The plain values: these flags, else the environment. Saved settings are read again
    /// whenever the result is reloaded.
    pub(crate) fn resolve(&self) -> internal::BucketAccess {
        let (first, second) = self.overrides();
        let mut access = internal::BucketAccess::new(first, second);
        if self.names_second() && !self.second_is_saved {
            access = access.requiring_second();
        }
        let Some(saved_as) = self.saved_as.clone() else {
            return access;
        };
        access.reloading(move || {
            let (name, given) = &*saved_as;
            let saved = saved::find(name)?;
            Ok(saved.map(|saved| given.clone().or(saved.buckets).overrides()))
        })
    }

    /// What is said here of the first bucket, without the environment.
    pub(crate) fn into_first(self) -> BucketOverride {
        let mut first = BucketOverride::default();
        (first.url, first.access_key, first.secret_key) =
            (self.bucket, self.access_key, self.secret_key);
        first
    }

    fn overrides(&self) -> (BucketOverride, BucketOverride) {
        let find = |bucket, access, secret, which: &str| {
            let mut found = BucketOverride::default();
            found.url = given_or(bucket, &format!("HELIOFS_BUCKET{which}"));
            found.access_key = given_or(access, &format!("HELIOFS_ACCESS_KEY{which}"));
            found.secret_key = given_or(secret, &format!("HELIOFS_SECRET_KEY{which}"));
            found
        };
        (
            find(&self.bucket, &self.access_key, &self.secret_key, ""),
            find(&self.bucket2, &self.access_key2, &self.secret_key2, "2"),
        )
    }

    /// See [`internal::BucketAccess::for_one_volume`].
    pub(crate) fn for_one_volume(&self) -> internal::BucketAccess {
        self.resolve().for_one_volume()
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

    /// The credentials on the command line, for a bucket that the command names.
    pub(crate) fn keys(&self) -> Keys {
        Keys::optional(self.access_key.clone(), self.secret_key.clone())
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
