//! [`Turns`]: runs the operations on one volume one after the other.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::status::{Outcome, internal};

#[derive(Default)]
pub(crate) struct Turns(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl Turns {
    /// Runs `work` once no other work has `key`. Work that has begun runs to its end even if the
    /// caller times out, so that a retry finds a large clone finished instead of starting it again.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        key: &str,
        work: impl Future<Output = Outcome<T>> + Send + 'static,
    ) -> Outcome<T> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let entry = locks.entry(key.to_owned()).or_default();
            let lock = entry.upgrade().unwrap_or_default();
            *entry = Arc::downgrade(&lock);
            lock
        };
        let turn = lock.lock_owned().await;
        let key = key.to_owned();
        let task = tokio::spawn(async move {
            let outcome = work.await;
            drop(turn);
            outcome.inspect_err(|status| {
                let (code, why) = (status.code(), status.message());
                tracing::warn!(volume = key, ?code, why, "a call failed");
            })
        });
        task.await.map_err(internal("complete the call"))?
    }
}
