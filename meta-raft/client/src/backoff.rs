//! Decides how long a client pauses before it tries a node again.

use std::time::Duration;

/// A random time between half of `mean` and one and a half times `mean`, so that clients that
/// failed together do not return together.
pub(crate) fn jitter(mean: Duration) -> Duration {
    mean.mul_f64(rand::random_range(0.5..1.5))
}

/// The pause between two attempts of a search that has lasted for `searched`.
///
/// It is 10 ms at first, because a leader whose process died has a successor after 25 ms, and 50 ms
/// while the timers may elect one. It then grows, so that a long outage does not end in a storm.
pub(crate) fn pause(searched: Duration) -> Duration {
    let least = (searched / 4).clamp(Duration::from_millis(10), Duration::from_millis(50));
    jitter((searched / 40).clamp(least, Duration::from_secs(1)))
}

/// How long an unreachable node is skipped while another one is said to lead. This doubles the
/// time searched, so a dead leader gets few attempts while its successor is busy.
pub(crate) fn rest(searched: Duration) -> Duration {
    jitter(searched.min(Duration::from_millis(500)))
}

/// How long a session stays with a silent leader that has no successor. By default it reconnects
/// after at most 9 seconds without a frame, before the leader would revoke its delegations.
pub(crate) fn silence_max(session_timeout: Duration) -> Duration {
    session_timeout / 6 + jitter(session_timeout / 20)
}
