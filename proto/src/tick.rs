//! Lets the periodic tasks of a process wake together, so that an idle one wakes rarely.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// The periods of idle tasks should be multiples of this.
pub const TICK: Duration = Duration::from_millis(250);

static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Sleeps until the next multiple of `period`, which counts from the same moment for all tasks.
/// That is at most `period` away, so it is no way to wait for a minimum time.
pub fn next_tick(period: Duration) -> Sleep {
    let (origin, now) = (*ORIGIN, Instant::now());
    let past = now.saturating_duration_since(origin).as_nanos() % period.as_nanos().max(1);
    tokio::time::sleep_until(now + (period - Duration::from_nanos(past as u64)))
}

/// Like a [`tokio::time::Interval`] whose ticks after the first one are those of [`next_tick`].
pub struct Ticks {
    period: Duration,
    due: Instant,
}

impl Ticks {
    /// The first tick is due at once.
    pub fn new(period: Duration) -> Self {
        let due = Instant::now();
        Self { period, due }
    }

    /// Waits for the next tick. A cancelled call loses none, and missed ones are not made up for.
    pub async fn tick(&mut self) {
        tokio::time::sleep_until(self.due).await;
        self.due = next_tick(self.period).deadline();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_that_began_at_different_times_wake_at_the_same_moment() {
        const HOUR: Duration = Duration::from_secs(3600);
        let first = next_tick(HOUR).deadline();
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert_eq!(next_tick(HOUR).deadline(), first);
        assert_eq!(next_tick(2 * HOUR).deadline(), first + HOUR);
    }
}
