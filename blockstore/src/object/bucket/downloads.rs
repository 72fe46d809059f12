//! [`Downloads`]: reads a volume's objects within its limits of concurrency and bandwidth.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use object_store::GetRange;
use tokio::sync::Semaphore;

use super::reach::Named;
use crate::object::rate::RateLimit;
use crate::object::requests::{Requests, Target};
use crate::{StoreError, StoreOptions};

pub(super) struct Downloads {
    requests: Arc<Requests>,
    turns: Semaphore,
    limit: Option<Arc<RateLimit>>,
}

impl Downloads {
    pub(super) fn new(requests: &Arc<Requests>, options: &StoreOptions) -> Self {
        let own = || RateLimit::new(options.download_bytes_per_second).map(Arc::new);
        Self {
            requests: Arc::clone(requests),
            turns: Semaphore::new(options.downloads_max.max(1)),
            limit: options.download_budget.clone().or_else(own),
        }
    }

    /// Reads about `length` bytes. A range that begins after the object's end has none.
    pub(super) async fn get(
        &self,
        object: Named<'_>,
        range: Option<GetRange>,
        length: u64,
    ) -> Result<Bytes, StoreError> {
        let _turn = self
            .requests
            .turn("get", &object.key(), &self.turns)
            .await?;
        if let Some(limit) = &self.limit {
            // Only the response tells the length, so this waits for what earlier reads have used.
            limit.admit(0).await;
        }
        let found = self.requests.get(&object, range, length).await?;
        let bytes = found.map(|found| found.bytes).unwrap_or_default();
        if let Some(limit) = &self.limit {
            limit.charge(bytes.len() as u64);
        }
        Ok(bytes)
    }

    pub(super) async fn stream(
        &self,
        object: Named<'_>,
        range: Range<u64>,
        take: &(dyn Fn(u64, Bytes) + Send + Sync),
    ) -> Result<(), StoreError> {
        let _turn = self
            .requests
            .turn("get", &object.key(), &self.turns)
            .await?;
        self.requests.stream(&object, range, take).await
    }
}
