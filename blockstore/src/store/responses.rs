//! Bounds the memory of the downloads that readers wait for. Read-ahead has a budget of its own.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::StoreError;
use crate::object::Bucket;

/// The semaphore counts in this unit.
const UNIT_BYTES: u64 = 4096;

/// The budget lets a few whole segments be in flight, however small the memory tier is.
const BYTES_MIN: u64 = 16 << 20;

/// A connection's receive buffer grows with the response, up to about this size.
const RECEIVE_BYTES_MAX: u64 = 512 << 10;

/// The budget of one store.
#[derive(Debug)]
pub(super) struct Responses {
    units: Semaphore,
    units_max: u32,
    bytes: AtomicU64,
}

/// A share of the budget, which is returned on drop.
pub(super) struct Share<'a> {
    budget: &'a Responses,
    permit: SemaphorePermit<'a>,
}

impl Responses {
    /// A third of `memory_bytes`. A store without a memory tier has no budget to keep.
    pub(super) fn new(memory_bytes: u64) -> Self {
        let units = (memory_bytes / 3).max(BYTES_MIN) / UNIT_BYTES;
        let units = u32::try_from(units).ok().filter(|_| memory_bytes > 0);
        let units_max = units.unwrap_or(u32::MAX);
        Self {
            units: Semaphore::new(units_max as usize),
            units_max,
            bytes: AtomicU64::new(0),
        }
    }

    /// The memory that is taken now.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn units_for(&self, bytes: u64) -> u32 {
        let units = (bytes + bytes.min(RECEIVE_BYTES_MAX)).div_ceil(UNIT_BYTES);
        units.min(self.units_max.into()) as u32
    }

    fn share<'a>(&'a self, permit: SemaphorePermit<'a>) -> Share<'a> {
        let share = Share {
            budget: self,
            permit,
        };
        self.bytes.fetch_add(share.bytes(), Ordering::Relaxed);
        share
    }

    /// Waits for the memory of a response of `bytes`, for as long as the bucket makes progress.
    pub(super) async fn take(
        &self,
        bucket: &Bucket,
        key: &str,
        bytes: u64,
    ) -> Result<Share<'_>, StoreError> {
        let permits = self.units.acquire_many(self.units_for(bytes));
        Ok(self.share(bucket.await_turn("get", key, permits).await?))
    }

    /// Takes memory for bytes that nobody waits for, if it is free.
    pub(super) fn try_take(&self, bytes: u64) -> Option<Share<'_>> {
        let permits = self.units.try_acquire_many(self.units_for(bytes));
        Some(self.share(permits.ok()?))
    }
}

impl Share<'_> {
    fn bytes(&self) -> u64 {
        self.permit.num_permits() as u64 * UNIT_BYTES
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.budget.bytes.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}
