//! The segments that reads have needed from another region, for a replica that copies on demand.

use std::collections::BTreeSet;

use heliofs_proto::ids::SegmentId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Segments that the leader has not heard of yet. None is ever dropped, because no background copy
/// would make up for it.
#[derive(Debug, Default)]
pub struct Demand {
    segments: Mutex<BTreeSet<u64>>,
    added: Notify,
}

impl Demand {
    /// Notes that a read has needed the segment.
    pub fn add(&self, segment: SegmentId) {
        self.segments.lock().insert(segment.0);
        self.added.notify_one();
    }

    /// Completes once a segment has been added since the last call.
    pub async fn added(&self) {
        self.added.notified().await;
    }

    /// The segments, which stay until they are [removed](Self::remove).
    pub fn segments(&self) -> Vec<u64> {
        self.segments.lock().iter().copied().collect()
    }

    /// Forgets segments that were reported.
    pub fn remove(&self, reported: &[u64]) {
        let mut segments = self.segments.lock();
        for segment in reported {
            segments.remove(segment);
        }
    }
}
