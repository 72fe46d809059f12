//! The names of a backup's files, and which moments can be restored from them. This is pure.
//!
//! A name says which positions its file covers, so a listing is enough for every decision. No file
//! crosses an epoch, and each epoch begins with a checkpoint. Histories that fork therefore never
//! mix, and two leaders that write the same name write the same entries.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use heliofs_proto::ids::{Epoch, Position, UnixNanos};
use heliofs_proto::v1;

/// The directory of a backup, below its volume's prefix.
pub const DIRECTORY: &str = ".heliofs-backup";

/// A position and when it was committed, in nanoseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The position.
    pub position: Position,
    /// Its time.
    pub time: i64,
}

impl From<&v1::Moment> for Point {
    fn from(moment: &v1::Moment) -> Self {
        Self {
            position: moment.at(),
            time: moment.time,
        }
    }
}

impl From<Point> for v1::Moment {
    fn from(point: Point) -> Self {
        Self::new(point.position, UnixNanos(point.time))
    }
}

/// One version of the catalog. A deposed leader's late write sorts before its successor's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub struct Version {
    pub(crate) epoch: Epoch,
    pub(crate) term: u64,
    pub(crate) serial: u64,
}

/// A file of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub enum Name {
    /// One copy of a catalog.
    Catalog(Version, u8),
    /// The manifest, which completes a checkpoint.
    Checkpoint(Point),
    /// Some of a checkpoint's records.
    Part(Position, u32),
    /// The entries that follow `after`, up to `last`.
    Log { after: Position, last: Point },
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Catalog(it, copy) => {
                write!(f, "catalog-{}-{}-{}-{copy}", it.epoch, it.term, it.serial)
            }
            Self::Checkpoint(Point { position, time }) => {
                write!(
                    f,
                    "checkpoint-{}-{:012}-{time}",
                    position.epoch, position.seq
                )
            }
            Self::Part(at, number) => write!(f, "part-{}-{:012}-{number:06}", at.epoch, at.seq),
            Self::Log { after, last } => write!(
                f,
                "log-{}-{:012}-{:012}-{}",
                after.epoch, after.seq, last.position.seq, last.time
            ),
        }
    }
}

impl Name {
    /// Returns `None` for any other object.
    #[doc(hidden)]
    pub fn parse(text: &str) -> Option<Self> {
        let mut words = text.split('-');
        let kind = words.next()?;
        let numbers: Vec<u64> = words.map(|it| it.parse().ok()).collect::<Option<_>>()?;
        let epoch = Epoch(u32::try_from(*numbers.first()?).ok()?);
        let at = |seq| Position { epoch, seq };
        let point = |seq, time| {
            let (position, time) = (at(seq), i64::try_from(time).ok()?);
            Some(Point { position, time })
        };
        let name = match (kind, &numbers[1..]) {
            ("catalog", &[term, serial, copy]) => {
                let version = Version {
                    epoch,
                    term,
                    serial,
                };
                Self::Catalog(version, u8::try_from(copy).ok()?)
            }
            ("checkpoint", &[seq, time]) => Self::Checkpoint(point(seq, time)?),
            ("part", &[seq, number]) => Self::Part(at(seq), u32::try_from(number).ok()?),
            ("log", &[after, last, time]) if after < last => Self::Log {
                after: at(after),
                last: point(last, time)?,
            },
            _ => return None,
        };
        (name.to_string() == text).then_some(name)
    }

    /// The moment that a log file or a checkpoint leads to.
    pub(crate) fn end(self) -> Option<Point> {
        match self {
            Self::Checkpoint(end) | Self::Log { last: end, .. } => Some(end),
            Self::Catalog(..) | Self::Part(..) => None,
        }
    }

    /// Whether this is a log file with the entry that follows `position`.
    fn continues(self, position: Position) -> bool {
        matches!(self, Self::Log { after, last } if after <= position && position < last.position)
    }
}

/// Moments that can all be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    /// The oldest one.
    pub first: Point,
    /// The newest one. It is in the same epoch.
    pub last: Point,
    /// Ascending and never empty. The first one may precede `first`.
    pub(crate) checkpoints: Vec<Point>,
}

impl Window {
    /// Whether `position` can be restored from this window.
    pub fn contains(&self, position: Position) -> bool {
        (self.first.position..=self.last.position).contains(&position)
    }
}

impl From<&Window> for v1::BackupWindow {
    fn from(window: &Window) -> Self {
        Self {
            first: Some(window.first.into()),
            last: Some(window.last.into()),
        }
    }
}

/// The files of a backup, with their sizes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index(pub(crate) BTreeMap<Name, u64>);

impl Index {
    /// The size of all files.
    pub fn bytes(&self) -> u64 {
        self.0.values().sum()
    }

    #[doc(hidden)]
    pub fn names(&self) -> impl DoubleEndedIterator<Item = Name> {
        self.0.keys().copied()
    }

    pub(crate) fn checkpoints(&self) -> impl DoubleEndedIterator<Item = Point> {
        self.names().filter_map(|name| match name {
            Name::Checkpoint(at) => Some(at),
            _ => None,
        })
    }

    /// Ascending.
    pub(crate) fn catalogs(&self) -> impl DoubleEndedIterator<Item = Version> {
        self.names().filter_map(|name| match name {
            Name::Catalog(version, _) => Some(version),
            _ => None,
        })
    }

    /// The position at which the oldest file begins.
    pub(crate) fn oldest(&self) -> Option<Position> {
        let starts = self.names().filter_map(|name| match name {
            Name::Catalog(..) => None,
            Name::Checkpoint(at) => Some(at.position),
            Name::Part(at, _) | Name::Log { after: at, .. } => Some(at),
        });
        starts.min()
    }

    /// The newest moment that any file leads to, whether it can be restored or not.
    pub(crate) fn newest(&self) -> Option<Point> {
        self.names().filter_map(Name::end).max()
    }

    /// The log files that lead from `from` as far as possible, preferring merged ones.
    pub(crate) fn chain(&self, mut from: Position) -> Vec<Name> {
        let (mut chain, mut best) = (Vec::new(), None::<Name>);
        // Log files sort by their first position, so one pass sees all candidates for each step.
        for name in self.names() {
            if matches!(name, Name::Log { after, .. } if after > from) {
                let Some(step) = best.take() else { break };
                from = step.end().unwrap_or_default().position;
                chain.push(step);
            }
            if name.continues(from) && best.is_none_or(|best| best.end() < name.end()) {
                best = Some(name);
            }
        }
        chain.extend(best);
        chain
    }

    /// What can be restored, ascending. Objects are retained only from `horizon` on.
    pub fn windows(&self, horizon: Point) -> Vec<Window> {
        let mut windows: Vec<Window> = Vec::new();
        for checkpoint in self.checkpoints() {
            match windows.last_mut() {
                Some(window) if window.contains(checkpoint.position) => {
                    window.checkpoints.push(checkpoint);
                }
                _ => {
                    let last = self.chain(checkpoint.position).pop().and_then(Name::end);
                    windows.push(Window {
                        first: checkpoint,
                        last: last.unwrap_or(checkpoint),
                        checkpoints: vec![checkpoint],
                    });
                }
            }
        }
        windows.retain(|window| window.last.position >= horizon.position);
        for window in &mut windows {
            if window.first.position < horizon.position {
                window.first = horizon;
            }
        }
        windows
    }

    /// The newest restorable end of a file that is not later than `time`.
    pub(crate) fn horizon_at(&self, time: i64) -> Option<Point> {
        let windows = self.windows(Point::default());
        let ends = self.names().filter_map(Name::end);
        ends.filter(|end| end.time <= time && windows.iter().any(|it| it.contains(end.position)))
            .max()
    }

    /// The files that no moment from `horizon` on needs. Manifests come before their parts.
    #[doc(hidden)]
    pub fn expired(&self, horizon: Position) -> Vec<Name> {
        let Some(base) = self.checkpoints().rfind(|it| it.position <= horizon) else {
            return Vec::new();
        };
        let is_expired = |name: &Name| match *name {
            Name::Catalog(..) => false,
            Name::Checkpoint(at) => at.position < base.position,
            Name::Part(at, _) => at < base.position,
            Name::Log { last, .. } => last.position <= base.position,
        };
        self.names().filter(is_expired).collect()
    }

    /// The parts of checkpoints that were never completed.
    pub(crate) fn orphans(&self) -> Vec<Name> {
        let complete: BTreeSet<_> = self.checkpoints().map(|it| it.position).collect();
        let is_orphan = |name: &Name| matches!(name, Name::Part(at, _) if !complete.contains(at));
        self.names().filter(is_orphan).collect()
    }

    /// Runs of consecutive log files that should each become one file. A run ends within `span`
    /// nanoseconds and has at most `bytes_max` bytes. One that can still grow at `now` is left out.
    pub(crate) fn merges(&self, span: i64, bytes_max: u64, now: i64) -> Vec<Vec<Name>> {
        let mut runs: Vec<Vec<Name>> = Vec::new();
        let (mut reach, mut closes, mut bytes) = (Point::default(), 0, 0);
        for (&name, &size) in &self.0 {
            let Name::Log { after, last } = name else {
                continue;
            };
            let touches = after.epoch == reach.position.epoch && after <= reach.position;
            let fits = (closes - span..closes).contains(&last.time) && bytes + size <= bytes_max;
            match runs.last_mut() {
                Some(run) if touches && fits => run.push(name),
                _ => {
                    runs.push(vec![name]);
                    // Fixed periods keep a merged file from being merged again with each new one.
                    (reach, closes, bytes) = (last, (last.time / span + 1) * span, 0);
                }
            }
            (reach, bytes) = (reach.max(last), bytes + size);
        }
        if now < closes {
            runs.pop();
        }
        runs.retain(|run| run.len() > 1);
        runs
    }

    /// The size of the newest checkpoint, and that of the log since.
    pub(crate) fn growth(&self, checkpoint: Position) -> (u64, u64) {
        let (mut parts, mut log) = (0, 0);
        for (name, size) in &self.0 {
            match name {
                Name::Part(at, _) if *at == checkpoint => parts += size,
                Name::Log { last, .. } if last.position > checkpoint => log += size,
                _ => {}
            }
        }
        (parts, log)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Each entry takes ten nanoseconds.
    pub(crate) fn at(epoch: u32, seq: u64) -> Point {
        let epoch = Epoch(epoch);
        Point {
            position: Position { epoch, seq },
            time: seq as i64 * 10 + i64::from(epoch.0) * 1000,
        }
    }

    pub(crate) fn log(epoch: u32, after: u64, last: u64) -> Name {
        Name::Log {
            after: at(epoch, after).position,
            last: at(epoch, last),
        }
    }

    pub(crate) fn checkpoint(epoch: u32, seq: u64) -> Name {
        Name::Checkpoint(at(epoch, seq))
    }

    pub(crate) fn index(names: &[Name]) -> Index {
        Index(names.iter().map(|name| (*name, 10)).collect())
    }

    fn spans(index: &Index, horizon: Point) -> Vec<(Point, Point)> {
        let windows = index.windows(horizon).into_iter();
        windows.map(|it| (it.first, it.last)).collect()
    }

    #[test]
    fn only_a_name_as_it_is_written_is_a_file_of_the_backup() {
        let version = Version {
            epoch: Epoch(2),
            term: 7,
            serial: u64::MAX,
        };
        for name in [
            Name::Catalog(version, 1),
            checkpoint(3, 5),
            Name::Part(at(0, 5).position, 12),
            log(1, 4, 9),
        ] {
            assert_eq!(Name::parse(&name.to_string()), Some(name));
        }
        for other in ["", "log", "log-0-4-9-90", "part-0-x-1", "notes.txt"] {
            assert_eq!(Name::parse(other), None, "{other}");
        }
        assert_eq!(Name::parse(&log(0, 9, 9).to_string()), None);
    }

    #[test]
    fn a_chain_prefers_merged_files_and_bridges_the_overlap_of_two_leaders() {
        let index = index(&[
            log(0, 1, 3),
            log(0, 1, 6),
            log(0, 3, 6),
            log(0, 6, 8),
            log(0, 6, 9),
            log(0, 8, 12),
            log(0, 13, 15),
        ]);
        let expected = [log(0, 1, 6), log(0, 6, 9), log(0, 8, 12)];
        assert_eq!(index.chain(at(0, 2).position), expected);
        assert_eq!(index.chain(at(0, 12).position), []);
        assert_eq!(index.chain(at(0, 0).position), []);
    }

    #[test]
    fn a_gap_and_a_fork_each_begin_a_window_and_the_horizon_cuts_them() {
        let index = index(&[
            checkpoint(0, 2),
            log(0, 1, 5),
            checkpoint(0, 4),
            log(0, 5, 8),
            log(0, 20, 25),
            checkpoint(0, 22),
            // A recovery went back to position 6.
            checkpoint(3, 7),
            log(3, 7, 9),
        ]);
        let (second, third) = ((at(0, 22), at(0, 25)), (at(3, 7), at(3, 9)));
        let all = spans(&index, Point::default());
        assert_eq!(all, [(at(0, 2), at(0, 8)), second, third]);
        assert_eq!(
            spans(&index, at(0, 5)),
            [(at(0, 5), at(0, 8)), second, third]
        );
        assert_eq!(spans(&index, at(3, 9)), [(at(3, 9), at(3, 9))]);
    }

    #[test]
    fn the_horizon_never_passes_the_last_moment_that_can_be_restored() {
        // The checkpoint after an outage has not been completed.
        let index = index(&[checkpoint(0, 2), log(0, 2, 5), log(0, 5, 8), log(0, 20, 25)]);
        assert_eq!(index.horizon_at(at(0, 1).time), None);
        assert_eq!(index.horizon_at(at(0, 7).time), Some(at(0, 5)));
        assert_eq!(index.horizon_at(i64::MAX), Some(at(0, 8)));
    }

    #[test]
    fn expiry_keeps_every_moment_from_the_horizon_on() {
        let part = |seq| Name::Part(at(0, seq).position, 0);
        let mut index = index(&[
            checkpoint(0, 2),
            part(2),
            log(0, 2, 5),
            checkpoint(0, 6),
            part(6),
            log(0, 5, 8),
            checkpoint(0, 9),
            log(0, 8, 12),
            part(11),
        ]);
        assert_eq!(index.expired(at(0, 5).position), []);
        let expired = index.expired(at(0, 8).position);
        assert_eq!(expired, [checkpoint(0, 2), part(2), log(0, 2, 5)]);
        index.0.retain(|name, _| !expired.contains(name));
        assert_eq!(spans(&index, at(0, 8)), [(at(0, 8), at(0, 12))]);
        assert_eq!(index.orphans(), [part(11)]);
    }

    #[test]
    fn logs_are_merged_within_a_period_but_not_across_a_gap_or_twice() {
        let index = index(&[
            log(0, 0, 2),
            log(0, 2, 4),
            log(0, 5, 6),
            log(0, 6, 9),
            log(0, 9, 11),
            log(0, 11, 12),
        ]);
        let closed = [[log(0, 0, 2), log(0, 2, 4)], [log(0, 5, 6), log(0, 6, 9)]];
        assert_eq!(index.merges(100, 100, 150), closed);
        assert_eq!(index.merges(100, 100, 200).len(), 3);
        assert!(index.merges(100, 19, 200).is_empty());
        let merged = self::index(&[log(0, 5, 9), log(0, 9, 12)]);
        assert!(merged.merges(100, 100, 200).is_empty());
    }
}
