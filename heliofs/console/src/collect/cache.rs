//! Results that are fetched only while a page shows them, and at a bounded cost.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_sdk::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// An entry rests this many times as long as its fetch took, so slow ones are repeated rarely.
const REST_FACTOR: u32 = 20;

/// No entry gets older than this many times what its page asks for.
const STRETCH_MAX: u32 = 4;

const REST_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// No fetch occupies its turn for longer.
const FETCH_WITHIN: Duration = Duration::from_secs(90);

const ENTRIES_MAX: usize = 1024;

/// How urgently a page needs an entry.
#[derive(Clone, Copy)]
pub(crate) struct Need {
    /// It is not fetched again before it has this age.
    pub(crate) fresh_for: Duration,
    /// How long the page waits for the first result. A later refresh shows one that takes longer.
    pub(crate) wait: Duration,
    /// No fetch starts while this many of the cache's are running.
    pub(crate) at_once: usize,
}

impl Need {
    /// For the subject of a page.
    pub(crate) fn subject(fresh_for: Duration) -> Self {
        Self {
            fresh_for,
            wait: Duration::from_millis(300),
            at_once: 4,
        }
    }
}

/// The latest result.
pub(crate) struct Cached<V> {
    /// The last success, and when its fetch began.
    pub(crate) value: Option<(std::time::Instant, Arc<V>)>,
    /// Why the last fetch failed, if it did.
    pub(crate) error: Option<Error>,
}

struct Entry<V> {
    latest: Cached<V>,
    /// When the last fetch ended, and how long it took.
    ended: Option<(Instant, Duration)>,
    /// It is closed when the running fetch ends.
    running: Option<watch::Receiver<()>>,
}

impl<V> Entry<V> {
    fn is_due(&self, need: Need) -> bool {
        let is_rested = |(at, took): (Instant, Duration)| {
            let rest = match self.latest.error {
                Some(_) => need.fresh_for.min(REST_AFTER_FAILURE),
                None => need.fresh_for,
            };
            at.elapsed() >= rest.max((took * REST_FACTOR).min(need.fresh_for * STRETCH_MAX))
        };
        self.running.is_none() && self.ended.is_none_or(is_rested)
    }
}

pub(crate) struct Cache<K, V>(Arc<Mutex<HashMap<K, Entry<V>>>>);

impl<K, V> Default for Cache<K, V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K, V> Cache<K, V>
where
    K: Clone + Eq + Hash + Send + Sync + 'static,
    V: Send + Sync + 'static,
{
    /// Returns what is known, and runs `fetch` in the background if that is due. `fetch` is `None`
    /// while the cluster is unreachable.
    pub(crate) async fn get(
        &self,
        key: K,
        need: Need,
        fetch: Option<BoxFuture<'static, Result<V>>>,
    ) -> Cached<V> {
        if let Some(mut first) = self.start(&key, need, fetch)
            && !need.wait.is_zero()
        {
            tokio::select! {
                _ = first.changed() => {}
                () = tokio::time::sleep(need.wait) => {}
            }
        }
        let entries = self.0.lock();
        let latest = entries.get(&key).map(|it| &it.latest);
        Cached {
            value: latest.and_then(|it| it.value.clone()),
            error: latest.and_then(|it| it.error.clone()),
        }
    }

    /// Returns the running fetch if the entry has no result yet.
    fn start(
        &self,
        key: &K,
        need: Need,
        fetch: Option<BoxFuture<'static, Result<V>>>,
    ) -> Option<watch::Receiver<()>> {
        let mut entries = self.0.lock();
        if let Some(fetch) = fetch
            && entries.get(key).is_none_or(|it| it.is_due(need))
            && entries.values().filter(|it| it.running.is_some()).count() < need.at_once
        {
            if entries.len() >= ENTRIES_MAX {
                let idle = entries.iter().filter(|(_, it)| it.running.is_none());
                let oldest = idle.min_by_key(|(_, it)| it.ended)?.0.clone();
                entries.remove(&oldest);
            }
            let (done, running) = watch::channel(());
            let entry = entries.entry(key.clone()).or_insert_with(|| Entry {
                latest: Cached {
                    value: None,
                    error: None,
                },
                ended: None,
                running: None,
            });
            entry.running = Some(running);
            let (entries, key) = (Arc::clone(&self.0), key.clone());
            tokio::spawn(async move {
                let began = Instant::now();
                let result = tokio::time::timeout(FETCH_WITHIN, fetch).await;
                let result = result.unwrap_or_else(|_| Err(Error::new("the request timed out")));
                if let Some(entry) = entries.lock().get_mut(&key) {
                    entry.latest.error = result.as_ref().err().cloned();
                    if let Ok(value) = result {
                        entry.latest.value = Some((began.into_std(), Arc::new(value)));
                    }
                    entry.ended = Some((Instant::now(), began.elapsed()));
                    entry.running = None;
                }
                drop(done);
            });
        }
        let entry = entries.get(key).filter(|it| it.ended.is_none())?;
        entry.running.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn many_refreshes_share_one_fetch_and_only_some_fetches_run_at_once() {
        let (cache, started) = (Cache::<u32, u32>::default(), Arc::new(AtomicU32::new(0)));
        let fetch = |hangs: bool| {
            let started = Arc::clone(&started);
            let fetch = async move {
                started.fetch_add(1, Ordering::Relaxed);
                if hangs {
                    std::future::pending::<()>().await;
                }
                Ok(7)
            };
            Some(fetch.boxed())
        };
        let mut need = Need::subject(Duration::from_secs(3600));
        for _ in 0..10 {
            let cached = cache.get(0, need, fetch(false)).await;
            assert_eq!(*cached.value.unwrap().1, 7);
        }
        assert_eq!(started.swap(0, Ordering::Relaxed), 1);
        need.wait = Duration::from_millis(1);
        for key in (1..10).chain(1..10) {
            assert!(cache.get(key, need, fetch(true)).await.value.is_none());
        }
        assert_eq!(started.load(Ordering::Relaxed) as usize, need.at_once);
    }
}
