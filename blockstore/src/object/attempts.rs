//! [`Patience`]: how long and how often a request is tried again.

use std::future::Future;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::time::Instant;

use super::flow::{Flow, UnderWay};
use crate::metrics::Metrics;
use crate::{Kind, StoreError, StoreOptions};

/// A request may take this much longer per byte, if nothing tells whether any of them moves: a link of 1 MiB/s is slow, not dead.
const ALLOWANCE_BYTES_PER_SECOND: u64 = 1 << 20;

/// First pause between attempts; doubled each time, with jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Longest pause: a store that comes back is noticed within it.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// How often a request is looked at.
const LOOK: Duration = Duration::from_secs(1);

/// As long as the attempts before this one move something, the deadline is put off: over a slow link, too, one lost answer is no error.
const DEADLINE_KEPT_FROM: u32 = 3;

/// Times of `StoreOptions`, as far as nothing moves.
#[derive(Clone, Debug)]
pub(super) struct Patience {
    /// A request fails for good after it.
    pub(super) deadline: Duration,
    /// An attempt is given up after it.
    pub(super) attempt_timeout: Duration,
    /// As far as the backend tells of it.
    pub(super) under_way: UnderWay,
}

impl Patience {
    pub(super) fn new(options: &StoreOptions) -> Self {
        Self {
            deadline: options.deadline,
            attempt_timeout: options.attempt_timeout,
            under_way: UnderWay::default(),
        }
    }

    /// Waits for an attempt until `until`, and as long as it moves anything. What is in buffers by then gets as much time again as all
    /// of it took. `None`: it is given up. Second part: how long it has moved something.
    async fn wait<T>(
        &self,
        flow: &Flow,
        (mut until, allowance): (Instant, Duration),
        attempt: impl Future<Output = T>,
    ) -> (Option<T>, Duration) {
        let begin = Instant::now();
        let (mut seen, mut took) = (flow.so_far(), Duration::ZERO);
        let mut attempt = std::pin::pin!(flow.of(attempt));
        loop {
            tokio::select! {
                done = &mut attempt => return (Some(done), took),
                () = tokio::time::sleep_until(until.min(Instant::now() + LOOK)) => {}
            }
            let now = Instant::now();
            if flow.so_far() != seen {
                (seen, took) = (flow.so_far(), now - begin);
                until = now + self.attempt_timeout + allowance + took;
            } else if now >= until {
                return (None, took);
            }
        }
    }

    /// Runs `attempt` until it succeeds, fails for good, or the deadline passes while nothing moves. `bytes`: how much it moves.
    pub(super) async fn attempts<T, F, Fut>(
        &self,
        metrics: &Metrics,
        operation: &'static str,
        key: &str,
        bytes: u64,
        mut attempt: F,
    ) -> Result<T, StoreError>
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<T, StoreError>>,
    {
        let allowance = Duration::from_secs(bytes / ALLOWANCE_BYTES_PER_SECOND);
        let begin = Instant::now();
        let mut end = begin + self.deadline + allowance;
        let (flow, _ends) = Flow::begin(&self.under_way);
        let mut pauses = ExponentialBuilder::default()
            .with_min_delay(BACKOFF_MIN)
            .with_max_delay(BACKOFF_MAX)
            .with_jitter()
            // Without a seed, backon uses a constant, and all clients retry at the same moments.
            .with_jitter_seed(rand::random())
            .without_max_times()
            .build();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let until = end.min(Instant::now() + self.attempt_timeout + allowance);
            let (outcome, took) = self.wait(&flow, (until, allowance), attempt()).await;
            let detail = match outcome {
                Some(Ok(value)) => return Ok(value),
                Some(Err(StoreError::Retry { detail, .. })) => detail,
                Some(Err(error)) => {
                    // A missing or present object is an answer, not a failure.
                    if !matches!(error.kind(), Kind::NotFound | Kind::AlreadyExists) {
                        tracing::warn!(operation, key, %error, "the object store rejected a request");
                        metrics.failures.inc();
                    }
                    return Err(error);
                }
                None => "the request timed out".to_owned(),
            };
            if attempts < DEADLINE_KEPT_FROM {
                end += took;
            }
            let pause = pauses.next().unwrap_or(BACKOFF_MAX);
            if Instant::now() + pause >= end {
                metrics.failures.inc();
                tracing::warn!(
                    operation,
                    key,
                    attempts,
                    detail,
                    "the object store is unavailable"
                );
                return Err(StoreError::Unavailable {
                    operation,
                    key: key.to_owned(),
                    waited: begin.elapsed(),
                    attempts,
                    detail,
                });
            }
            metrics.retries.inc();
            tracing::debug!(operation, key, attempts, detail, "retrying a request");
            tokio::time::sleep(pause).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patience() -> Patience {
        Patience::new(&StoreOptions::default())
    }

    async fn put<Fut: Future<Output = Result<(), StoreError>>>(
        attempt: impl FnMut() -> Fut,
    ) -> Result<(), StoreError> {
        let metrics = Metrics::new("test", None);
        patience()
            .attempts(&metrics, "put", "key", 4 << 20, attempt)
            .await
    }

    /// Moves something every second, `seconds` long.
    async fn slowly(seconds: u32) {
        for _ in 0..seconds {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Flow::passed_for_this_task(1000);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_that_moves_is_waited_for() {
        let stored = put(|| async {
            slowly(300).await;
            // What is in buffers.
            tokio::time::sleep(Duration::from_secs(200)).await;
            Ok(())
        });
        stored.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_stands_still_is_given_up() {
        let begin = Instant::now();
        let failed = put(|| async {
            slowly(5).await;
            std::future::pending().await
        });
        assert_eq!(failed.await.unwrap_err().kind(), Kind::Unavailable);
        assert!(
            begin.elapsed() < Duration::from_secs(90),
            "{:?}",
            begin.elapsed()
        );
        let begin = Instant::now();
        let failed = put(std::future::pending);
        assert_eq!(failed.await.unwrap_err().kind(), Kind::Unavailable);
        assert!(
            begin.elapsed() <= Duration::from_secs(35),
            "{:?}",
            begin.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_takes_everything_and_fails_is_not_tried_for_ever() {
        let mut attempts = 0;
        let failed = put(|| {
            attempts += 1;
            async {
                slowly(60).await;
                Err(StoreError::Retry {
                    operation: "put",
                    key: "key".to_owned(),
                    detail: "503".to_owned(),
                })
            }
        });
        assert_eq!(failed.await.unwrap_err().kind(), Kind::Unavailable);
        assert_eq!(attempts, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_fail_together_are_retried_at_different_times() {
        let retries = async || {
            let (begin, mut times) = (Instant::now(), Vec::new());
            let failed = put(|| {
                times.push(begin.elapsed());
                std::future::ready(Err(StoreError::Retry {
                    operation: "put",
                    key: "key".to_owned(),
                    detail: "503".to_owned(),
                }))
            });
            assert_eq!(failed.await.unwrap_err().kind(), Kind::Unavailable);
            times
        };
        let (first, second) = tokio::join!(retries(), retries());
        assert_ne!(first, second);
    }
}
