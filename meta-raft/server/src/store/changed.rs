//! What has changed in a volume, so that maintenance need not look at the rest.
//!
//! This is kept only in memory. A node that has lost it lets compaction examine every segment once.

use std::collections::BTreeMap;

use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::v1;
use meta_core::keys::{self, Tag};
use meta_core::records::{Record, SegmentRecord};
use meta_core::{Change, Corruption, View, query};

use super::state::State;

/// So many segments take about 30 MiB. Beyond that, the node forgets what has been examined.
const SEGMENTS_MAX: usize = 1 << 20;

/// The changes of one volume.
#[derive(Debug, Default)]
pub(super) struct Changed {
    records: u64,
    /// It begins with the first survey that asks this node.
    unexamined: Option<Unexamined>,
}

#[derive(Debug)]
struct Unexamined {
    /// Changes after this position are known.
    since: u64,
    /// Each with the position of its last change.
    segments: BTreeMap<SegmentId, u64>,
    /// A survey with this threshold has examined all other segments. 0: none has ended yet.
    live_percent_max: u32,
}

impl Changed {
    /// Notes the changes of the command at `seq`.
    pub(super) fn note(&mut self, seq: u64, changes: &[Change]) {
        self.records += changes.len() as u64;
        let Some(unexamined) = &mut self.unexamined else {
            return;
        };
        for change in changes {
            if Tag::of(&change.key) == Some(Tag::Segment)
                && let Some(segment) = keys::number(&change.key, 0).map(SegmentId)
            {
                match change.new {
                    Some(_) => unexamined.segments.insert(segment, seq),
                    None => unexamined.segments.remove(&segment),
                };
            }
        }
        if unexamined.segments.len() > SEGMENTS_MAX {
            self.unexamined = None;
        }
    }

    /// The segments that a survey at `seq` must examine, or `None` if it must examine all.
    fn changed_segments(
        &mut self,
        seq: u64,
        live_percent_max: u32,
    ) -> Option<&BTreeMap<SegmentId, u64>> {
        let unexamined = self.unexamined.get_or_insert_with(|| Unexamined {
            since: seq,
            segments: BTreeMap::new(),
            live_percent_max: 0,
        });
        let is_enough = (1..=unexamined.live_percent_max).contains(&live_percent_max);
        is_enough.then_some(&unexamined.segments)
    }

    fn surveyed(&mut self, survey: &v1::Surveyed, live_percent_max: u32) {
        let Some(unexamined) = self.unexamined.as_mut().filter(|it| it.since <= survey.seq) else {
            return;
        };
        // An older survey must not report after this one, because it may have missed its pending ones.
        unexamined.since = survey.seq;
        unexamined.segments.retain(|_, seq| *seq > survey.seq);
        for segment in survey.pending.iter().copied().map(SegmentId) {
            unexamined.segments.entry(segment).or_insert(survey.seq);
        }
        unexamined.live_percent_max = if survey.only_changed {
            live_percent_max.min(unexamined.live_percent_max)
        } else {
            live_percent_max
        };
    }
}

/// One page of the segments that compaction must examine.
pub(crate) struct ToExamine {
    pub(crate) segments: Vec<(SegmentId, SegmentRecord)>,
    /// The page shows every change up to this position.
    pub(crate) seq: u64,
    pub(crate) only_changed: bool,
}

impl State {
    /// How many records have changed since this node has started or loaded the volume.
    #[doc(hidden)]
    pub fn changed_records(&self, volume: VolumeId) -> u64 {
        let memory = self.memory();
        memory
            .volumes
            .get(&volume)
            .map_or(0, |it| it.changed.records)
    }

    /// Up to `max` segments after `after`. A short page is the last.
    pub(crate) fn segments_to_examine(
        &self,
        volume: VolumeId,
        (after, max): (SegmentId, usize),
        live_percent_max: u32,
    ) -> Result<ToExamine, Corruption> {
        // No command is applied meanwhile, so the records agree with the list.
        let mut memory = self.memory();
        let (seq, changed) = memory.volumes.get_mut(&volume).map_or((0, None), |known| {
            let seq = known.digest.position.seq;
            (seq, known.changed.changed_segments(seq, live_percent_max))
        });
        let Some(changed) = changed else {
            drop(memory);
            return Ok(ToExamine {
                segments: self.snapshot_view(|view| query::segments(view, volume, after, max))?,
                seq,
                only_changed: false,
            });
        };
        let (view, mut segments) = (self.view(), Vec::new());
        for id in changed
            .range(after..)
            .map(|it| *it.0)
            .filter(|it| *it > after)
        {
            if segments.len() == max {
                break;
            }
            // A pending segment may have been freed before it was reported.
            let key = keys::segment(volume, id);
            if let Some(value) = view.get(&key)? {
                segments.push((id, SegmentRecord::decode(&key, &value)?));
            }
        }
        Ok(ToExamine {
            segments,
            seq,
            only_changed: true,
        })
    }

    /// A survey with this threshold has examined what it was given.
    pub(crate) fn surveyed(&self, volume: VolumeId, survey: &v1::Surveyed, live_percent_max: u32) {
        if let Some(known) = self.memory().volumes.get_mut(&volume)
            && survey.seq <= known.digest.position.seq
        {
            known.changed.surveyed(survey, live_percent_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(changed: &mut Changed, seq: u64, segment: u64) {
        let change = Change {
            key: keys::segment(VolumeId(1), SegmentId(segment)),
            old: None,
            new: Some(bytes::Bytes::new()),
        };
        changed.note(seq, &[change]);
    }

    fn listed(changed: &mut Changed, seq: u64, percent: u32) -> Option<Vec<u64>> {
        let listed = changed.changed_segments(seq, percent)?;
        Some(listed.keys().map(|it| it.0).collect())
    }

    fn survey(seq: u64, only_changed: bool, pending: &[u64]) -> v1::Surveyed {
        v1::Surveyed {
            seq,
            only_changed,
            pending: pending.to_vec(),
            ..v1::Surveyed::default()
        }
    }

    #[test]
    fn a_survey_leaves_what_has_changed_since_it_began_and_what_is_pending() {
        let mut changed = Changed::default();
        write(&mut changed, 1, 11);
        assert_eq!(listed(&mut changed, 5, 70), None);
        write(&mut changed, 6, 12);
        changed.surveyed(&survey(5, false, &[3]), 70);
        assert_eq!(listed(&mut changed, 6, 70), Some(vec![3, 12]));
        assert_eq!(listed(&mut changed, 6, 90), None, "more is sparse for it");
        changed.surveyed(&survey(6, true, &[]), 50);
        assert_eq!(listed(&mut changed, 6, 50), Some(vec![]));
        assert_eq!(listed(&mut changed, 6, 70), None);
    }

    #[test]
    fn a_survey_that_began_at_another_leader_proves_nothing() {
        let mut changed = Changed::default();
        assert_eq!(listed(&mut changed, 9, 70), None);
        changed.surveyed(&survey(8, false, &[]), 70);
        changed.surveyed(&survey(9, true, &[]), 70);
        assert_eq!(listed(&mut changed, 9, 70), None);
    }
}
