//! The clock that stamps commands.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// When this process's clock began to run faster, and how much.
static FASTER: OnceLock<(Duration, u32)> = OnceLock::new();

/// Makes stamps of this process advance `speed` times as fast as time, from now on: what waits for hours (deletion grace, trash)
/// can be tested in minutes. For tests. The first call counts.
pub fn hasten_stamps(speed: u32) {
    FASTER.get_or_init(|| (since_1970(), speed));
}

/// How far [`clock`] advances while `elapsed` passes.
#[doc(hidden)]
pub fn advance_in(elapsed: Duration) -> Duration {
    elapsed * FASTER.get().map_or(1, |(_, speed)| *speed)
}

fn since_1970() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Time since 1970 by this node's clock.
pub fn clock() -> Duration {
    let now = since_1970();
    match FASTER.get() {
        Some((begin, speed)) => *begin + now.saturating_sub(*begin) * *speed,
        None => now,
    }
}

/// Nanoseconds since 1970 by this node's clock.
pub fn now() -> i64 {
    i64::try_from(clock().as_nanos()).unwrap_or(i64::MAX)
}
