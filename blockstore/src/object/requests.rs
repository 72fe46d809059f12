//! The request layer. Every user of a bucket sends its requests through [`Requests`].
//!
//! Single attempts are private to this module, so no caller can send one without a deadline. The
//! operations return boxed futures, which keeps their code out of the crates that call them.

mod client;
mod multipart;
mod pages;
mod reads;
pub(super) mod slashes;
#[cfg(test)]
mod tests;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::v1::StorageConfig;
use object_store::path::Path;
use tokio::sync::{Semaphore, SemaphorePermit};

pub(super) use self::client::{Client, Object, Target};
pub use self::multipart::{Part, Upload};
pub(super) use self::pages::Cursor;
pub(super) use self::writes::Put;
use super::attempts::Patience;
use super::fault::as_error;
use crate::metrics::Metrics;
use crate::{StoreError, StoreOptions};

/// An operation on a bucket that is in progress.
pub(super) type Pending<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// Hides the type of a public operation's future, so that its callers' futures stay small.
pub(super) fn boxed<'a, T>(
    operation: impl Future<Output = Result<T, StoreError>> + Send + 'a,
) -> Pending<'a, T> {
    Box::pin(operation)
}

/// The deadlines, the retry policy and the measurements of one user of a bucket.
pub(super) struct Requests {
    patience: Patience,
    hedge_after: Option<Duration>,
    pub(super) metrics: Arc<Metrics>,
}

impl std::fmt::Debug for Requests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.patience.fmt(f)
    }
}

impl Requests {
    pub(super) fn new(options: &StoreOptions, metrics: Arc<Metrics>) -> Self {
        Self {
            patience: Patience::new(options),
            hedge_after: options.hedge_after,
            metrics,
        }
    }

    /// For a user whose metrics are not exported.
    pub(super) fn unmetered(options: &StoreOptions) -> Self {
        Self::new(options, Arc::new(Metrics::new("", None)))
    }

    /// The bytes of finished uploads, and those sent so far of the uploads in progress.
    pub(super) fn taken_bytes(&self) -> u64 {
        self.metrics.put_bytes.get() + self.patience.under_way.bytes()
    }

    /// Waits for one of `turns` for as long as the requests ahead make progress.
    pub(super) async fn turn<'a>(
        &self,
        operation: &'static str,
        key: &str,
        turns: &'a Semaphore,
    ) -> Result<SemaphorePermit<'a>, StoreError> {
        let mut turn = std::pin::pin!(turns.acquire());
        let moved = || self.taken_bytes() + self.metrics.get_bytes.get();
        let mut before = moved();
        loop {
            match tokio::time::timeout(self.patience.deadline, &mut turn).await {
                Ok(permit) => return Ok(permit.expect("nobody closes this semaphore")),
                Err(_) if moved() > before => before = moved(),
                Err(_) => {
                    self.metrics.failures.inc();
                    return Err(StoreError::Unavailable {
                        operation,
                        key: key.to_owned(),
                        waited: self.patience.deadline,
                        attempts: 0,
                        detail: "earlier requests are still waiting for the object store"
                            .to_owned(),
                    });
                }
            }
        }
    }

    /// Repeats `attempt`, which transfers about `bytes`, while it fails with `Retry` or stalls.
    fn run<'a, T, F>(
        &'a self,
        operation: &'static str,
        key: String,
        bytes: u64,
        mut attempt: impl FnMut() -> F + Send + 'a,
    ) -> Pending<'a, T>
    where
        T: Send + 'a,
        F: Future<Output = Result<T, StoreError>> + Send + 'a,
    {
        Box::pin(async move {
            // Requests with the same result share one copy of the retry loop.
            let attempt: &mut (dyn FnMut() -> Pending<'a, T> + Send) = &mut || boxed(attempt());
            self.patience
                .attempts(&self.metrics, operation, &key, bytes, attempt)
                .await
        })
    }
}

/// The failure of one attempt.
fn temporary(operation: &'static str, key: impl AsRef<str>, detail: &str) -> StoreError {
    StoreError::Retry {
        operation,
        key: key.as_ref().to_owned(),
        detail: detail.to_owned(),
    }
}

/// The outcome of a removal, for which a missing object is no error. `true` if the store removed it.
fn removed(outcome: Result<(), StoreError>) -> Result<bool, StoreError> {
    match outcome {
        Err(StoreError::NotFound { .. }) => Ok(false),
        other => other.map(|()| true),
    }
}

/// Runs an operation on the bucket itself, such as its creation. `attempt` sends one request.
pub(super) async fn on_bucket<T, F>(
    operation: &'static str,
    bucket: &str,
    options: &StoreOptions,
    attempt: impl Fn() -> F + Send + Sync,
) -> Result<T, StoreError>
where
    T: Send,
    F: Future<Output = object_store::Result<T>> + Send,
{
    let once = || {
        let outcome = attempt();
        async move { outcome.await.map_err(|it| as_error(operation, bucket, it)) }
    };
    let requests = Requests::unmetered(options);
    requests.run(operation, bucket.to_owned(), 0, once).await
}

/// The names directly below the bucket that `config` names, which must not be sharded. Each volume
/// has one.
///
/// Errors: `Denied`, `Unavailable`, `Invalid`.
pub async fn prefixes(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<Vec<String>, StoreError> {
    boxed(async move {
        let client = Client::open(config, options)?;
        let cursor = Cursor::below(client.backend().prefix.as_ref()).delimited();
        let listed = Requests::unmetered(options).list(&client, cursor).await?;
        let names = listed.directories.iter().filter_map(Path::filename);
        Ok(names.map(str::to_owned).collect())
    })
    .await
}
