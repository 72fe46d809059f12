//! Checks buckets from this process, and decides what a failed check proves.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blockstore::object::backend::is_sas_token;
use blockstore::object::backend::layout::{self, Layout};
use blockstore::{Bucket, StoreError, StoreOptions};
use chrono::DateTime;
use futures::future::BoxFuture;
use heliofs_proto::lineage::Relation;
use heliofs_proto::v1::bucket_check::{Outcome, Role};
use heliofs_proto::v1::{BucketCheck, StorageConfig};
use meta_client::health::BUCKET_CHECKS_WITHIN;
use meta_server::buckets::{Check, Wanted};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::text;
use crate::volume::lookup;

/// `heliofs status` waits this long for a store that is down.
const REQUEST_WITHIN: Duration = Duration::from_secs(3);

/// A node without a route to a bucket would otherwise delay every `heliofs status`.
const UNKNOWN_REUSE: Duration = Duration::from_secs(20);

/// Each check opens a connection of its own.
const CHECKS_AT_ONCE: usize = 64;

/// The error codes of S3, GCS and Azure for a bucket that does not exist.
const NO_BUCKET: [&str; 3] = ["NoSuchBucket", "ContainerNotFound", "ContainerBeingDeleted"];

/// Their codes for credentials that work from no host.
const BAD_CREDENTIALS: [&str; 4] = [
    "InvalidAccessKeyId",
    "SignatureDoesNotMatch",
    "ExpiredToken",
    "AuthenticationFailed",
];

/// Remembers the latest check of each bucket.
pub struct Checker {
    /// By volume and role. An entry is locked during its check, so that callers share the result.
    latest: Mutex<HashMap<(u32, Role), Entry>>,
    turns: Semaphore,
}

type Entry = Arc<tokio::sync::Mutex<Option<Checked>>>;

struct Checked {
    storage: StorageConfig,
    began: Instant,
    finding: Finding,
}

#[derive(Clone, Default)]
struct Finding {
    outcome: Outcome,
    detail: String,
    /// See [`BucketCheck::expiration`].
    expiration: String,
}

impl From<(Outcome, String)> for Finding {
    fn from((outcome, detail): (Outcome, String)) -> Self {
        Self {
            outcome,
            detail,
            expiration: String::new(),
        }
    }
}

impl Default for Checker {
    fn default() -> Self {
        Self {
            latest: Mutex::default(),
            turns: Semaphore::new(CHECKS_AT_ONCE),
        }
    }
}

impl Check for Checker {
    fn check(&self, wanted: Wanted, age_max: Duration) -> BoxFuture<'_, BucketCheck> {
        Box::pin(async move {
            let checked =
                tokio::time::timeout(BUCKET_CHECKS_WITHIN, self.outcome(&wanted, age_max));
            let late = |_| (Outcome::Unknown, "the check timed out".to_owned()).into();
            let Finding {
                outcome,
                detail,
                expiration,
            } = checked.await.unwrap_or_else(late);
            let storage = wanted.storage;
            let read_only = storage.read_only_credentials.unwrap_or_default();
            BucketCheck {
                volume: wanted.volume.id,
                role: wanted.role.into(),
                bucket: text::redact(&storage.bucket),
                outcome: outcome.into(),
                detail: text::sentence(&detail),
                expiration,
                credentials_expire: expiry(&storage.secret_key).unwrap_or(0),
                read_only_credentials_expire: expiry(&read_only.secret_key).unwrap_or(0),
            }
        })
    }
}

impl Checker {
    async fn outcome(&self, wanted: &Wanted, age_max: Duration) -> Finding {
        let (asked, storage) = (Instant::now(), &wanted.storage);
        let key = (wanted.volume.id, wanted.role);
        let entry = Arc::clone(self.latest.lock().entry(key).or_default());
        let mut latest = entry.lock().await;
        let mut before = Outcome::Unknown;
        if let Some(latest) = latest
            .as_ref()
            .filter(|it| it.storage.bucket == storage.bucket)
        {
            before = latest.finding.outcome;
            let reuse = if before == Outcome::Unknown {
                UNKNOWN_REUSE
            } else {
                age_max
            };
            if latest.storage == *storage && asked.duration_since(latest.began) <= reuse {
                return latest.finding.clone();
            }
        }
        let _turn = self.turns.acquire().await.expect("it is never closed");
        let began = Instant::now();
        let finding = match probe(wanted, before).await {
            Ok(bucket) => Finding {
                outcome: Outcome::Usable,
                detail: String::new(),
                expiration: bucket.announced_expiration().unwrap_or_default(),
            },
            Err(failure) => failure.into(),
        };
        *latest = Some(Checked {
            storage: storage.clone(),
            began,
            finding: finding.clone(),
        });
        finding
    }
}

/// Reads the volume's marker in each shard. `before` is the outcome of the previous check.
async fn probe(wanted: &Wanted, before: Outcome) -> Result<Bucket, (Outcome, String)> {
    let (storage, prefix) = (
        wanted.storage.clone(),
        lookup::prefix(&wanted.volume).to_owned(),
    );
    // Opening reads certificates, or a directory that may be on a network file system.
    let opened = tokio::task::spawn_blocking(move || open(&storage, &prefix, before)).await;
    let bucket = opened.map_err(|error| (Outcome::Unknown, error.to_string()))??;
    let storage = &wanted.storage;
    match bucket.check_owner().await {
        Ok(()) => {}
        // A rebuilt region has inherited it with its objects.
        Err(StoreError::AlreadyExists { .. })
            if wanted.role == Role::Second && holds_the_volume(&bucket).await => {}
        // The marker says that the volume has moved, or that this is another shard.
        Err(StoreError::Invalid(why)) => return Err((Outcome::Lost, why)),
        Err(error) => return Err((judge(&error, storage, before), error.to_string())),
    }
    // Test writes cost money and leave versions behind, so they need a reason.
    let is_written = wanted.volume.mirror.is_none() && !storage.write_withheld;
    if !is_written || !wanted.doubts_writes && before != Outcome::Unwritable {
        return Ok(bucket);
    }
    match bucket.check_writes().await {
        // Uploads work with credentials that may not delete.
        Ok(())
        | Err(StoreError::Denied {
            operation: "delete",
            ..
        }) => Ok(bucket),
        Err(StoreError::Denied { .. }) if !uses_stored_credentials(storage) => Ok(bucket),
        Err(error) => Err((Outcome::Unwritable, error.to_string())),
    }
}

async fn holds_the_volume(bucket: &Bucket) -> bool {
    let owner = bucket.owner().await;
    matches!(owner, Ok(Some(owner)) if Relation::of(&owner, bucket.uuid()) == Relation::Data)
}

fn open(
    storage: &StorageConfig,
    prefix: &str,
    before: Outcome,
) -> Result<Bucket, (Outcome, String)> {
    if layout::lacks_directory(storage) {
        // Only the clients need to have the directory.
        let outcome = if before == Outcome::Unknown {
            Outcome::Unknown
        } else {
            Outcome::Lost
        };
        return Err((outcome, "the directory does not exist".to_owned()));
    }
    let options = StoreOptions {
        deadline: REQUEST_WITHIN,
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    Bucket::open(storage, prefix, &options)
        .map_err(|error| (judge(&error, storage, before), error.to_string()))
}

/// Otherwise this process has an identity of its own, which says nothing about the clients'.
fn uses_stored_credentials(storage: &StorageConfig) -> bool {
    !storage.secret_key.is_empty() && Layout::of(&storage.storage).service != layout::FILE
}

/// Whether a failed read of a volume's marker proves that the bucket does not hold the volume.
pub(crate) fn proves_loss(error: &StoreError) -> bool {
    matches!(
        error,
        StoreError::NotFound { .. } | StoreError::AlreadyExists { .. }
    ) || has_code(error, &NO_BUCKET)
}

fn has_code(error: &StoreError, codes: &[&str]) -> bool {
    matches!(error, StoreError::Denied { detail, .. } if codes.iter().any(|it| detail.contains(it)))
}

/// A host that has never reached a bucket may lack a route, or a policy may exclude its address.
fn judge(error: &StoreError, storage: &StorageConfig, before: Outcome) -> Outcome {
    match error {
        _ if proves_loss(error) => Outcome::Lost,
        _ if uses_stored_credentials(storage) && has_code(error, &BAD_CREDENTIALS) => {
            Outcome::Rejected
        }
        _ if before == Outcome::Unknown => Outcome::Unknown,
        StoreError::Denied { .. } if uses_stored_credentials(storage) => Outcome::Rejected,
        _ => Outcome::Unreachable,
    }
}

/// When a secret key expires, in Unix seconds. Only Azure's SAS tokens say so.
fn expiry(secret: &str) -> Option<u64> {
    let mut parameters = secret.trim().trim_start_matches('?').split('&');
    let time = parameters.find_map(|it| it.strip_prefix("se="));
    let time = time.filter(|_| is_sas_token(secret))?.to_uppercase();
    let mut time = time
        .replace("%3A", ":")
        .replace("%2B", "+")
        .replace('Z', "+00:00");
    // The seconds, or the whole time of day, may be left out.
    if !time.contains('T') {
        time += "T00:00+00:00";
    }
    let parsed = DateTime::parse_from_rfc3339(&time)
        .or_else(|_| DateTime::parse_from_str(&time, "%Y-%m-%dT%H:%M%:z"));
    Some(parsed.ok()?.timestamp().max(1).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sas_token_tells_its_expiry_in_each_of_azures_formats() {
        for time in [
            "2030-01-01",
            "2030-01-01T00:00Z",
            "2030-01-01T00%3a00%3A00Z",
            "2030-01-01T01:00:00.0000000%2B01:00",
        ] {
            assert_eq!(
                expiry(&format!("?se={time}&sig=x")),
                Some(1_893_456_000),
                "{time}"
            );
        }
        for secret in ["", "se=2030-01-01", "si=policy&sig=x", "se=soon&sig=x"] {
            assert_eq!(expiry(secret), None, "{secret}");
        }
    }

    #[test]
    fn a_denial_proves_nothing_on_a_host_that_has_never_reached_the_bucket() {
        let storage = StorageConfig {
            storage: "s3".to_owned(),
            secret_key: "secret".to_owned(),
            ..StorageConfig::default()
        };
        let judged = |code: &str, before| {
            let error = StoreError::Denied {
                operation: "get",
                key: String::new(),
                detail: code.to_owned(),
            };
            judge(&error, &storage, before)
        };
        assert_eq!(judged("ExpiredToken", Outcome::Unknown), Outcome::Rejected);
        assert_eq!(judged("NoSuchBucket", Outcome::Unknown), Outcome::Lost);
        assert_eq!(judged("AccessDenied", Outcome::Unknown), Outcome::Unknown);
        assert_eq!(judged("AccessDenied", Outcome::Usable), Outcome::Rejected);
    }
}
