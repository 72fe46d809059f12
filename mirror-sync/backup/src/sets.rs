//! The sets of a backup that a mirror keeps: their names, and which of them has a moment.
//!
//! The source decides positions and times, and can repeat both. Each set has one history and one
//! clock, so nothing that the source does later can replace or hide its moments.

use blockstore::Bucket;
use bytes::Bytes;
use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1::ClockCorrection;

use crate::catalog::Contents;
use crate::error::{Error, Result, show_time};
use crate::index::Point;
use crate::timeline::{SKEW_MAX, Timeline};

/// The directory of all sets, below the volume's prefix in the replica bucket.
pub const DIRECTORY: &str = ".heliofs-mirror-backup";

/// What the names of a set's files begin with. A set is named after the time when it began.
pub(crate) fn prefix(set: i64) -> String {
    format!("{DIRECTORY}/.{set}.")
}

/// Each set has an empty marker, so that a short listing finds all of them.
fn markers() -> String {
    format!("{DIRECTORY}/.set-")
}

pub(crate) async fn mark(bucket: &Bucket, set: i64) -> Result {
    let name = format!("{}{set}", markers());
    // An immutable bucket would reject a second write.
    if bucket.list_prefix(&name, "").await?.is_empty() {
        bucket.put(&name, Bytes::new()).await?;
    }
    Ok(())
}

pub(crate) async fn unmark(bucket: &Bucket, set: i64) -> Result {
    Ok(bucket.delete(&format!("{}{set}", markers())).await?)
}

/// The sets in a bucket, the oldest first.
pub async fn list(bucket: &Bucket) -> Result<Vec<i64>> {
    let prefix = markers();
    let listed = bucket.list_prefix(&prefix, "").await?;
    let set = |(name, _): &(String, u64)| name.strip_prefix(&prefix)?.parse().ok();
    let mut sets: Vec<i64> = listed.iter().filter_map(set).collect();
    sets.sort_unstable();
    Ok(sets)
}

/// Notes that a set had ended when the next one began. Later stamps are from a clock that was ahead.
pub fn end_at(contents: &mut Contents, next: i64) {
    let end = Position {
        epoch: Epoch(u32::MAX),
        seq: u64::MAX,
    };
    let retention = contents.catalog.retention.get_or_insert_default();
    retention.clock_corrections.push(ClockCorrection {
        position: Some(end.into()),
        time: next.saturating_add(SKEW_MAX),
        repeats_until: 0,
    });
}

/// The first and last moments of each period that a backup has, or has promised.
fn periods(contents: &Contents) -> Vec<(Point, Point)> {
    let timeline = Timeline::of(contents);
    let windows = contents.windows().into_iter().map(|it| (it.first, it.last));
    let held = contents.catalog.held_until.as_ref().map(Point::from);
    let all = windows.chain(contents.promised()).map(|(first, last)| {
        let held = held.filter(|it| it.position == last.position);
        (first, last.max(held.unwrap_or(last)))
    });
    all.map(|(first, last)| (timeline.corrected(first), timeline.corrected(last)))
        .collect()
}

/// The last time for which a set is known to have the volume's state.
pub fn end(contents: &Contents) -> i64 {
    let ends = periods(contents).into_iter().map(|(_, last)| last.time);
    ends.max().unwrap_or_default()
}

/// The index of the set that has the volume's state at `time`. `sets` has the oldest first, each with
/// the time when it began. `ordinary` is the backup that has taken over after a promotion or a
/// recovery, and `None` means that the moment is to be looked for there.
///
/// Errors: `NotCovered` if the time lies in a gap.
pub fn locate(
    time: i64,
    sets: &[(i64, &Contents)],
    ordinary: Option<&Contents>,
) -> Result<Option<usize>> {
    let each = sets.iter().enumerate();
    let own: Vec<_> = each
        .flat_map(|(set, it)| periods(it.1).into_iter().map(move |period| (set, period)))
        .collect();
    let others = ordinary.map(periods).unwrap_or_default();
    let begun = own.iter().filter(|(_, (first, _))| first.time <= time);
    // Sets that had ended by then can have that time only from a clock that was ahead.
    let open = begun.clone().rfind(|(set, _)| sets[*set].0 <= time);
    let begun = begun.filter(|(set, _)| open.is_none_or(|it| it.0 <= *set));
    // The oldest set wins, because the source may have repeated that time since.
    if let Some((set, _)) = begun.clone().find(|(_, (_, last))| time <= last.time) {
        return Ok(Some(*set));
    }
    // After a rollback, the last commit of a set is older than the set itself.
    let known_until = |set: usize, last: Point| match sets[set].0 {
        began if began <= time => began.max(last.time),
        _ => last.time,
    };
    let nearest = begun.max_by_key(|(set, (_, last))| (known_until(*set, *last), *set, *last));
    let Some(&(set, (_, end))) = nearest else {
        // The replay says how far the backup reaches back.
        return Ok(own.first().map(|it| it.0).filter(|_| ordinary.is_none()));
    };
    if (others.iter()).any(|(first, last)| first.time <= time && last.position > end.position) {
        return Ok(None);
    }
    let firsts = own
        .iter()
        .map(|(_, period)| period)
        .chain(&others)
        .map(|it| it.0);
    match firsts.filter(|it| it.time > time).min_by_key(|it| it.time) {
        // An idle volume writes nothing, so its last state holds until the next commit. Another
        // epoch proves nothing, because a forced promotion drops the commits in between.
        Some(next)
            if next.position.epoch != end.position.epoch
                || next.position.seq != end.position.seq + 1 =>
        {
            Err(Error::NotCovered(format!(
                "the backup has a gap at that time: the nearest moments are {} and {}",
                show_time(end.time),
                show_time(next.time)
            )))
        }
        _ => Ok(Some(set)),
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::BackupCatalog;

    use super::*;
    use crate::index::Name;
    use crate::index::tests::index;

    /// A checkpoint and a log, each given by its sequence number and its time.
    fn set(epoch: u32, first: (u64, i64), last: (u64, i64)) -> Contents {
        let epoch = Epoch(epoch);
        let [first, last] = [first, last].map(|(seq, time)| Point {
            position: Position { epoch, seq },
            time,
        });
        let after = first.position;
        Contents {
            catalog: BackupCatalog::default(),
            index: index(&[Name::Checkpoint(first), Name::Log { after, last }]),
        }
    }

    #[test]
    fn a_rollback_or_a_clock_that_goes_back_hides_no_earlier_moment() {
        let (before, after) = (set(0, (10, 100), (90, 200)), set(0, (20, 50), (30, 300)));
        let found = [60, 100, 200, 201, 999]
            .map(|it| locate(it, &[(100, &before), (201, &after)], None).unwrap());
        assert_eq!(found, [1, 0, 0, 1, 1].map(Some));
        let idle = set(0, (20, 40), (21, 50));
        let found = [240, 260].map(|it| locate(it, &[(100, &before), (250, &idle)], None).unwrap());
        assert_eq!(found, [0, 1].map(Some));
    }

    #[test]
    fn a_time_between_two_sets_is_a_gap_unless_the_volume_was_idle() {
        let first = set(0, (10, 100), (20, 200));
        let (loaded, promoted) = (set(0, (25, 300), (30, 400)), set(1, (21, 300), (30, 400)));
        let gap = locate(250, &[(100, &first), (300, &loaded)], None)
            .unwrap_err()
            .to_string();
        assert!(
            gap.contains(&show_time(200)) && gap.contains(&show_time(300)),
            "{gap}"
        );
        let mut idle = first.clone();
        let last = idle.windows()[0].last;
        idle.catalog.held_until = Some(Point { time: 250, ..last }.into());
        assert_eq!(
            locate(250, &[(100, &idle), (300, &loaded)], None).unwrap(),
            Some(0)
        );
        let found =
            [50, 250, 300, 999].map(|it| locate(it, &[(100, &idle)], Some(&promoted)).unwrap());
        assert_eq!(found, [None, Some(0), None, None]);
        assert!(locate(250, &[(100, &first)], Some(&promoted)).is_err());
    }

    #[test]
    fn stamps_from_the_future_hide_no_later_set() {
        let mut ahead = set(0, (10, 100), (20, 9 * SKEW_MAX));
        end_at(&mut ahead, 200);
        let corrected = set(0, (21, 200), (30, 3 * SKEW_MAX));
        let sets = [(100, &ahead), (200, &corrected)];
        let found = [150, 201, 2 * SKEW_MAX].map(|it| locate(it, &sets, None).unwrap());
        assert_eq!(found, [0, 1, 1].map(Some));
    }
}
