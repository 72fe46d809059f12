//! How far a region's bucket is: what it lacks is counted, and one position after the other is named that it is to be complete at.
//!
//! A segment that is freed before it was copied leaves a gap: positions that refer to it and will never be complete. Gaps of a file
//! that is overwritten faster than it is copied touch each other, so that no later position would be complete for as long as that
//! goes on. What the *target* refers to is therefore copied also when it is freed meanwhile. How much that is is settled when the
//! target is named: it is reached whatever is written.

use heliofs_proto::ids::{Position, UnixNanos};
use heliofs_proto::v1;

/// A target that is not reached within an hour is given up for a newer one: until then the source keeps all that is freed after it.
/// What lives on and was copied for the old one is there for the new one, so that a backlog of days has its turn, too.
const TARGET_NANOS_MAX: i64 = 60 * 60 * 1_000_000_000;

/// Gaps that are told apart; beyond them the two newest become one, which makes the watermark later and never wrong.
const GAPS_MAX: usize = 64;

/// (0, 0) if there is none.
pub(super) fn position(at: Option<v1::Position>) -> Position {
    at.map(Position::from).unwrap_or_default()
}

/// A segment is missing, is missing no more, or in another way.
pub(super) fn count(
    state: &mut v1::CopyState,
    old: Option<&v1::MissingSegment>,
    new: Option<&v1::MissingSegment>,
) {
    let target = state.target.map(Position::from);
    let of_target = |missing: &v1::MissingSegment| {
        u64::from(target.is_some_and(|target| position(missing.since) <= target))
    };
    match old {
        Some(old) if old.quarantine.is_empty() => {
            state.pending_segments = state.pending_segments.saturating_sub(1);
            state.pending_bytes = state.pending_bytes.saturating_sub(old.length);
            state.target_pending = state.target_pending.saturating_sub(of_target(old));
            if old.wanted {
                state.wanted_segments = state.wanted_segments.saturating_sub(1);
                state.wanted_bytes = state.wanted_bytes.saturating_sub(old.length);
            }
        }
        Some(_) => state.quarantined_segments = state.quarantined_segments.saturating_sub(1),
        None => {}
    }
    match new {
        Some(new) if new.quarantine.is_empty() => {
            state.pending_segments += 1;
            state.pending_bytes += new.length;
            state.target_pending += of_target(new);
            if new.wanted {
                state.wanted_segments += 1;
                state.wanted_bytes += new.length;
            }
        }
        Some(_) => state.quarantined_segments += 1,
        None => {}
    }
    // Where everything is complete nobody asks for what lies before.
    if state.pending_segments == 0 {
        state.gaps.clear();
    }
    if state.target_pending == 0
        && let Some(reached) = target
    {
        state.target = None;
        state.gaps.retain_mut(|gap| {
            let from = position(gap.from).max(reached.next());
            gap.from = Some(from.into());
            from < position(gap.to)
        });
    }
}

/// Whether the position that is pinned next becomes the target.
pub(super) fn wants_target(state: &v1::CopyState, head: Position, time: UnixNanos) -> bool {
    if state.on_demand || state.first_walk || state.pending_segments == 0 {
        return false;
    }
    let is_old = time.0.saturating_sub(state.target_time) >= TARGET_NANOS_MAX;
    state
        .target
        .is_none_or(|target| is_old && Position::from(target) < head)
}

/// The head is pinned: it becomes the target if one is wanted.
pub(super) fn name_target(state: &mut v1::CopyState, head: Position, time: UnixNanos) {
    if wants_target(state, head, time) {
        if state.target.replace(head.into()).is_some() {
            state.overdue = Some(head.into());
        }
        state.target_pending = state.pending_segments;
        state.target_time = time.0;
    }
}

/// What was copied for the target alone is needless from here on.
pub(super) fn give_up_target(state: &mut v1::CopyState) {
    state.target = None;
    state.target_pending = 0;
}

/// Whether a segment was to be copied for an earlier target alone. Once it is so it stays so.
pub(crate) fn is_needless(state: &v1::CopyState, missing: &v1::MissingSegment) -> bool {
    let target = state.target.map(Position::from);
    let freed = missing.freed.map(Position::from);
    freed.is_some_and(|freed| {
        target.is_none_or(|target| freed <= target) && !is_backed_up(state, freed)
    })
}

/// Whether the mirror's backup needs a segment that is freed at this position.
pub(super) fn is_backed_up(state: &v1::CopyState, freed: Position) -> bool {
    (state.backup_from).is_some_and(|from| Position::from(from) < freed)
}

/// Positions from `from` on and before `to` will never be complete. Gaps stay ordered and apart.
pub(super) fn add_gap(gaps: &mut Vec<v1::PositionRange>, from: Position, to: Position) {
    if from >= to {
        return;
    }
    let (mut from, mut to) = (from, to);
    gaps.retain(|gap| {
        let (begin, end) = (position(gap.from), position(gap.to));
        let touches = begin <= to && from <= end;
        if touches {
            (from, to) = (from.min(begin), to.max(end));
        }
        !touches
    });
    let at = gaps.partition_point(|gap| position(gap.from) < from);
    let gap = v1::PositionRange {
        from: Some(from.into()),
        to: Some(to.into()),
    };
    gaps.insert(at, gap);
    if gaps.len() > GAPS_MAX
        && let Some(newest) = gaps.pop()
        && let Some(last) = gaps.last_mut()
    {
        last.to = newest.to;
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::Epoch;

    use super::*;

    fn at(seq: u64) -> Position {
        Position {
            epoch: Epoch(0),
            seq,
        }
    }

    fn seen(gaps: &[v1::PositionRange]) -> Vec<(u64, u64)> {
        let seq = |at: Option<v1::Position>| position(at).seq;
        gaps.iter().map(|g| (seq(g.from), seq(g.to))).collect()
    }

    #[test]
    fn gaps_stay_ordered_and_apart() {
        let mut gaps = Vec::new();
        add_gap(&mut gaps, at(10), at(12));
        add_gap(&mut gaps, at(5), at(7));
        add_gap(&mut gaps, at(7), at(7));
        assert_eq!(seen(&gaps), [(5, 7), (10, 12)]);
        add_gap(&mut gaps, at(6), at(10));
        assert_eq!(seen(&gaps), [(5, 12)]);
        add_gap(&mut gaps, at(20), at(30));
        add_gap(&mut gaps, at(1), at(2));
        assert_eq!(seen(&gaps), [(1, 2), (5, 12), (20, 30)]);
    }

    #[test]
    fn what_lies_before_a_reached_target_is_forgotten_and_what_lies_behind_it_stays() {
        let missing = |seq| v1::MissingSegment {
            since: Some(at(seq).into()),
            ..v1::MissingSegment::default()
        };
        let mut state = v1::CopyState::default();
        count(&mut state, None, Some(&missing(8)));
        add_gap(&mut state.gaps, at(2), at(5));
        name_target(&mut state, at(10), UnixNanos(0));
        count(&mut state, None, Some(&missing(11)));
        // More gaps than are told apart: the newest of before and the first of after become one.
        add_gap(&mut state.gaps, at(9), at(14));
        add_gap(&mut state.gaps, at(20), at(22));
        assert!(state.target.is_some());
        count(&mut state, Some(&missing(8)), None);
        assert_eq!((state.target, state.pending_segments), (None, 1));
        assert_eq!(seen(&state.gaps), [(11, 14), (20, 22)]);
    }

    #[test]
    fn a_target_is_given_up_for_a_newer_one_when_it_takes_too_long() {
        let mut state = v1::CopyState::default();
        name_target(&mut state, at(3), UnixNanos(0));
        assert_eq!(state.target, None, "nothing is missing");
        let missing = v1::MissingSegment::default();
        count(&mut state, None, Some(&missing));
        name_target(&mut state, at(3), UnixNanos(0));
        name_target(&mut state, at(5), UnixNanos(TARGET_NANOS_MAX - 1));
        assert_eq!(position(state.target), at(3));
        let kept = v1::MissingSegment {
            freed: Some(at(4).into()),
            ..missing
        };
        assert!(!is_needless(&state, &kept));
        name_target(&mut state, at(5), UnixNanos(TARGET_NANOS_MAX));
        assert_eq!(position(state.target), at(5));
        assert!(is_needless(&state, &kept));
    }
}
