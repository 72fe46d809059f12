//! How many requests a link takes at once. Over a slow one few: more would be in each other's way until all of them time out.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Before anything is known of the link.
const FIRST: usize = 2;

/// A request that took no longer shows that there is room for another one beside it; one that took longer than [`SLOW`], that there are
/// too many. An object of 4 MiB is on its way for so long at 1.3 and at 0.7 MiB/s.
const QUICK: Duration = Duration::from_secs(3);
const SLOW: Duration = Duration::from_secs(6);

/// Only a request of at least this size shows how much bandwidth is to spare.
const TELLING_BYTES: u64 = 1 << 20;

/// Lanes that one such request opens at most.
const OPENED_MAX: u128 = 7;

/// Turns of requests.
pub(super) struct Lanes {
    pub(super) turns: Semaphore,
    open: AtomicUsize,
    max: usize,
}

/// A request is under way.
pub(super) struct Turn<'a> {
    lanes: &'a Lanes,
    permit: Option<SemaphorePermit<'a>>,
    since: Instant,
    bytes: u64,
}

impl Lanes {
    /// At most `max` at once.
    pub(super) fn new(max: usize) -> Self {
        let first = FIRST.min(max);
        Self {
            turns: Semaphore::new(first),
            open: AtomicUsize::new(first),
            max,
        }
    }

    /// A request of `bytes` begins whose turn it is.
    pub(super) fn begin<'a>(&'a self, permit: SemaphorePermit<'a>, bytes: u64) -> Turn<'a> {
        Turn {
            lanes: self,
            permit: Some(permit),
            since: Instant::now(),
            bytes,
        }
    }

    /// Opens or closes a lane, within the bounds.
    fn change(&self, by: isize) -> bool {
        let changed = |open: usize| {
            let open = open.checked_add_signed(by)?;
            (1..=self.max).contains(&open).then_some(open)
        };
        let (set, fetch) = (Ordering::Relaxed, Ordering::Relaxed);
        self.open.try_update(set, fetch, changed).is_ok()
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let took = self.since.elapsed();
        if took > SLOW && self.lanes.change(-1) {
            if let Some(permit) = self.permit.take() {
                permit.forget();
            }
        } else if took < QUICK && self.lanes.turns.available_permits() == 0 {
            // Others wait. Even if the link is full, n times the requests take only n times as long.
            let spare = (QUICK.as_millis() / took.as_millis().max(1)).saturating_sub(1);
            let wanted = match self.bytes >= TELLING_BYTES {
                true => spare.clamp(1, OPENED_MAX),
                false => 1,
            };
            let opened = (0..wanted).take_while(|_| self.lanes.change(1)).count();
            self.lanes.turns.add_permits(opened);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn all_at_once(lanes: &Lanes, each: Duration) {
        let mut turns = Vec::new();
        while let Ok(permit) = lanes.turns.try_acquire() {
            turns.push(lanes.begin(permit, 0));
        }
        tokio::time::sleep(each).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_upload_opens_as_many_lanes_as_its_speed_justifies() {
        for (millis, open) in [(100, 9), (1000, 4), (2500, 3)] {
            let lanes = Lanes::new(64);
            let other = lanes.turns.try_acquire().unwrap();
            let turn = lanes.begin(lanes.turns.try_acquire().unwrap(), 4 << 20);
            tokio::time::sleep(Duration::from_millis(millis)).await;
            drop((turn, other));
            assert_eq!(lanes.turns.available_permits(), open);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quick_link_takes_more_at_once_and_a_slow_one_less() {
        let lanes = Lanes::new(20);
        let open = || lanes.turns.available_permits();
        assert_eq!(open(), FIRST);
        for _ in 0..30 {
            all_at_once(&lanes, Duration::from_millis(50)).await;
        }
        assert_eq!(open(), 20);
        all_at_once(&lanes, Duration::from_secs(4)).await;
        assert_eq!(open(), 20);
        for _ in 0..3 {
            all_at_once(&lanes, Duration::from_secs(20)).await;
        }
        assert_eq!(open(), 1);
        all_at_once(&lanes, Duration::from_secs(1)).await;
        assert_eq!(open(), 2);
    }
}
