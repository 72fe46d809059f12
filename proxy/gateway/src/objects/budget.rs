//! The memory that all uploads and downloads share.
//!
//! A request leases a whole buffer before it fills it, and waits for another one only while those
//! that it has are being emptied. So requests cannot deadlock. A request whose client is slow gives
//! its lease back when others wait, and what cannot be given back is limited to a part of the budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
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

/// How long a request waits in a queue for memory that does not move. SDKs give up on a stalled
/// socket at about this time.
const STANDSTILL_MAX: Duration = Duration::from_secs(60);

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
    waiting: AtomicUsize,
    /// Counts grants, by which those who wait see that the queue moves.
    granted: AtomicUsize,
}

/// Counts a request as waiting, also if it is cancelled.
struct Waiting<'a>(&'a AtomicUsize);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Pool {
    fn new(bytes: u64) -> Self {
        let kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX);
        Self {
            free: Arc::new(Semaphore::new(kib as usize)),
            kib,
            waiting: AtomicUsize::new(0),
            granted: AtomicUsize::new(0),
        }
    }

    /// A buffer that is larger than the pool must still get its turn.
    fn fit(&self, bytes: u64) -> u32 {
        u32::try_from(bytes.div_ceil(1024)).map_or(self.kib, |it| it.min(self.kib))
    }

    async fn take(&self, kib: u32) -> OwnedSemaphorePermit {
        let taken = Arc::clone(&self.free).acquire_many_owned(kib.min(self.kib));
        let mut taken = std::pin::pin!(taken);
        let taken = match futures::poll!(&mut taken) {
            Poll::Ready(taken) => taken,
            Poll::Pending => {
                self.waiting.fetch_add(1, Ordering::Relaxed);
                let _waiting = Waiting(&self.waiting);
                taken.await
            }
        };
        self.granted.fetch_add(1, Ordering::Relaxed);
        taken.expect("nobody closes the semaphore")
    }

    /// Errors: `Busy` if the queue stands still for `patience`.
    async fn take_within(
        &self,
        kib: u32,
        patience: Duration,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let mut taken = std::pin::pin!(self.take(kib));
        loop {
            let granted = self.granted.load(Ordering::Relaxed);
            match tokio::time::timeout(patience, &mut taken).await {
                Ok(taken) => return Ok(taken),
                Err(_) if self.granted.load(Ordering::Relaxed) != granted => {}
                Err(_) => return Err(Error::Busy),
            }
        }
    }

    fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }
}

/// See the module.
pub(super) struct Budget {
    shared: Pool,
    /// Lets small requests pass the queue of large ones.
    small: Pool,
    /// Keeps documents out of the queue of slow uploads.
    documents: Pool,
    /// The half of `shared` that leases may have which cannot be given back early.
    firm: Pool,
    standstill_max: Duration,
}

impl Budget {
    pub(super) fn new(bytes: u64) -> Self {
        let eighth = bytes.max(BYTES_MIN) / 8;
        Self {
            shared: Pool::new(6 * eighth),
            small: Pool::new(eighth),
            documents: Pool::new(eighth),
            firm: Pool::new(3 * eighth),
            standstill_max: STANDSTILL_MAX,
        }
    }

    /// Whether a request waits for memory that any lease could give back.
    pub(super) fn is_contended(&self) -> bool {
        self.shared.is_contended()
    }

    /// Whether a request waits for memory that a firm lease could give back.
    pub(super) fn is_firm_contended(&self) -> bool {
        self.shared.is_contended() || self.firm.is_contended()
    }

    /// Whether more than a quarter is in use. Only below that may a lease follow its bytes into a
    /// connection's queue, from where it cannot be taken back.
    pub(super) fn is_tight(&self) -> bool {
        self.shared.free.available_permits() < self.shared.kib as usize / 4 * 3
    }

    /// A lease whose holder gives it back after [`PATIENCE`] if others wait. Errors: `Busy`.
    pub(super) async fn lease(&self, bytes: u64) -> Result<Lease, Error> {
        let kib = self.firm.fit(bytes);
        let permit = tokio::select! {
            biased;
            permit = self.shared.take_within(kib, self.standstill_max) => permit?,
            // Twice the size, since the bytes of a small upload may be encoded.
            permit = self.small.take(kib), if bytes <= 2 * SMALL_BYTES => permit,
        };
        Ok(Lease {
            _permit: permit,
            _firm: None,
        })
    }

    /// A lease whose holder needs it until its client has filled the buffer. That can take minutes,
    /// but holders must keep up a minimum rate while others wait, so their queue needs no timeout.
    ///
    /// Errors: `Busy`.
    pub(super) async fn lease_firmly(&self, bytes: u64) -> Result<Lease, Error> {
        let kib = self.firm.fit(bytes);
        let firm = self.firm.take(kib).await;
        Ok(Lease {
            _permit: self.shared.take_within(kib, self.standstill_max).await?,
            _firm: Some(firm),
        })
    }

    /// A lease for a body that is parsed as a whole. Errors: `Busy`.
    pub(super) async fn lease_for_document(&self, bytes: u64) -> Result<Lease, Error> {
        let kib = self.documents.fit(bytes);
        Ok(Lease {
            _permit: self.documents.take_within(kib, self.standstill_max).await?,
            _firm: None,
        })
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
        assert!(budget.lease(6 * MIB).now_or_never().is_some());
    }

    #[tokio::test]
    async fn waiting_for_a_firm_lease_neither_times_out_nor_disturbs_others() {
        let budget = Budget {
            standstill_max: Duration::ZERO,
            ..Budget::new(16 * MIB)
        };
        let first = budget.lease_firmly(6 * MIB).await.unwrap();
        let mut second = Box::pin(budget.lease_firmly(6 * MIB));
        assert!(futures::poll!(&mut second).is_pending());
        assert!(budget.is_firm_contended() && !budget.is_contended());
        let _document = budget.lease_for_document(12 * MIB).await.unwrap();
        // A queue with a timeout runs into it meanwhile.
        assert_eq!(
            budget.lease_for_document(MIB).await.unwrap_err(),
            Error::Busy
        );
        assert!(futures::poll!(&mut second).is_pending());
        drop(first);
        second.await.unwrap();
    }
}
