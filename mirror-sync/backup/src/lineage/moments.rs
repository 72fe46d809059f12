//! Which history a time belongs to, and which bucket can restore it.

use heliofs_proto::ids::Epoch;

use super::Lineage;
use crate::catalog::Contents;
use crate::error::{Error, Result, show_time};
use crate::index::Point;
use crate::timeline::Timeline;

/// The part of a backup that one bucket has.
#[derive(Clone, Debug)]
pub struct Holding {
    pub(super) uuid: Option<String>,
    /// The first and last moments of its periods.
    pub(super) periods: Vec<(Point, Point)>,
    pub(super) timeline: Timeline,
}

impl Holding {
    /// `uuid` is that of the bucket's marker. Periods whose files are lost count too, so that the
    /// replay reports the damage.
    pub fn new(uuid: Option<String>, contents: &Contents) -> Self {
        let windows = contents.windows().into_iter().map(|it| (it.first, it.last));
        let periods = windows.chain(contents.promised()).collect();
        Self {
            uuid,
            periods,
            timeline: Timeline::of(contents),
        }
    }
}

#[derive(Clone, Copy)]
struct Period {
    holding: usize,
    first: Point,
    last: Point,
    /// A wrong clock has stamped `first`, which may therefore have been at any earlier time.
    may_begin_earlier: bool,
}

impl Lineage {
    /// The index of the holding that has the volume's state at `time`, and the epoch of that state.
    /// `None` means that all of them begin later.
    ///
    /// A time belongs to the latest epoch that had begun by then. What a succeeded cluster commits
    /// afterwards is not the volume's past.
    ///
    /// Errors: `NotCovered` if the state of that time is in another bucket, or in none.
    pub fn locate(&self, time: i64, holdings: &[Holding]) -> Result<Option<(usize, Epoch)>> {
        let periods = holdings.iter().enumerate().flat_map(|(holding, it)| {
            (it.periods.iter()).map(move |&(first, last)| Period {
                holding,
                first: it.timeline.corrected(first),
                last: it.timeline.corrected(last),
                may_begin_earlier: it.timeline.corrected(first) != first,
            })
        });
        let (begun, later): (Vec<_>, Vec<_>) = periods.partition(|it| it.first.time <= time);
        // Of equal ones, this takes that of the first holding.
        let Some(period) = begun.iter().rev().max_by_key(|it| it.last.position) else {
            return Ok(None);
        };
        let (end, next) = (period.last.position, later.iter().map(|it| it.first));
        let next = next.filter(|it| it.position > end).min();
        let successors = || self.epochs.iter().filter(|it| *it.0 > end.epoch.0);
        let ruling = successors().rfind(|it| it.1.began.is_some_and(|began| began <= time));
        let found = Ok(Some((period.holding, end.epoch)));
        if ruling.is_none() && time <= period.last.time {
            return found;
        }
        let epoch = ruling.map_or(end.epoch.0, |it| *it.0);
        let place = self.epochs.get(&epoch).and_then(|it| it.backup.as_ref());
        let is_held =
            |uuid| (holdings.iter()).any(|it| it.uuid.as_ref().is_none_or(|it| it == uuid));
        if let Some(place) = place.filter(|place| !is_held(&place.uuid)) {
            return Err(Error::NotCovered(format!(
                "the backup of that time has moved to {}: name that bucket to read it",
                place.bucket
            )));
        }
        // An idle volume writes nothing, so its last state holds until the next commit.
        let follows = |it: Point| it.position.seq <= end.seq + 1;
        let was_idle = match (next, successors().next()) {
            (Some(next), _) if next.position.epoch == end.epoch => follows(next),
            (_, Some((epoch, record))) => match record.fork.zip(record.began) {
                Some((fork, _)) => fork <= (end.epoch.0, end.seq),
                None => next.is_some_and(|it| it.position.epoch.0 == *epoch && follows(it)),
            },
            (next, None) => next.is_none_or(follows),
        };
        let is_uncertain = |it: &Period| Some(it.first) == next && it.may_begin_earlier;
        if ruling.is_none() && was_idle && !later.iter().any(is_uncertain) {
            return found;
        }
        let before = show_time(period.last.time);
        Err(Error::NotCovered(match next {
            Some(next) => format!(
                "the backup has a gap at that time: the nearest moments are {before} and {}",
                show_time(next.time)
            ),
            None => format!(
                "the volume has continued in epoch {}, and this backup ends at {before}",
                self.latest_epoch()
            ),
        }))
    }
}
