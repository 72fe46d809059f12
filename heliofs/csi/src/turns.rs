//! [`Turns`]: runs the operations on one volume one after the other.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::RwLock;

use crate::status::{Outcome, internal};

#[derive(Default)]
pub(crate) struct Turns(Mutex<HashMap<String, Weak<RwLock<()>>>>);

impl Turns {
    /// Runs `work` once no other work has `key`. Work that has begun runs to its end even if the
    /// caller times out, so that a retry finds a large clone finished instead of starting it again.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        key: &str,
        work: impl Future<Output = Outcome<T>> + Send + 'static,
    ) -> Outcome<T> {
        self.run_reading(key, None, work).await
    }

    fn lock_of(&self, key: &str) -> Arc<RwLock<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let entry = locks.entry(key.to_owned()).or_default();
        let lock = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&lock);
        lock
    }

    /// Like [`Turns::run`], for work that also reads `source`. Other work may read it at the same
    /// time, but work on `source` itself waits.
    pub(crate) async fn run_reading<T: Send + 'static>(
        &self,
        key: &str,
        source: Option<&str>,
        work: impl Future<Output = Outcome<T>> + Send + 'static,
    ) -> Outcome<T> {
        // Locks are taken in the order of their keys, so that two calls cannot wait for each other.
        let mut reading = None;
        if let Some(source) = source.filter(|it| *it < key) {
            reading = Some(self.lock_of(source).read_owned().await);
        }
        let turn = self.lock_of(key).write_owned().await;
        if let Some(source) = source.filter(|it| *it > key) {
            reading = Some(self.lock_of(source).read_owned().await);
        }
        let key = key.to_owned();
        let task = tokio::spawn(async move {
            let outcome = work.await;
            drop((turn, reading));
            outcome.inspect_err(|status| {
                let (code, why) = (status.code(), status.message());
                tracing::warn!(volume = key, ?code, why, "a call failed");
            })
        });
        task.await.map_err(internal("complete the call"))?
    }
}
