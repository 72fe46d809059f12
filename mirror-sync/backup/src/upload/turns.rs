//! Limits how many checkpoints or verifications run at once, fairly between volumes.
//!
//! Volumes of a similar size share a queue, so a small one never waits for a large one. Letting all
//! of them advance in slices would keep a snapshot or a replica of each on the disk at once.

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::error::{Error, Result};

/// The compressed sizes at which the second and the third queue begin. They are those of about a
/// million and of 30 million files.
const BOUNDS: [u64; 2] = [32 << 20, 1 << 30];

pub(super) struct Turns([Semaphore; 3]);

impl Turns {
    /// The queue of the smallest jobs runs `small` at a time, and each other queue runs one.
    pub(super) fn new(small: usize) -> Self {
        Self([small, 1, 1].map(Semaphore::new))
    }

    /// Waits for the earlier jobs of about this many bytes.
    pub(super) async fn take(&self, bytes: u64) -> Result<SemaphorePermit<'_>> {
        let queue = BOUNDS.partition_point(|bound| *bound <= bytes);
        self.0[queue].acquire().await.map_err(Error::local)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_small_volume_does_not_wait_for_large_ones_which_take_turns() {
        let turns = Turns::new(1);
        let first = turns.take(1 << 40).now_or_never().unwrap();
        let mut second = Box::pin(turns.take(1 << 40));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(turns.take(1000).now_or_never().is_some());
        drop(first);
        assert!(turns.take(1 << 40).now_or_never().is_none());
        assert!(second.now_or_never().is_some());
    }
}
