//! The memory that all uploads and downloads share.
//!
//! A request leases a whole buffer before it fills it, and waits for another one only while those
//! that it has are being emptied. So requests cannot deadlock. A request whose client is slow gives
//! its lease back when others wait, and what cannot be given back is limited to a part of the budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{Error, SMALL_BYTES};

/// Half of the default `buffer-size`.
pub(super) const DEFAULT_BYTES: u64 = 150 << 20;

/// Less would not hold a segment on its way in and one on its way out.
const BYTES_MIN: u64 = 16 << 20;

/// A request may buffer this much without a lease, which is less than its connection does.
pub(super) const FREE_BYTES: u64 = 64 << 10;

/// How long a client may take to fill or empty a buffer while other requests wait for memory.
pub(super) const PATIENCE: Duration = Duration::from_secs(1);

/// How long a request waits for memory. SDKs give up on a stalled socket at about this time.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Memory that is returned when this is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    _permit: OwnedSemaphorePermit,
    _firm: Option<OwnedSemaphorePermit>,
}

/// A first-come, first-served number of KiB.
struct Pool {
    free: Arc<Semaphore>,
    kib: u32,
}

impl Pool {
    fn new(bytes: u64) -> Self {
        let kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX);
        Self {
            free: Arc::new(Semaphore::new(kib as usize)),
            kib,
        }
    }

    async fn take(&self, kib: u32) -> OwnedSemaphorePermit {
        let taken = Arc::clone(&self.free).acquire_many_owned(kib.min(self.kib));
        taken.await.expect("nobody closes the semaphore")
    }
}

/// See the module.
pub(super) struct Budget {
    shared: Pool,
    /// Lets small requests pass the queue of large ones.
    small: Pool,
    /// The half of `shared` that leases may have which cannot be given back early.
    firm: Pool,
    waiting: AtomicUsize,
}

/// Counts a request as waiting, also if it is cancelled.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Budget {
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = bytes.max(BYTES_MIN);
        let small = bytes / 8;
        Self {
            shared: Pool::new(bytes - small),
            small: Pool::new(small),
            firm: Pool::new((bytes - small) / 2),
            waiting: AtomicUsize::new(0),
        }
    }

    /// Whether a request waits for memory.
    pub(super) fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Whether more than a quarter is in use. Only below that may a lease follow its bytes into a
    /// connection's queue, from where it cannot be taken back.
    pub(super) fn is_tight(&self) -> bool {
        self.shared.free.available_permits() < self.shared.kib as usize / 4 * 3
    }

    /// A lease whose holder gives it back after [`PATIENCE`] if others wait. Errors: `Busy`.
    pub(super) async fn lease(&self, bytes: u64) -> Result<Lease, Error> {
        self.wait(bytes, false).await
    }

    /// A lease whose holder needs it until its client has filled the buffer. Errors: `Busy`.
    pub(super) async fn lease_firmly(&self, bytes: u64) -> Result<Lease, Error> {
        self.wait(bytes, true).await
    }

    async fn wait(&self, bytes: u64, is_firm: bool) -> Result<Lease, Error> {
        // A buffer that is larger than the budget must still get its turn.
        let kib =
            u32::try_from(bytes.div_ceil(1024)).map_or(self.firm.kib, |it| it.min(self.firm.kib));
        // Twice the size, since the bytes of a small upload may be encoded.
        let is_small = !is_firm && bytes <= 2 * SMALL_BYTES;
        let mut lease = std::pin::pin!(async {
            let firm = match is_firm {
                true => Some(self.firm.take(kib).await),
                false => None,
            };
            let permit = tokio::select! {
                biased;
                permit = self.shared.take(kib) => permit,
                permit = self.small.take(kib), if is_small => permit,
            };
            Lease {
                _permit: permit,
                _firm: firm,
            }
        });
        if let std::task::Poll::Ready(lease) = futures::poll!(&mut lease) {
            return Ok(lease);
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(&self.waiting);
        let lease = tokio::time::timeout(WAIT_MAX, lease).await;
        lease.map_err(|_| Error::Busy)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn small_requests_pass_large_ones_that_wait() {
        let budget = Budget::new(16 * MIB);
        let mut held = Vec::new();
        while let Some(lease) = budget.lease(4 * MIB).now_or_never() {
            held.push(lease.unwrap());
        }
        assert_eq!(held.len(), 3);
        assert!(!budget.is_contended(), "a cancelled request still waits");
        let mut large = Box::pin(budget.lease(4 * MIB));
        assert!(futures::poll!(&mut large).is_pending());
        assert!(budget.is_contended() && budget.is_tight());
        assert!(budget.lease(MIB).now_or_never().is_some());
        held.pop();
        large.await.unwrap();
        assert!(!budget.is_contended());
    }

    #[tokio::test]
    async fn firm_leases_leave_half_to_others_however_large_they_are() {
        let budget = Budget::new(16 * MIB);
        let _huge = budget.lease_firmly(1 << 40).await.unwrap();
        let mut second = Box::pin(budget.lease_firmly(MIB));
        assert!(futures::poll!(&mut second).is_pending());
        assert!(budget.lease(7 * MIB).now_or_never().is_some());
    }
}
