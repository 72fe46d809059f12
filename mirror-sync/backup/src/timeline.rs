//! The times of a backup's moments, with those of a wrong clock set right. This is pure.

use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1::{ClockCorrection, Retention};

use crate::catalog::Contents;
use crate::error::{Error, Result, show_time};
use crate::index::Point;

/// A stamp that is more than this many nanoseconds ahead of a reader's clock is wrong.
pub(crate) const SKEW_MAX: i64 = 60_000_000_000;

/// A commit that a wrong clock has stamped counts as made when that clock was corrected.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Timeline(Retention);

impl Timeline {
    pub(crate) fn of(contents: &Contents) -> Self {
        Self(contents.retention())
    }

    /// For a search for `wanted` at the time `now`. The clock may still be wrong, so this adds a
    /// correction after all commits.
    ///
    /// Errors: the volume has had that time twice, and either may have been right.
    pub(crate) fn searching(mut self, wanted: i64, now: i64) -> Result<Self> {
        let (corrections, time) = (&mut self.0.clock_corrections, now.saturating_add(SKEW_MAX));
        // A former time that has still not come was the wrong one.
        let mut uncertain = corrections.iter().filter(|it| it.repeats_until <= time);
        if let Some(it) = uncertain.find(|it| (it.time..it.repeats_until).contains(&wanted)) {
            return Err(Error::NotCovered(format!(
                "the leader's clock went back from {} to {}, so that time stands for two moments: \
                 name a mark, or a time outside that range",
                show_time(it.repeats_until),
                show_time(it.time),
            )));
        }
        let end = Position {
            epoch: Epoch(u32::MAX),
            seq: u64::MAX,
        };
        corrections.extend((wanted < time).then_some(ClockCorrection {
            position: Some(end.into()),
            time,
            repeats_until: 0,
        }));
        Ok(self)
    }

    pub(crate) fn corrected(&self, point: Point) -> Point {
        let time = self.0.corrected_time(point.position, point.time);
        Point { time, ..point }
    }

    /// Fails unless `next`, which follows `last`, was certainly committed after `wanted`.
    pub(crate) fn expect_between(&self, last: Point, wanted: i64, next: Point) -> Result {
        let (last, latest) = (self.corrected(last), self.corrected(next));
        if latest == next || last.time == wanted {
            return Ok(());
        }
        Err(Error::NotCovered(format!(
            "the changes after {} are stamped by a clock that was ahead, from {} on, so the state \
             at that time is not known: name the first of these times, a mark, or a time after the \
             correction of the clock",
            show_time(last.time),
            show_time(next.time),
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_time_is_rejected_unless_its_first_occurrence_was_wrong() {
        let is_found = |wanted: i64, repeats_until: i64| {
            let clock_corrections = vec![ClockCorrection {
                position: None,
                time: 100,
                repeats_until,
            }];
            let timeline = Timeline(Retention {
                clock_corrections,
                ..Retention::default()
            });
            timeline.searching(wanted, 1000).is_ok()
        };
        assert_eq!(
            [99, 100, 139, 140].map(|it| is_found(it, 140)),
            [true, false, false, true]
        );
        assert!(is_found(120, 0) && is_found(120, 2 * SKEW_MAX));
    }
}
