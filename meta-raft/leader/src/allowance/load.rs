//! Decides which streams flood the log, and whether others suffer from it. It is pure.
//!
//! The load is separate from the allowance, because it includes data that needs none.

use super::gate::SLOWDOWN;

/// The load is averaged over about this many periods, so that one stall or burst changes little.
const PERIODS: u64 = 4;
/// The average is capped at this many shares, so that any flood is forgiven in two seconds.
const SHARES_MAX: u64 = 8;

/// What one stream's inline commits cost the log.
#[derive(Debug, Default)]
pub(super) struct Load {
    /// The cost in this period.
    pub(super) cost: u64,
    /// The moving average of what it would cost in a period without pacing.
    average: u64,
    /// Whether it sent a command in each of the last periods.
    activity: [bool; PERIODS as usize],
    pub(super) floods: bool,
}

impl Load {
    pub(super) fn end_period(&mut self, share: u64, sent_command: bool, was_contended: bool) {
        let mut cost = std::mem::take(&mut self.cost);
        // Otherwise pacing would push a flood below its share, and so switch itself off.
        if self.floods && was_contended {
            cost *= u64::from(SLOWDOWN);
        }
        self.average = ((self.average * (PERIODS - 1) + cost) / PERIODS).min(SHARES_MAX * share);
        self.floods = self.average > share;
        self.activity.rotate_right(1);
        self.activity[0] = sent_command;
    }

    /// A background task's few commands may straddle two periods, but not three.
    fn keeps_sending(&self) -> bool {
        self.activity.iter().filter(|sent| **sent).count() >= 3
    }
}

/// Whether one stream floods while another keeps sending commands within its share.
pub(super) fn is_contended<'a>(mut loads: impl Iterator<Item = &'a Load> + Clone) -> bool {
    let floods = loads.clone().filter(|it| it.floods);
    let heaviest = floods.map(|it| it.average).max().unwrap_or(0);
    // Two similar writers may be on either side of their share, and neither should yield.
    loads.any(|it| !it.floods && it.keeps_sending() && 2 * it.average < heaviest)
}
