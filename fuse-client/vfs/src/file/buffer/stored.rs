//! A segment that this mount has stored and not named yet. If all of it is overwritten, cut off or removed before a commit names
//! it, nobody else will ever know of it: the mount deletes it, instead of leaving it to gc.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use blockstore::FrameNumber;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1;
use tokio::sync::mpsc::UnboundedSender;

use crate::errno::Errno;

/// An upload's result: the segment and its frames, in the order of the batch, each with its [`Frame::lead`].
///
/// [`Frame::lead`]: crate::file::buffer::pieces::Frame::lead
pub type Uploaded = Result<(Arc<Stored>, Vec<(FrameNumber, u32)>), Errno>;

/// Shared by the batches that lie in the segment.
#[derive(Debug)]
pub struct Stored {
    record: v1::Segment,
    /// By how many commits.
    named: AtomicUsize,
    abandoned: UnboundedSender<SegmentId>,
}

impl Stored {
    /// The segment of `record` was stored; it is told to `abandoned` when it is dropped without ever having been named.
    pub fn new(record: v1::Segment, abandoned: UnboundedSender<SegmentId>) -> Self {
        Self {
            record,
            named: AtomicUsize::new(0),
            abandoned,
        }
    }

    /// Its id.
    pub fn id(&self) -> u64 {
        self.record.id
    }

    /// For a commit that is about to be proposed: from here on the cluster may know the segment, whatever it answers.
    pub fn name(&self) -> v1::Segment {
        self.named.fetch_add(1, Ordering::AcqRel);
        self.record
    }

    /// A commit that named it was refused, and will never take effect.
    pub fn refused(&self) {
        self.named.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        if *self.named.get_mut() == 0 {
            // When nobody listens the mount has ended, and gc finds it once the session is over.
            let _unheard = self.abandoned.send(SegmentId(self.record.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_what_was_never_named_is_abandoned_and_only_by_the_last_holder() {
        let (sender, mut abandoned) = tokio::sync::mpsc::unbounded_channel();
        let stored = |id| {
            let record = v1::Segment {
                id,
                ..v1::Segment::default()
            };
            Arc::new(Stored::new(record, sender.clone()))
        };
        let (first, second) = (stored(1), stored(2));
        let other = Arc::clone(&first);
        drop(first);
        assert!(abandoned.try_recv().is_err());
        assert_eq!(second.name().id, 2);
        assert_eq!(second.name().id, 2);
        second.refused();
        drop(second);
        drop(other);
        assert_eq!(abandoned.try_recv(), Ok(SegmentId(1)));
        assert!(abandoned.try_recv().is_err());
    }
}
