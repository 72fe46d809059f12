//! The time of a write: this machine's clock, or the server's when the two disagree.
//!
//! A write's modification time is chosen here and clamped by the server to its own clock when the data is committed. If our
//! clock were ahead, a file's time would go back at the commit; if it were behind, a file could be older than it was before.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

/// Beyond this difference the server's clock is used.
const SKEW_MAX: i64 = 100_000_000;

/// A time that is this far ahead of the leader's is from a clock that has been corrected since. The
/// margin covers the volume's own lead, and frames that arrive late.
const AHEAD_MAX: i64 = 2 * heliofs_proto::limits::TIME_AHEAD_MAX;

/// See the module.
#[derive(Debug, Default)]
pub struct Clock {
    seen: Mutex<Option<Seen>>,
}

#[derive(Clone, Copy, Debug)]
struct Seen {
    /// A time that the server's clock had certainly reached at a moment of ours.
    at: Instant,
    time: i64,
    /// What this machine's clock said then.
    local: i64,
    /// The latest time that it was seen to give.
    newest: i64,
    /// It was about at `time` then, and not only past it.
    exact: bool,
}

impl Seen {
    /// What the server's clock has certainly reached.
    fn reached(&self, now: Instant) -> i64 {
        self.time
            .saturating_add(nanos(now.saturating_duration_since(self.at)))
    }

    /// As [`Seen::exact`], now that this machine's clock says `local`. Not if that went on by more than the time that was counted: it
    /// was set, or the machine slept, and what the server's clock did meanwhile is not known.
    fn is_exact(&self, now: Instant, local: i64) -> bool {
        let counted = nanos(now.saturating_duration_since(self.at));
        self.exact && local.saturating_sub(self.local).saturating_sub(counted) <= SKEW_MAX
    }
}

/// Nanoseconds since 1970 as this machine tells.
fn local_nanos() -> i64 {
    match SystemTime::now().duration_since(UNIX_EPOCH) {
        Ok(since) => nanos(since),
        Err(before) => -nanos(before.duration()),
    }
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

impl Clock {
    /// The server stamped something with `time` (its ctime, nanoseconds since 1970), however long ago.
    pub fn saw(&self, time: i64) {
        self.learn(time, false);
    }

    /// The server stamped something with `time` less than `ago` ago.
    pub fn saw_now(&self, time: i64, ago: Duration) {
        self.learn(time, nanos(ago) < SKEW_MAX);
    }

    /// The leader's clock has reached `time`, and is not much further.
    pub(crate) fn follow(&self, time: i64) {
        let is_wrong =
            |seen: &mut Seen| seen.reached(Instant::now()).saturating_sub(time) > AHEAD_MAX;
        self.seen.lock().take_if(is_wrong);
        self.learn(time, false);
    }

    fn learn(&self, time: i64, exact: bool) {
        let (now, local) = (Instant::now(), local_nanos());
        let mut seen = self.seen.lock();
        let was_exact = seen.is_some_and(|known| known.is_exact(now, local));
        *seen = Some(match *seen {
            Some(known) if time <= known.reached(now) && (was_exact || !exact) => Seen {
                newest: known.newest.max(time),
                ..known
            },
            known => Seen {
                at: now,
                time,
                local,
                newest: known.map_or(time, |known| known.newest.max(time)),
                exact: exact || was_exact,
            },
        });
    }

    /// Now, nanoseconds since 1970; never before a time that was seen, unless that was wrong.
    pub fn now(&self) -> i64 {
        let (now, local) = (Instant::now(), local_nanos());
        match *self.seen.lock() {
            Some(seen) => {
                let server = seen.reached(now);
                let behind = server.saturating_sub(local) > SKEW_MAX;
                let ahead = local.saturating_sub(server) > SKEW_MAX && seen.is_exact(now, local);
                let time = match behind || ahead {
                    true => server,
                    false => local,
                };
                time.max(seen.newest)
            }
            None => local,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000_000;

    #[test]
    fn a_skewed_server_decides_the_time() {
        let clock = Clock::default();
        assert!((clock.now() - local_nanos()).abs() < SKEW_MAX);
        let ahead = local_nanos() + HOUR;
        clock.saw(ahead);
        assert!(clock.now() >= ahead);
        clock.saw(ahead - 1_000_000_000);
        assert!(clock.now() >= ahead);
    }

    #[test]
    fn the_time_follows_the_leaders_in_both_directions_and_not_files_of_a_wrong_clock() {
        let clock = Clock::default();
        clock.saw_now(local_nanos() - HOUR, Duration::ZERO);
        let wrong = local_nanos() + 720 * HOUR;
        clock.follow(wrong);
        assert!(clock.now() >= wrong);
        for _ in 0..2 {
            clock.follow(local_nanos());
            assert!((clock.now() - local_nanos()).abs() < HOUR / 2);
            clock.saw(wrong);
        }
    }

    #[test]
    fn what_is_old_says_nothing_of_the_servers_clock() {
        let clock = Clock::default();
        clock.saw(local_nanos() - 24 * HOUR);
        assert!((clock.now() - local_nanos()).abs() < SKEW_MAX);
        clock.saw_now(local_nanos() - HOUR, Duration::from_secs(10));
        assert!((clock.now() - local_nanos()).abs() < SKEW_MAX);
        // Ours is ahead.
        clock.saw_now(local_nanos() - HOUR, Duration::ZERO);
        assert!((clock.now() - local_nanos() + HOUR).abs() < SKEW_MAX);
        clock.saw(local_nanos() - 24 * HOUR);
        assert!((clock.now() - local_nanos() + HOUR).abs() < SKEW_MAX);
    }

    #[test]
    fn after_a_sleep_the_servers_clock_is_not_known() {
        let clock = Clock::default();
        clock.saw_now(local_nanos(), Duration::ZERO);
        // Asleep only this machine's clock goes on.
        if let Some(seen) = &mut *clock.seen.lock() {
            seen.time -= 8 * HOUR;
            seen.local -= 8 * HOUR;
            seen.newest -= 8 * HOUR;
        }
        assert!((clock.now() - local_nanos()).abs() < SKEW_MAX);
        clock.saw(local_nanos() - 4 * HOUR);
        assert!((clock.now() - local_nanos()).abs() < SKEW_MAX);
    }

    #[test]
    fn no_time_is_before_one_that_was_seen() {
        const MILLISECOND: i64 = 1_000_000;
        let clock = Clock::default();
        // The server is ahead of us by less than would be noticed.
        let (begun, base) = (Instant::now(), local_nanos());
        clock.saw(base + 50 * MILLISECOND);
        while begun.elapsed() < Duration::from_millis(20) {
            std::hint::spin_loop();
        }
        // Told a little later than the first was.
        clock.saw(base + 65 * MILLISECOND);
        assert!(clock.now() >= base + 65 * MILLISECOND);
    }
}
