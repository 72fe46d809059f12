//! When a member is asked no more, and when it is tried again. Pure: time is an argument.

use std::time::{Duration, Instant};

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// Failures in a row that put a member out.
const FAILURES_MAX: u32 = 3;

/// For how long at first; twice as long each time that it was not back.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// After this time in order its earlier failures are forgotten.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// Whether a member may be asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    /// Yes.
    Asked,
    /// It is out, and this request may find out whether it is back.
    Probed,
    /// No.
    Out,
}

/// One member's.
#[derive(Debug, Default)]
pub struct Breaker {
    failures: u32,
    /// When it may be tried again; `None`: it is in.
    out_until: Option<Instant>,
    pause: Duration,
    /// The pauses that follow `pause`.
    backoff: Option<ExponentialBackoff>,
    went_out: Option<Instant>,
}

impl Breaker {
    /// Whether to ask it now; changes nothing.
    pub fn looks(&self, now: Instant) -> Admission {
        match self.out_until {
            None => Admission::Asked,
            Some(until) if now >= until => Admission::Probed,
            Some(_) => Admission::Out,
        }
    }

    /// It is being asked: one request alone tries a member that is out.
    pub fn ask(&mut self, now: Instant) {
        if self.looks(now) == Admission::Probed {
            self.put_out(now);
        }
    }

    /// It answered well.
    pub fn worked(&mut self) {
        self.failures = 0;
        self.out_until = None;
    }

    /// It did not answer, or not in time. Whether it is out because of that.
    pub fn failed(&mut self, now: Instant) -> bool {
        // Of many that are under way to a member that dies, each fails.
        if self.out_until.is_some() {
            return false;
        }
        self.failures += 1;
        if self.failures >= FAILURES_MAX {
            self.put_out(now);
        }
        self.out_until.is_some()
    }

    /// What it answered is wrong: no second chance.
    pub fn lied(&mut self, now: Instant) {
        if self.out_until.is_none() {
            self.put_out(now);
        }
    }

    fn put_out(&mut self, now: Instant) {
        let calm = |since: Instant| now.duration_since(since) > self.pause + FORGOTTEN_AFTER;
        if self.went_out.is_none_or(calm) {
            let backoff = ExponentialBuilder::new()
                .with_min_delay(PAUSE_MIN)
                .with_max_delay(PAUSE_MAX)
                .without_max_times();
            self.backoff = Some(backoff.build());
        }
        self.pause = self
            .backoff
            .as_mut()
            .and_then(Iterator::next)
            .unwrap_or(PAUSE_MAX);
        self.went_out = Some(now);
        self.out_until = Some(now + self.pause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_fails_is_out_and_one_request_tries_it_again() {
        let begin = Instant::now();
        let at = |seconds: u64| begin + Duration::from_secs(seconds);
        let mut breaker = Breaker::default();
        assert!(!breaker.failed(at(0)) && !breaker.failed(at(0)));
        breaker.worked();
        assert!(!breaker.failed(at(0)) && !breaker.failed(at(0)));
        assert_eq!(breaker.looks(at(0)), Admission::Asked, "not in a row");
        assert!(breaker.failed(at(0)));
        assert_eq!(breaker.looks(at(0)), Admission::Out);
        assert_eq!(breaker.looks(at(1)), Admission::Probed);
        breaker.ask(at(1));
        assert_eq!(breaker.looks(at(1)), Admission::Out, "one is enough");
        breaker.failed(at(1));
        assert_eq!(breaker.looks(at(2)), Admission::Out, "twice as long");
        assert_eq!(breaker.looks(at(3)), Admission::Probed);
        breaker.ask(at(3));
        breaker.worked();
        assert_eq!(breaker.looks(at(3)), Admission::Asked);
    }

    #[test]
    fn whoever_lies_between_good_answers_is_out_for_longer_each_time() {
        let mut now = Instant::now();
        let mut breaker = Breaker::default();
        let mut pauses = Vec::new();
        for _ in 0..7 {
            breaker.worked();
            breaker.lied(now);
            let out = now;
            while breaker.looks(now) == Admission::Out {
                now += Duration::from_secs(1);
            }
            pauses.push((now - out).as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
        breaker.worked();
        now += Duration::from_secs(200);
        breaker.lied(now);
        assert_eq!(breaker.looks(now + PAUSE_MIN), Admission::Probed);
    }
}
