//! Caches credentials, and replaces them in the background before they expire.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use object_store::Error;
use object_store::client::CredentialProvider;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::{Credential, Failure, Fetch, Fetched, MALFORMED};

/// AWS's metadata service has the next credentials at least five minutes before the expiry.
const REFRESH_AHEAD: Duration = Duration::from_secs(300);

/// This close to the expiry, a request waits for the refresh, because it could arrive too late.
const WAIT_AHEAD: Duration = Duration::from_secs(15);

/// Credentials without an expiry are read again this often, because other programs rotate them.
const REREAD_AFTER: Duration = Duration::from_secs(60);

/// A source is asked at most once in this time, however many requests need credentials.
const PAUSE: Duration = Duration::from_secs(1);

/// This ends the wait for a credential process that hangs.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Times are on the wall clock, which keeps running while the machine is suspended.
struct Cached<T> {
    credential: Arc<T>,
    refresh_at: SystemTime,
    wait_at: Option<SystemTime>,
    expiry: Option<SystemTime>,
}

impl<T> Cached<T> {
    fn new(Fetched { credential, expiry }: Fetched<T>, now: SystemTime) -> Self {
        let before_expiry = |most: Duration, share: u32| {
            let lifetime = expiry?.duration_since(now).unwrap_or_default();
            Some(expiry? - most.min(lifetime / share))
        };
        Self {
            credential,
            refresh_at: before_expiry(REFRESH_AHEAD, 2).unwrap_or(now + REREAD_AFTER),
            wait_at: before_expiry(WAIT_AHEAD, 4),
            expiry,
        }
    }
}

struct State<T> {
    cached: Option<Cached<T>>,
    /// Why the last fetch failed, if it did.
    failure: Option<Failure>,
    /// When the last fetch ended.
    fetched: Option<Instant>,
    /// How many fetches have begun.
    fetches: u64,
}

impl<T: Credential> State<T> {
    fn has(&self, credential: &T) -> bool {
        self.cached
            .as_ref()
            .is_some_and(|it| *it.credential == *credential)
    }

    fn pause_left(&self) -> Duration {
        self.fetched
            .map_or(Duration::ZERO, |at| PAUSE.saturating_sub(at.elapsed()))
    }
}

/// The credentials of `source`, always current. The `Debug` form shows no secret.
pub(in crate::object) struct Refreshing<F: Fetch> {
    source: Arc<F>,
    state: Arc<Mutex<State<F::Credential>>>,
    /// The task that fetches holds this lock.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

impl<F: Fetch> fmt::Debug for Refreshing<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Refreshing").finish_non_exhaustive()
    }
}

impl<F: Fetch> Refreshing<F> {
    pub(in crate::object) fn new(source: F) -> Self {
        Self {
            source: Arc::new(source),
            state: Arc::new(Mutex::new(State {
                cached: None,
                failure: None,
                fetched: None,
                fetches: 0,
            })),
            fetching: Arc::default(),
        }
    }

    /// The cached credentials, whether they are valid or not.
    pub(super) fn current(&self) -> Option<Arc<F::Credential>> {
        let state = self.state.lock();
        state.cached.as_ref().map(|it| Arc::clone(&it.credential))
    }

    /// Replaces credentials that the store has rejected. Returns false if the source has no others.
    pub(super) async fn replace(&self, used: &F::Credential) -> Result<bool, String> {
        let is_current = || self.state.lock().has(used);
        let seen = self.state.lock().fetches;
        // A fetch that began before the rejection may have missed a rotation.
        while is_current() {
            let fetching = Arc::clone(&self.fetching).lock_owned().await;
            if !is_current() {
                break;
            }
            let state = self.state.lock();
            if state.fetches > seen {
                return state
                    .failure
                    .as_ref()
                    .map_or(Ok(false), |it| Err(it.why.clone()));
            }
            drop(state);
            self.spawn_fetch(fetching);
        }
        Ok(true)
    }

    /// Starts a fetch unless one is running or has just ended.
    pub(super) fn start_fetch(&self) {
        let Ok(fetching) = Arc::clone(&self.fetching).try_lock_owned() else {
            return;
        };
        if self.state.lock().pause_left().is_zero() {
            self.spawn_fetch(fetching);
        }
    }

    /// A fetch is a task of its own, because a request may time out before the source responds.
    fn spawn_fetch(&self, fetching: OwnedMutexGuard<()>) {
        let (source, state) = (Arc::clone(&self.source), Arc::clone(&self.state));
        let pause = state.lock().pause_left();
        tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            state.lock().fetches += 1;
            let fetched = match tokio::time::timeout(FETCH_TIMEOUT, source.fetch()).await {
                Ok(Ok(it)) if !it.credential.is_well_formed() => Err(Failure::permanent(MALFORMED)),
                Ok(fetched) => fetched,
                Err(_) => Err(Failure::permanent(
                    "the source of the credentials did not respond",
                )),
            };
            let mut state = state.lock();
            state.fetched = Some(Instant::now());
            match fetched {
                Ok(fetched) => {
                    state.cached = Some(Cached::new(fetched, SystemTime::now()));
                    state.failure = None;
                }
                Err(failure) => {
                    if state.cached.is_some() && state.failure.is_none() {
                        tracing::warn!("cannot refresh the bucket credentials: {}", failure.why);
                    }
                    state.failure = Some(failure);
                }
            }
            drop(fetching);
        });
    }

    async fn at(&self, now: impl Fn() -> SystemTime) -> object_store::Result<Arc<F::Credential>> {
        let is_before = |time: Option<SystemTime>| time.is_none_or(|time| now() < time);
        let usable = match &self.state.lock().cached {
            Some(cached) if now() < cached.refresh_at => return Ok(Arc::clone(&cached.credential)),
            Some(cached) if is_before(cached.wait_at) => Some(Arc::clone(&cached.credential)),
            _ => None,
        };
        self.start_fetch();
        if let Some(credential) = usable {
            return Ok(credential);
        }
        drop(self.fetching.lock().await);
        let state = self.state.lock();
        let retry = |why: &str| Error::Generic {
            store: "credentials",
            source: why.to_owned().into(),
        };
        match (&state.cached, &state.failure) {
            // What the source has just provided is used even if it looks expired. During its own
            // outages AWS extends the credentials of instances, and our clock may be wrong.
            (Some(cached), None) => Ok(Arc::clone(&cached.credential)),
            (Some(cached), _) if is_before(cached.expiry) => Ok(Arc::clone(&cached.credential)),
            // A source that has worked will work again, so the request is retried.
            (Some(_), Some(failure)) => Err(retry(&failure.why)),
            (None, Some(failure)) if failure.is_transient => Err(retry(&failure.why)),
            (None, Some(failure)) => Err(Error::Unauthenticated {
                path: String::new(),
                source: failure.why.clone().into(),
            }),
            (None, None) => Err(retry("the request for credentials was interrupted")),
        }
    }
}

#[async_trait]
impl<F: Fetch> CredentialProvider for Refreshing<F> {
    type Credential = F::Credential;

    async fn get_credential(&self) -> object_store::Result<Arc<F::Credential>> {
        self.at(SystemTime::now).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

    use object_store::gcp::GcpCredential;

    use super::*;
    use crate::Kind;
    use crate::object::fault::as_error;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Takes a second to provide credentials whose key is the number of the call.
    #[derive(Debug, Default)]
    struct Role {
        calls: AtomicU32,
        down: AtomicBool,
        lifetime: Option<Duration>,
    }

    #[async_trait]
    impl Fetch for Role {
        type Credential = GcpCredential;

        async fn fetch(&self) -> Result<Fetched<GcpCredential>, Failure> {
            let key = (self.calls.fetch_add(1, Relaxed) + 1).to_string();
            tokio::time::sleep(Duration::from_secs(1)).await;
            let expiry = self.lifetime.map(|lifetime| SystemTime::now() + lifetime);
            match self.down.load(Relaxed) {
                true => Err(Failure::permanent("the role is down")),
                false => Ok(Fetched {
                    credential: Arc::new(GcpCredential { bearer: key }),
                    expiry,
                }),
            }
        }
    }

    fn role(lifetime: Option<Duration>) -> Refreshing<Role> {
        Refreshing::new(Role {
            lifetime,
            ..Role::default()
        })
    }

    /// The key that a request gets when the wall clock is `later` ahead.
    async fn key(role: &Refreshing<Role>, later: Duration) -> Result<String, Kind> {
        let found = role.at(|| SystemTime::now() + later).await;
        let found = found.map_err(|error| as_error("get", "k", error).kind())?;
        Ok(found.bearer.clone())
    }

    /// Lets a running fetch and the pause after it end, in simulated time.
    async fn settle() {
        tokio::time::sleep(Duration::from_secs(5)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn many_requests_share_one_fetch_which_outlasts_a_request_that_times_out() {
        let role = role(Some(HOUR));
        let first = tokio::time::timeout(Duration::from_millis(10), key(&role, Duration::ZERO));
        assert!(first.await.is_err());
        let keys = futures::future::join_all((0..50).map(|_| key(&role, Duration::ZERO))).await;
        assert!(keys.iter().all(|key| key.as_deref() == Ok("1")));
        settle().await;
        assert_eq!(key(&role, HOUR / 2).await.unwrap(), "1");
        settle().await;
        assert_eq!(role.source.calls.load(Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn credentials_are_replaced_without_delaying_a_request() {
        for (lifetime, later) in [(Some(HOUR), HOUR - REFRESH_AHEAD / 2), (None, HOUR)] {
            let role = role(lifetime);
            key(&role, Duration::ZERO).await.unwrap();
            settle().await;
            assert_eq!(key(&role, later).await.unwrap(), "1");
            settle().await;
            assert_eq!(key(&role, Duration::ZERO).await.unwrap(), "2");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn during_an_outage_credentials_last_until_their_expiry_and_then_requests_are_retried() {
        let role = role(Some(HOUR));
        role.source.down.store(true, Relaxed);
        assert_eq!(key(&role, Duration::ZERO).await, Err(Kind::Denied));
        role.source.down.store(false, Relaxed);
        settle().await;
        assert_eq!(key(&role, Duration::ZERO).await.unwrap(), "2");
        role.source.down.store(true, Relaxed);
        settle().await;
        assert_eq!(key(&role, HOUR - WAIT_AHEAD + PAUSE).await.unwrap(), "2");
        for _ in 0..10 {
            assert_eq!(key(&role, HOUR * 2).await, Err(Kind::Retry));
        }
        assert_eq!(role.source.calls.load(Relaxed), 3);
        role.source.down.store(false, Relaxed);
        settle().await;
        assert_eq!(key(&role, HOUR * 2).await.unwrap(), "4");
    }
}
