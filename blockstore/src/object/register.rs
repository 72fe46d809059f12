//! [`Register`]: one object that is changed only by whoever has read its last version, by conditional puts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use heliofs_proto::v1::StorageConfig;
use object_store::{PutMode, UpdateVersion};

use super::backend::layout;
use super::requests::{Client, Object, Pending, Put, Requests};
use crate::{StoreError, StoreOptions};

/// Extra time for the test of conditions. It often follows another put, and GCS throttles the
/// second write to an object within a second.
const THROTTLING_ALLOWANCE: Duration = Duration::from_secs(4);

/// A version of the object, as the store calls it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    etag: Option<String>,
    version: Option<String>,
    is_retained: bool,
}

impl Version {
    /// Whether the bucket keeps this version after it is replaced. Always `false` on GCS, whose
    /// responses do not tell.
    pub fn is_retained(&self) -> bool {
        self.is_retained
    }
}

/// How a conditional put went.
#[derive(Clone, Debug)]
pub enum Written {
    /// It took effect; the object's version now.
    Done(Version),
    /// Somebody else was faster: nothing changed.
    Conflict,
}

/// One object of a bucket, below a volume's prefix.
pub struct Register {
    object: Object,
    requests: Requests,
    options: StoreOptions,
    is_gcs: bool,
    /// The server has failed to match the ETag that it had just returned. Ceph RGW and DigitalOcean
    /// Spaces compare `If-Match` with the ETag without its quotes.
    strips_quotes: AtomicBool,
}

impl Register {
    /// The object `name` below `volume_name`. Sends nothing; each request has `timeout`.
    /// A read, write or removal ends within twice that time, including its retries.
    ///
    /// Errors: `Invalid`, also for stores that have no conditional puts (`file`).
    pub fn open(
        config: &StorageConfig,
        volume_name: &str,
        name: &str,
        timeout: Duration,
    ) -> Result<Self, StoreError> {
        let shards = layout::shards(config)?;
        let [config] = shards.as_slice() else {
            return Err(StoreError::Invalid(
                "a fence store cannot have shards: specify one bucket".to_owned(),
            ));
        };
        if config.storage == "file" {
            return Err(StoreError::Invalid(
                "a directory does not support conditional puts: specify a bucket".to_owned(),
            ));
        }
        let options = StoreOptions {
            deadline: timeout.saturating_mul(2),
            attempt_timeout: timeout,
            memory_cache_bytes: 0,
            ..StoreOptions::default()
        };
        let client = Client::open(config, &options)?;
        let prefix = client.backend().prefix.clone();
        Ok(Self {
            object: client.object(prefix.join(volume_name).join(name)),
            requests: Requests::unmetered(&options),
            options,
            is_gcs: config.storage == layout::GCS,
            strips_quotes: AtomicBool::new(false),
        })
    }

    /// The object's key.
    pub fn key(&self) -> &str {
        self.object.path.as_ref()
    }

    /// What it holds; `None`: nobody has put it.
    ///
    /// Errors: any but `NotFound` and `AlreadyExists`; `Retry` may succeed next time.
    pub async fn read(&self) -> Result<Option<(Bytes, Version)>, StoreError> {
        self.within(self.options.deadline, "get", async move {
            let found = self.requests.find(&self.object).await?;
            Ok(found.map(|it| (it.bytes, self.version(it.meta.e_tag, it.meta.version))))
        })
        .await
    }

    /// Puts it if it is at `over`; `None`: if it does not exist. The bytes must differ from those of
    /// every other write, because they identify this one after a lost response.
    ///
    /// Errors: as [`Register::read`]; after `Retry` it may or may not have taken effect. `Invalid`: the store has no conditional
    /// puts.
    pub async fn write(&self, bytes: Bytes, over: Option<&Version>) -> Result<Written, StoreError> {
        let written = self.write_once(bytes.clone(), over).await?;
        if matches!(written, Written::Conflict) && self.learns_to_strip_quotes(over).await? {
            return self.write_once(bytes, over).await;
        }
        Ok(written)
    }

    /// Whether the conflict of a put `over` a version was none, because that version is still there.
    /// Other servers are never sent an ETag without quotes: they might ignore the condition.
    async fn learns_to_strip_quotes(&self, over: Option<&Version>) -> Result<bool, StoreError> {
        let quoted = over.and_then(|it| it.etag.as_deref());
        let quoted = quoted.filter(|it| it.starts_with('"'));
        if quoted.is_none() || self.is_gcs || self.strips_quotes() {
            return Ok(false);
        }
        let is_unchanged =
            (self.read().await?).is_some_and(|(_, now)| now.etag.as_deref() == quoted);
        self.strips_quotes.fetch_or(is_unchanged, Ordering::Relaxed);
        Ok(is_unchanged)
    }

    /// Whether the server has turned out to need ETags without quotes. Earlier releases cannot use it.
    #[doc(hidden)]
    pub fn strips_quotes(&self) -> bool {
        self.strips_quotes.load(Ordering::Relaxed)
    }

    fn condition(&self, over: &Version) -> PutMode {
        let etag = over.etag.as_deref().map(|etag| match self.strips_quotes() {
            true => etag.trim_matches('"'),
            false => etag,
        });
        PutMode::Update(UpdateVersion {
            e_tag: etag.map(str::to_owned),
            version: over.version.clone(),
        })
    }

    async fn write_once(
        &self,
        bytes: Bytes,
        over: Option<&Version>,
    ) -> Result<Written, StoreError> {
        let mode = over.map_or(PutMode::Create, |it| self.condition(it));
        self.within(self.options.deadline, "put", async move {
            let stored = self.requests.put_if(&self.object, bytes, mode).await?;
            let version = stored.map(|it| self.version(it.e_tag, it.version));
            Ok(version.map_or(Written::Conflict, Written::Done))
        })
        .await
    }

    /// Removes it; it may be gone already.
    ///
    /// Errors: as [`Register::read`].
    pub async fn remove(&self) -> Result<(), StoreError> {
        let deleted = self.requests.delete(&self.object);
        self.within(self.options.deadline, "delete", deleted).await
    }

    /// Whether the store keeps its word: a put over a version that never was must change nothing.
    ///
    /// Errors: `Invalid` when it does not; else as [`Register::read`].
    pub async fn check_conditions(&self, now: &Bytes) -> Result<(), StoreError> {
        let never = Version {
            etag: Some("\"00000000000000000000000000000000\"".to_owned()),
            // GCS compares generations instead of ETags, and 0 would mean "absent".
            version: Some("1".to_owned()),
            is_retained: false,
        };
        self.expect_conflict(now, &never).await
    }

    /// Checks that the store can be a fence store: a put over the current version must succeed, and
    /// one over the previous version must fail. It overwrites the object, which nobody else may use.
    ///
    /// Errors: `Invalid` when it cannot; else as [`Register::read`].
    #[doc(hidden)]
    pub async fn qualify(&self) -> Result<(), StoreError> {
        let content = || Bytes::from(format!("{:016x}\n", rand::random::<u64>()));
        let mut versions = Vec::from_iter(self.read().await?.map(|it| it.1));
        while versions.len() < 2 {
            match self.write(content(), versions.last()).await? {
                Written::Done(version) => versions.push(version),
                Written::Conflict => {
                    return Err(StoreError::Invalid(format!(
                        "the server of `{}` rejects a conditional put (If-Match) although its \
                         condition holds, so it cannot be used for fencing",
                        self.key()
                    )));
                }
            }
        }
        self.expect_conflict(&content(), &versions[0]).await
    }

    async fn expect_conflict(&self, now: &Bytes, stale: &Version) -> Result<(), StoreError> {
        let never = self.condition(stale);
        let options = StoreOptions {
            deadline: self.options.deadline.saturating_add(THROTTLING_ALLOWANCE),
            ..self.options.clone()
        };
        self.within(options.deadline, "put", async move {
            let (requests, how) = (Requests::unmetered(&options), Put::Exactly(never));
            match requests.put(&self.object, now.clone().into(), &how).await {
                Err(StoreError::AlreadyExists { .. } | StoreError::NotFound { .. }) => Ok(()),
                Err(error) => Err(error),
                Ok(_) => Err(StoreError::Invalid(format!(
                    "the server of `{}` ignores conditional puts (If-Match), so it cannot be used \
                     for fencing",
                    self.key()
                ))),
            }
        })
        .await
    }

    fn version(&self, etag: Option<String>, version: Option<String>) -> Version {
        // S3 says `null` while versioning is suspended, and GCS gives every object a generation.
        let has_id = !matches!(version.as_deref(), None | Some("" | "null"));
        Version {
            etag,
            version,
            is_retained: has_id && !self.is_gcs,
        }
    }

    /// Ends `call` after `limit` even if a response still trickles in, because a lease does not
    /// wait. Every temporary failure becomes `Retry`.
    fn within<'a, T>(
        &'a self,
        limit: Duration,
        operation: &'static str,
        call: impl Future<Output = Result<T, StoreError>> + Send + 'a,
    ) -> Pending<'a, T> {
        Box::pin(async move {
            let detail = match tokio::time::timeout(limit, call).await {
                Ok(Err(StoreError::Unavailable { detail, .. })) => detail,
                Ok(outcome) => return outcome,
                Err(_) => "the request timed out".to_owned(),
            };
            Err(StoreError::Retry {
                operation,
                key: self.key().to_owned(),
                detail,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(storage: &str, bucket: &str) -> StorageConfig {
        StorageConfig {
            storage: storage.to_owned(),
            bucket: bucket.to_owned(),
            ..StorageConfig::default()
        }
    }

    #[tokio::test]
    async fn of_two_writers_who_read_the_same_one_wins() {
        let timeout = Duration::from_secs(1);
        let config = config("memory", "register-tests");
        let register = Register::open(&config, "abc", "marker", timeout).unwrap();
        assert!(register.read().await.unwrap().is_none());
        let first = register.write("one".into(), None).await.unwrap();
        let Written::Done(first) = first else {
            panic!("{first:?}")
        };
        let again = register.write("two".into(), None).await.unwrap();
        assert!(matches!(again, Written::Conflict));
        let second = register.write("two".into(), Some(&first)).await.unwrap();
        assert!(matches!(second, Written::Done(_)));
        let late = register.write("three".into(), Some(&first)).await.unwrap();
        assert!(matches!(late, Written::Conflict));
        let (bytes, version) = register.read().await.unwrap().unwrap();
        assert_eq!(bytes, "two");
        let Written::Done(second) = second else {
            unreachable!()
        };
        assert_eq!(version, second);
        register.remove().await.unwrap();
        register.remove().await.unwrap();
        assert!(register.read().await.unwrap().is_none());
        let over = register.write("late".into(), Some(&second)).await.unwrap();
        assert!(matches!(over, Written::Conflict), "it came back: {over:?}");
    }

    #[test]
    fn a_directory_fences_nothing() {
        let config = config("file", "/tmp");
        let opened = Register::open(&config, "abc", "marker", Duration::from_secs(1));
        assert!(matches!(opened, Err(StoreError::Invalid(_))));
    }
}
