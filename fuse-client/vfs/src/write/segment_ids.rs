//! Ids for new segments, taken from the cluster in ranges so that an upload doesn't wait for a round trip.
//!
//! Until a command names a new segment, only its uploader knows of it. The uploads are therefore
//! tracked here too, so that a client that stops can wait for them.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1;
use meta_client::{ClientError, Session};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Ids per request; what is unused when the mount ends is never used again, which 48 bits can afford.
const RANGE: u32 = 1024;

/// See the module.
#[derive(Debug, Default)]
pub struct SegmentIds {
    unused: tokio::sync::Mutex<Range<u64>>,
    retired: AtomicBool,
    /// Has a token for each upload whose segment is not yet named, handed on or abandoned. It is
    /// closed when the client stops.
    pub(crate) uploads: TaskTracker,
}

impl SegmentIds {
    /// An id that nobody else has.
    pub async fn next(&self, session: &Session) -> Result<SegmentId, ClientError> {
        let mut unused = self.unused.lock().await;
        loop {
            if self.retired.swap(false, Ordering::AcqRel) {
                *unused = 0..0;
            }
            if let Some(id) = unused.next() {
                return Ok(SegmentId(id));
            }
            let op = v1::command::Op::SegmentsAllocate(v1::SegmentsAllocate { count: RANGE });
            let reply = session.mutate(v1::Caller::default(), op).await?;
            *unused = reply.value..reply.value + u64::from(RANGE);
        }
    }

    /// The token for an upload that nobody waits for. `None`: the client is stopping.
    pub(crate) fn optional_upload(&self) -> Option<TaskTrackerToken> {
        // In this order, so that the client waits for every token that is returned.
        let token = self.uploads.token();
        (!self.uploads.is_closed()).then_some(token)
    }

    /// Gives up the current range, and one that is being requested, without waiting for that request.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// The ranges were closed: ids of them are refused.
    pub async fn discard(&self) {
        *self.unused.lock().await = 0..0;
    }
}
