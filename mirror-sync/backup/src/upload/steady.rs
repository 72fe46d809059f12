//! A clock for retention that a wrong system time cannot move forward. This is pure.

use std::time::{Duration, Instant};

/// A step of the system time up to this many nanoseconds is believed at once.
const STEP_MAX: i64 = 60_000_000_000;

/// Follows the system time, but believes a jump forward only after a whole retention period. Until
/// then, what was retained before the jump expires as it would have without it.
#[derive(Clone, Copy, Debug)]
pub(super) struct SteadyClock {
    /// The last time that was believed, and when that was.
    believed: (i64, Instant),
    doubted_since: Option<Instant>,
}

impl SteadyClock {
    /// `known` is a time that has certainly passed at `at`, in nanoseconds since 1970.
    pub(super) fn new(known: i64, at: Instant) -> Self {
        Self {
            believed: (known, at),
            doubted_since: None,
        }
    }

    /// The time to expire by, if the system time at `at` is `system`.
    pub(super) fn read(&mut self, system: i64, at: Instant, retention: Duration) -> i64 {
        let elapsed = i64::try_from((at - self.believed.1).as_nanos()).unwrap_or(i64::MAX);
        let steady = self.believed.0.saturating_add(elapsed);
        let has_jumped = system > steady.saturating_add(STEP_MAX);
        if has_jumped && at - *self.doubted_since.get_or_insert(at) < retention {
            return steady;
        }
        *self = Self::new(system, at);
        system
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn a_jump_forward_is_believed_only_after_the_retention_period() {
        let (start, retention) = (Instant::now(), Duration::from_secs(1000));
        let mut clock = SteadyClock::new(0, start);
        let mut read = |elapsed: u64, system: i64| {
            let at = start + Duration::from_secs(elapsed);
            clock.read(system * SECOND, at, retention) / SECOND
        };
        assert_eq!(read(10, 12), 12);
        assert_eq!(read(20, 90_020), 22);
        // The clock was corrected, so the next jump starts a new period.
        assert_eq!(read(900, 902), 902);
        assert_eq!(read(1100, 91_100), 1102);
        assert_eq!(read(2099, 92_099), 2101);
        assert_eq!(read(2100, 92_100), 92_100);
        assert_eq!(read(2110, 50), 50);
    }
}
