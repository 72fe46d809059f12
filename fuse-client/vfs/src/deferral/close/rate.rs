//! Estimates how many bytes the bucket takes in a second. Callers pass the time in.
//!
//! Small uploads measure latency rather than bandwidth, so each sample is only a lower bound. The
//! estimate is the best recent sample, and falls when an upload is slow or fails.

use std::time::{Duration, Instant};

/// The time within which deferred data must be uploaded.
pub(super) const HORIZON: Duration = Duration::from_secs(1);

/// Bytes per second that are assumed before the first upload.
const INITIAL_RATE: u64 = 1 << 20;

/// An estimate that no sample has confirmed for this long is halved.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// Completed uploads that a sample covers, which is more than run at once.
const COMPLETED_MAX: usize = 64;

#[derive(Clone, Copy, Debug)]
struct Completed {
    began: Instant,
    ended: Instant,
    bytes: u64,
}

/// See the module.
#[derive(Debug)]
pub(super) struct UploadRate {
    /// Bytes per second, as of `measured`.
    rate: u64,
    measured: Instant,
    /// When the running uploads began, oldest first.
    running: Vec<Instant>,
    /// Ordered by their beginning.
    completed: Vec<Completed>,
    last_success: Instant,
}

impl UploadRate {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            rate: INITIAL_RATE,
            measured: now,
            running: Vec::new(),
            completed: Vec::new(),
            last_success: now,
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.running.is_empty()
    }

    /// Bytes per second. It is 0 after a failure and while uploads stall.
    pub(super) fn get(&self, now: Instant) -> u64 {
        match self.running.first() {
            Some(oldest) if now - self.last_success.max(*oldest) > HORIZON => 0,
            _ => self.aged(now),
        }
    }

    fn aged(&self, now: Instant) -> u64 {
        let halvings = (now - self.measured).as_secs() / HALF_LIFE.as_secs();
        (self.rate >> halvings.min(63)).max(self.rate.min(INITIAL_RATE))
    }

    pub(super) fn begin(&mut self, now: Instant) {
        self.running.push(now);
    }

    /// Ends the upload that `began`. `bytes` is `None` if it failed.
    pub(super) fn end(&mut self, began: Instant, now: Instant, bytes: Option<u64>) {
        if let Some(at) = self.running.iter().position(|it| *it == began) {
            self.running.remove(at);
        }
        let Some(bytes) = bytes else {
            self.completed.clear();
            self.rate = 0;
            return;
        };
        self.last_success = now;
        let is_slow = now - began > HORIZON;
        // What preceded a slow upload says nothing about the link any more.
        self.completed
            .retain(|it| now - it.ended < HORIZON || is_slow && it.began >= began);
        if self.completed.len() == COMPLETED_MAX {
            self.completed.remove(0);
        }
        let at = self.completed.partition_point(|it| it.began <= began);
        self.completed.insert(
            at,
            Completed {
                began,
                ended: now,
                bytes,
            },
        );
        let sample = self.sample(now);
        if is_slow || sample >= self.aged(now) {
            (self.rate, self.measured) = (sample, now);
        }
    }

    /// The best rate over any period that ends now, counting only uploads that lie within it.
    fn sample(&self, now: Instant) -> u64 {
        let (mut bytes, mut best) = (0, 0);
        for upload in self.completed.iter().rev() {
            bytes += upload.bytes;
            let period = (now - upload.began).max(Duration::from_millis(1));
            best = best.max((bytes as f64 / period.as_secs_f64()) as u64);
        }
        best
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Runs `count` uploads at once, and returns the estimate afterwards.
    fn upload(
        rate: &mut UploadRate,
        now: &mut Instant,
        count: usize,
        bytes: Option<u64>,
        millis: u64,
    ) -> u64 {
        let began = *now;
        *now += Duration::from_millis(millis);
        (0..count).for_each(|_| rate.begin(began));
        (0..count).for_each(|_| rate.end(began, *now, bytes));
        rate.get(*now)
    }

    #[test]
    fn parallel_uploads_add_up_and_only_slow_ones_lower_the_estimate() {
        let now = &mut Instant::now();
        let rate = &mut UploadRate::new(*now);
        assert_eq!(upload(rate, now, 1, Some(5000), 50), INITIAL_RATE);
        assert_eq!(upload(rate, now, 8, Some(4 * MIB), 125), 256 * MIB);
        assert_eq!(upload(rate, now, 1, Some(5000), 50), 256 * MIB);
        assert_eq!(rate.get(*now + HALF_LIFE * 1000), INITIAL_RATE);
        assert_eq!(upload(rate, now, 1, Some(MIB), 4000), MIB / 4);
    }

    #[test]
    fn the_estimate_is_zero_after_a_failure_and_during_a_stall() {
        let now = &mut Instant::now();
        let rate = &mut UploadRate::new(*now);
        assert_eq!(upload(rate, now, 1, None, 10), 0);
        assert_eq!(upload(rate, now, 1, Some(MIB), 125), 8 * MIB);
        rate.begin(*now);
        assert_eq!(rate.get(*now + HORIZON / 2), 8 * MIB);
        assert_eq!(rate.get(*now + HORIZON * 2), 0);
    }
}
