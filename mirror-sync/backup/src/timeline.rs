//! The times of a backup's moments, with those of a wrong clock set right. This is pure.

use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1::{Moment, Retention};

use crate::catalog::Contents;
use crate::error::{Error, Result, show_time};
use crate::index::Point;

/// A stamp that is more than this many nanoseconds ahead of a reader's clock is wrong.
const SKEW_MAX: i64 = 60_000_000_000;

/// A commit that a wrong clock has stamped counts as made when that clock was corrected.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Timeline(Retention);

impl Timeline {
    pub(crate) fn of(contents: &Contents) -> Self {
        Self(contents.retention())
    }

    /// For a search for `wanted` at the time `now`. The clock may still be wrong, so this adds a
    /// correction after all commits.
    pub(crate) fn searching(mut self, wanted: i64, now: i64) -> Self {
        let position = Position {
            epoch: Epoch(u32::MAX),
            seq: u64::MAX,
        };
        let time = now.saturating_add(SKEW_MAX);
        if wanted < time {
            (self.0.clock_corrections).push(Moment::from(Point { position, time }));
        }
        self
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
