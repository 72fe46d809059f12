//! Whether a mirror's last entry is in its source's history, once the log no longer shows that.
//!
//! A source that was rolled back commits the same positions again, but later. Its slot therefore
//! notes when the positions after the mirror's last report were committed. It does so for spans of
//! commits, which end with their second and with each election, because a rollback leads to one.

use crate::ids::{Position, UnixNanos};
use crate::v1;

/// A mirror reports every second, so its last entry is shortly after its last report.
const SPANS_MAX: usize = 32;

fn second(time: UnixNanos) -> i64 {
    time.0.div_euclid(1_000_000_000)
}

impl v1::MirrorSlot {
    /// Notes a commit of the volume. Returns whether the slot has changed.
    #[doc(hidden)]
    pub fn note_commit(&mut self, position: Position, time: UnixNanos) -> bool {
        let last = self.commit_times.last().map(|it| second(UnixNanos(*it)));
        let is_new = !self.is_full() && (self.follows_election || last != Some(second(time)));
        if is_new {
            self.commit_seqs.push(position.seq);
            self.commit_times.push(time.0);
            self.follows_election = false;
        }
        is_new
    }

    /// Notes the mirror's last entry and its commit time. The volume's own is `head`.
    #[doc(hidden)]
    pub fn note_report(&mut self, applied: (Position, UnixNanos), head: (Position, UnixNanos)) {
        let noted = self.noted_up_to(applied.0);
        match self.matches(applied.0, applied.1) {
            Some(false) => return,
            Some(true) => self.confirmed = Some(applied.0.into()),
            None => {}
        }
        // A full list has missed commits, so it can only begin again.
        let obsolete = match self.is_full() {
            true if noted == SPANS_MAX => noted,
            true => 0,
            false => noted.saturating_sub(1),
        };
        self.commit_seqs.drain(..obsolete);
        self.commit_times.drain(..obsolete);
        // The head may be from before an election, which must still end its span.
        let follows_election = std::mem::take(&mut self.follows_election);
        self.note_commit(head.0, head.1);
        self.follows_election = follows_election;
    }

    /// Whether the source has the entry at `position` that was committed at `time`. `None` means
    /// that the slot cannot tell.
    #[doc(hidden)]
    pub fn has_entry(&self, position: Position, time: UnixNanos) -> Option<bool> {
        let (from, to) = match self.began {
            Some(began) => (Some(began), self.confirmed),
            // An earlier release has created it.
            None => (self.applied, self.applied),
        };
        let range = from.zip(to).map(|(from, to)| from.into()..=to.into());
        let is_confirmed =
            range.is_some_and(|it: std::ops::RangeInclusive<Position>| it.contains(&position));
        self.matches(position, time)
            .or(is_confirmed.then_some(true))
    }

    fn is_full(&self) -> bool {
        self.commit_seqs.len() >= SPANS_MAX
    }

    fn noted_up_to(&self, position: Position) -> usize {
        self.commit_seqs.partition_point(|seq| *seq <= position.seq)
    }

    fn matches(&self, position: Position, time: UnixNanos) -> Option<bool> {
        let noted = Some(self.noted_up_to(position)).filter(|it| *it < SPANS_MAX)?;
        let first = UnixNanos(*self.commit_times.get(noted.checked_sub(1)?)?);
        Some(first <= time && second(first) == second(time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entry `seq` with a commit time.
    fn entry(seq: u64, second: i64) -> (Position, UnixNanos) {
        let position = v1::Position { epoch: 0, seq };
        (
            position.into(),
            UnixNanos(second * 1_000_000_000 + seq as i64),
        )
    }

    /// The volume commits two entries in each second, from 10 to `last`.
    fn slot(last: u64) -> v1::MirrorSlot {
        let mut slot = v1::MirrorSlot {
            began: Some(entry(10, 5).0.into()),
            ..Default::default()
        };
        for (position, time) in (10..=last).map(|seq| entry(seq, seq as i64 / 2)) {
            slot.note_commit(position, time);
        }
        slot
    }

    fn has(slot: &v1::MirrorSlot, seq: u64, second: i64) -> Option<bool> {
        let (position, time) = entry(seq, second);
        slot.has_entry(position, time)
    }

    #[test]
    fn an_entry_that_the_source_has_committed_at_another_time_is_not_in_its_history() {
        let slot = slot(1000);
        assert_eq!(
            [has(&slot, 13, 6), has(&slot, 13, 5)],
            [Some(true), Some(false)]
        );
        assert_eq!([has(&slot, 9, 4), has(&slot, 500, 250)], [None, None]);
    }

    #[test]
    fn a_rollback_within_one_second_is_found_by_its_election() {
        let (mut slot, (position, lost)) = (slot(10), entry(11, 5));
        slot.follows_election = true;
        slot.note_report(entry(10, 5), entry(10, 5));
        slot.note_commit(position, UnixNanos(lost.0 + 1));
        assert_eq!(
            [has(&slot, 10, 5), has(&slot, 11, 5)],
            [Some(true), Some(false)]
        );
    }

    #[test]
    fn only_a_report_with_the_right_time_confirms_earlier_entries() {
        let mut short = slot(30);
        short.note_report(entry(20, 3), entry(30, 15));
        assert_eq!(has(&short, 20, 3), Some(false));
        short.note_report(entry(20, 10), entry(30, 15));
        assert_eq!(short.commit_seqs, [20, 22, 24, 26, 28, 30]);
        assert_eq!([has(&short, 12, 6), has(&short, 9, 4)], [Some(true), None]);

        let mut long = slot(1000);
        long.note_report(entry(500, 250), entry(1000, 500));
        assert_eq!(
            [has(&long, 500, 250), has(&long, 1000, 500)],
            [None, Some(true)]
        );
    }
}
