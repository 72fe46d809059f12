//! A nearby copy of the bucket that reads try first.
//!
//! A segment's name means the same bytes in every region, so a replica that lags causes only a
//! miss. The store never writes to it, and none of its faults is reported as a loss.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::ids::SegmentId;

use super::SegmentStore;
use super::nearby::{Origin, Part};
use super::second::{ask, nobody, patience};
use crate::{Bucket, Kind, StoreError};

/// The pause between two probes of a replica that is down.
const PROBE_EVERY: Duration = Duration::from_secs(1);

type Fetched = Result<(Bytes, Origin), StoreError>;

#[derive(Debug)]
pub(super) struct Replica {
    bucket: Bucket,
    /// Counts hits and misses, to tell a busy replica from one that is down.
    responses: AtomicU64,
    /// Reads skip the replica until a probe succeeds.
    is_down: AtomicBool,
}

impl SegmentStore {
    /// Makes reads try `replica` before the store's buckets. The caller must have checked its
    /// marker, because the pages of another volume with the same ID would pass verification.
    #[doc(hidden)]
    pub fn read_from(&self, replica: Option<Bucket>) {
        let replica = replica.map(|bucket| Replica {
            bucket,
            responses: AtomicU64::new(0),
            is_down: AtomicBool::new(false),
        });
        self.shared.replica.store(replica.map(Arc::new));
    }
}

impl Replica {
    /// Reads unverified bytes, and turns to `stored` if the replica fails or is late.
    pub(super) async fn get_or(
        self: Arc<Self>,
        segment: SegmentId,
        part: &Part,
        stored: BoxFuture<'_, Fetched>,
    ) -> Fetched {
        if self.is_down.load(Ordering::Relaxed) {
            return stored.await;
        }
        let responses = self.responses.load(Ordering::Relaxed);
        let answers = ask(self.get(segment, part), stored, patience(part)).await;
        let was_silent = self.responses.load(Ordering::Relaxed) == responses;
        if was_silent && !self.is_down.swap(true, Ordering::Relaxed) {
            tracing::warn!("the replica bucket does not respond; reading from the source bucket");
            tokio::spawn(probe(Arc::downgrade(&self)));
        }
        match answers {
            (Some(Ok(found)), _) => Ok(found),
            // Only the source can say that an object is gone.
            (_, stored) => stored.unwrap_or_else(|| Err(nobody())),
        }
    }

    async fn get(&self, segment: SegmentId, part: &Part) -> Fetched {
        let found = part.get(&self.bucket, &segment.object_name()).await;
        if found.as_ref().err().map(StoreError::kind) != Some(Kind::Unavailable) {
            self.responses.fetch_add(1, Ordering::Relaxed);
        }
        found.map(|bytes| (bytes, Origin::Replica))
    }
}

/// Finds out when the replica is back, so that no read has to wait for that.
async fn probe(replica: Weak<Replica>) {
    loop {
        tokio::time::sleep(PROBE_EVERY).await;
        let Some(replica) = replica.upgrade() else {
            return;
        };
        if replica.bucket.owner().await.is_ok() {
            tracing::info!("the replica bucket responds again");
            replica.is_down.store(false, Ordering::Relaxed);
            return;
        }
    }
}
