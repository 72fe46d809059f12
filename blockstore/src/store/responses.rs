//! Bounds the memory of the downloads that readers wait for. Read-ahead has a budget of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The semaphore counts in this unit.
const UNIT_BYTES: u64 = 4096;

/// The budget lets a few whole segments be in flight, however small the memory tier is.
const BYTES_MIN: u64 = 16 << 20;

/// A connection's receive buffer grows with the response, up to about this size.
const RECEIVE_BYTES_MAX: u64 = 512 << 10;

/// If no share has changed hands for this long, the holders are waiting for a source that is down
/// and use little memory. They must not hold up reads from a cache, a proxy or another bucket.
const STALL: Duration = Duration::from_secs(2);

/// The budget of one store.
#[derive(Debug)]
pub(super) struct Responses {
    units: Arc<Semaphore>,
    units_max: u32,
    bytes: AtomicU64,
    last_taken: Mutex<Instant>,
}

/// A share of the budget, which is returned on drop.
#[derive(Debug)]
pub(super) struct Share {
    budget: Arc<Responses>,
    permit: OwnedSemaphorePermit,
}

impl Responses {
    /// A third of `memory_bytes`. A store without a memory tier has no budget to keep.
    pub(super) fn new(memory_bytes: u64) -> Arc<Self> {
        let units = (memory_bytes / 3).max(BYTES_MIN) / UNIT_BYTES;
        let units = u32::try_from(units).ok().filter(|_| memory_bytes > 0);
        let units_max = units.unwrap_or(u32::MAX);
        Arc::new(Self {
            units: Arc::new(Semaphore::new(units_max as usize)),
            units_max,
            bytes: AtomicU64::new(0),
            last_taken: Mutex::new(Instant::now()),
        })
    }

    /// The memory that is taken now.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether a response of `bytes` would get its memory at once.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        self.units.available_permits() >= self.units_for(bytes) as usize
    }

    fn units_for(&self, bytes: u64) -> u32 {
        let units = (bytes + bytes.min(RECEIVE_BYTES_MAX)).div_ceil(UNIT_BYTES);
        units.min(self.units_max.into()) as u32
    }

    fn share(self: &Arc<Self>, permit: OwnedSemaphorePermit) -> Share {
        let budget = Arc::clone(self);
        let share = Share { budget, permit };
        self.bytes.fetch_add(share.bytes(), Ordering::Relaxed);
        share
    }

    /// Waits for the memory of a response of `bytes`. Returns `None` if the budget has stalled.
    pub(super) async fn take(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        let permits = Arc::clone(&self.units).acquire_many_owned(self.units_for(bytes));
        let mut permits = std::pin::pin!(permits);
        loop {
            let last = *self.last_taken.lock();
            if let Ok(permit) = tokio::time::timeout_at(last + STALL, &mut permits).await {
                *self.last_taken.lock() = Instant::now();
                return Some(self.share(permit.expect("the semaphore is never closed")));
            }
            if *self.last_taken.lock() == last {
                return None;
            }
        }
    }

    /// Takes memory for bytes that nobody waits for, if it is free.
    pub(super) fn try_take(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        let permits = Arc::clone(&self.units).try_acquire_many_owned(self.units_for(bytes));
        Some(self.share(permits.ok()?))
    }
}

impl Share {
    fn bytes(&self) -> u64 {
        self.permit.num_permits() as u64 * UNIT_BYTES
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.bytes.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn downloads_that_are_stuck_delay_the_others_only_once() {
        let (budget, began) = (Responses::new(1), Instant::now());
        let stuck = budget.take(BYTES_MIN).await.unwrap();
        for _ in 0..10 {
            assert!(budget.take(1).await.is_none());
        }
        assert!((STALL..2 * STALL).contains(&began.elapsed()));
        drop(stuck);
        assert!(budget.take(1).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_queue_that_moves_keeps_to_the_budget() {
        let budget = Responses::new(1);
        let download = async || {
            let _share = budget.take(BYTES_MIN).await.unwrap();
            tokio::time::sleep(STALL / 2).await;
        };
        futures::future::join_all((0..10).map(|_| download())).await;
        assert_eq!(budget.bytes(), 0);
    }
}
