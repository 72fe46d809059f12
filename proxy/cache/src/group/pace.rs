//! When a member is late, and how often a second one is asked because of it. Pure.

use std::time::Duration;

/// Answers that are remembered.
const ANSWERS: usize = 128;

/// Fewer say nothing.
const ANSWERS_MIN: usize = 20;

/// Until then: longer than a first look into a far bucket takes.
const LATE_UNKNOWN: Duration = Duration::from_secs(1);

/// An answer within this time is never late: asking the bucket would take longer.
const LATE_MIN: Duration = Duration::from_millis(50);

/// How soon a member begins to answer.
#[derive(Debug, Default)]
pub struct Pace {
    /// The newest ones, in a ring.
    took: Vec<Duration>,
    next: usize,
}

impl Pace {
    /// It began to answer after so long.
    pub fn note(&mut self, took: Duration) {
        match self.took.len() < ANSWERS {
            true => self.took.push(took),
            false => self.took[self.next] = took,
        }
        self.next = (self.next + 1) % ANSWERS;
    }

    /// 19 of 20 answers began within this time.
    pub fn late_after(&self) -> Duration {
        if self.took.len() < ANSWERS_MIN {
            return LATE_UNKNOWN;
        }
        let mut took = self.took.clone();
        let at = took.len() * 19 / 20;
        (*took.select_nth_unstable(at).1).max(LATE_MIN)
    }
}

/// One request in so many may be made twice.
const HEDGE_EVERY: u32 = 20;

/// So many of them may come together.
const SAVED_MAX: u32 = 5;

/// Keeps a region that is slow as a whole from asking for everything twice.
#[derive(Debug)]
pub struct Hedges {
    /// Requests made since.
    saved: u32,
}

impl Default for Hedges {
    fn default() -> Self {
        Self { saved: HEDGE_EVERY }
    }
}

impl Hedges {
    /// A request is made.
    pub fn asked(&mut self) {
        self.saved = (self.saved + 1).min(SAVED_MAX * HEDGE_EVERY);
    }

    /// Whether one may be made twice now; counts it.
    pub fn take(&mut self) -> bool {
        let left = self.saved.checked_sub(HEDGE_EVERY);
        self.saved = left.unwrap_or(self.saved);
        left.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_is_what_nineteen_of_twenty_are_not() {
        let mut pace = Pace::default();
        for n in 1..=19 {
            pace.note(Duration::from_millis(n));
        }
        assert_eq!(pace.late_after(), LATE_UNKNOWN);
        pace.note(Duration::from_millis(1));
        assert_eq!(pace.late_after(), LATE_MIN);
        for n in 1..=200 {
            pace.note(Duration::from_millis(n));
        }
        // Of 73 to 200.
        assert_eq!(pace.late_after(), Duration::from_millis(194));
    }

    #[test]
    fn one_request_in_twenty_is_made_twice() {
        let mut hedges = Hedges::default();
        let twice = (0..10_000).filter(|_| {
            hedges.asked();
            hedges.take()
        });
        assert_eq!(twice.count(), 10_000 / 20 + 1);
    }
}
