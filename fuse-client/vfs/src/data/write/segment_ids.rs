//! Ids for new segments, taken from the cluster in ranges so that an upload doesn't wait for a round trip.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1;
use meta_client::{ClientError, Session};

/// Ids per request; what is unused when the mount ends is never used again, which 48 bits can afford.
const RANGE: u32 = 1024;

/// See the module.
#[derive(Debug, Default)]
pub struct SegmentIds {
    unused: tokio::sync::Mutex<Range<u64>>,
    retired: AtomicBool,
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

    /// Gives up the current range, and one that is being requested, without waiting for that request.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// The ranges were closed: ids of them are refused.
    pub async fn discard(&self) {
        *self.unused.lock().await = 0..0;
    }
}
