//! The only excuse for a lost close: a mount with `--deferred` was dead, paused or partitioned.
//!
//! Runs with default options record no absences, so their checkers excuse nothing.

use std::ops::RangeInclusive;

use crate::history::History;

/// The periods in which a mount was absent, in milliseconds of [`crate::Event::at_ms`].
#[derive(Clone, Debug, Default)]
pub struct Absences(Vec<RangeInclusive<u64>>);

impl Absences {
    /// Records one period.
    pub fn add(&mut self, period_ms: RangeInclusive<u64>) {
        self.0.push(period_ms);
    }

    /// Whether a mount was absent at any time between the events with these numbers.
    pub(crate) fn between<O>(&self, history: &History<O>, first: usize, last: usize) -> bool {
        let (from, to) = (history.events[first].at_ms, history.events[last].at_ms);
        self.0
            .iter()
            .any(|it| *it.start() <= to && from <= *it.end())
    }
}
