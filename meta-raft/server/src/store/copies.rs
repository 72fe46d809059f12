//! What the state knows of a region's own bucket: what it lacks, and up to which position it lacks nothing.

use heliofs_proto::ids::{Position, SegmentId, VolumeId};
use heliofs_proto::v1;
use meta_core::{Corruption, query};
use prost::Message;

use super::copy_state::position;
use super::state::{Known, State};
use super::{io_error, local};

impl Known {
    /// The oldest position of a dump that is held in this cluster's slots.
    pub(super) fn oldest_hold(&self) -> Option<Position> {
        let holds = self.slots.values().filter(|it| it.is_hold());
        holds.map(|it| position(it.oldest)).min()
    }

    /// What is freed after this position is copied all the same, for a hold of this cluster or for
    /// the `retention` of a promoted volume.
    pub(super) fn copied_from(&self, retention: &v1::Retention) -> Option<Position> {
        let own = retention.oldest().filter(|_| self.record.mirror.is_none());
        let oldest = own.into_iter().chain(self.oldest_hold()).min();
        oldest.filter(|_| !self.is_on_demand())
    }
}

impl State {
    /// See [`Known::copied_from`].
    pub(crate) fn copied_from(&self, volume: VolumeId) -> Result<Option<Position>, Corruption> {
        let retention = query::retention(&self.view(), volume)?;
        let known = self.lock_volume(volume);
        Ok(known.and_then(|it| it.copied_from(&retention)))
    }

    /// Whether the volume's objects are copied into this region's bucket from another one.
    pub fn is_dual(&self, volume: VolumeId) -> bool {
        let known = self.lock_volume(volume);
        known.is_some_and(|known| known.record.second.is_some())
    }

    /// How far the region's bucket is; `None`: the volume has one bucket.
    pub fn copy_state(&self, volume: VolumeId) -> Option<v1::CopyState> {
        let known = self.lock_volume(volume)?;
        known.record.second.as_ref()?;
        Some(known.copies.clone())
    }

    /// The greatest position all of whose segments are in the region's bucket, quarantined ones excepted; the volume's position
    /// when it has one bucket.
    pub fn complete(&self, volume: VolumeId) -> std::io::Result<Position> {
        let known = || {
            let known = self.lock_volume(volume)?;
            let copies = known.record.second.as_ref().map(|_| known.copies.clone());
            Some((known.digest.position, copies))
        };
        let applied = match known() {
            None => return Ok(Position::START),
            Some((applied, None)) => return Ok(applied),
            Some((_, Some(copies))) if copies.on_demand => return Ok(Position::START),
            Some((applied, Some(_))) => applied,
        };
        // What is missing is read after the position, and the gaps after that: what came since can only make the answer older,
        // and what was freed since has left its gap. One that is gone again was closed by a later position that is complete.
        let mut limit = match self.pending(volume, 1)?.first() {
            Some((since, _)) => before(*since).min(applied),
            None => applied,
        };
        let Some((_, Some(copies))) = known() else {
            return Ok(Position::START);
        };
        if copies.walk != 0 && copies.first_walk {
            return Ok(Position::START);
        }
        for gap in copies.gaps.iter().rev() {
            let (from, to) = (position(gap.from), position(gap.to));
            if from <= limit && limit < to {
                limit = before(from);
            }
        }
        Ok(limit)
    }

    /// The oldest position whose segments may still be read or copied from the source's bucket.
    pub fn oldest_in_use(&self, volume: VolumeId) -> Position {
        let Some(head) = self.position(volume) else {
            return Position::START;
        };
        let Some(copies) = self.copy_state(volume) else {
            // Its own mirrors read from there, too.
            return self.slots_horizon(volume).map_or(head, |it| head.min(it));
        };
        let needed_after = |from: Position| {
            // An unreadable index must not release anything.
            let lacking = self.lacking_since(volume).unwrap_or(Some(Position::START));
            lacking.map_or(head, before).max(from)
        };
        let for_backup = (copies.backup_from)
            .map(|from| needed_after(from.into()).max(position(copies.overdue)));
        let hold = self.lock_volume(volume).and_then(|it| it.oldest_hold());
        let for_holds = hold.map(|hold| {
            // The replica bucket never gets what was freed before its first scan had ended.
            let is_copied = !copies.on_demand && position(copies.walk_ended) <= hold;
            if is_copied { needed_after(hold) } else { hold }
        });
        let held = [copies.target.map(Position::from), for_backup, for_holds];
        held.into_iter().flatten().fold(head, Position::min)
    }

    /// The first position that may refer to an object which the replica bucket lacks and can still get.
    pub(crate) fn lacking_since(&self, volume: VolumeId) -> std::io::Result<Option<Position>> {
        // In this order, because the walk adds to the index until it ends.
        if self.copy_state(volume).is_some_and(|it| it.first_walk) {
            return Ok(Some(Position::START));
        }
        Ok(self.pending(volume, 1)?.first().map(|(since, _)| *since))
    }

    /// Whether the replica bucket gets only the objects that its region asks for.
    pub(crate) fn is_on_demand(&self, volume: VolumeId) -> bool {
        self.lock_volume(volume).is_some_and(|it| it.is_on_demand())
    }

    /// As [`State::pending`], of the segments that are to be copied.
    pub(crate) fn backlog(
        &self,
        volume: VolumeId,
        max: usize,
    ) -> std::io::Result<Vec<(Position, SegmentId)>> {
        if self.is_on_demand(volume) {
            self.indexed(local::all_wanted(volume), max)
        } else {
            self.pending(volume, max)
        }
    }

    /// The oldest missing segments that are not quarantined, at most `max`, and since when they are referenced.
    pub fn pending(
        &self,
        volume: VolumeId,
        max: usize,
    ) -> std::io::Result<Vec<(Position, SegmentId)>> {
        self.indexed(local::all_pending(volume), max)
    }

    fn indexed(
        &self,
        index: local::KeyRange,
        max: usize,
    ) -> std::io::Result<Vec<(Position, SegmentId)>> {
        let generation = self.generation();
        let mut found = Vec::new();
        for item in generation.local_range(index).take(max) {
            let (key, _) = item.map_err(io_error)?;
            found.extend(local::decode_pending(&key));
        }
        Ok(found)
    }

    /// What is known of a segment that the region's bucket lacks; `None`: it has it, or the segment does not exist.
    pub fn missing(
        &self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> std::io::Result<Option<v1::MissingSegment>> {
        let generation = self.generation();
        let key = local::missing(volume, segment);
        let found = generation.db.get_pinned_cf(generation.local(), key);
        let decoded = found
            .map_err(io_error)?
            .map(|bytes| v1::MissingSegment::decode(bytes.as_ref()));
        decoded.transpose().map_err(std::io::Error::other)
    }

    /// Whether the region's bucket lacks anything.
    pub fn lacks_any(&self, volume: VolumeId) -> bool {
        self.is_lacking()
            && self
                .lock_volume(volume)
                .is_some_and(|known| known.lacks_any())
    }

    /// Missing segments with ids above `after`, ascending.
    pub fn all_missing(
        &self,
        volume: VolumeId,
        after: SegmentId,
        max: usize,
    ) -> std::io::Result<Vec<(SegmentId, v1::MissingSegment)>> {
        let generation = self.generation();
        let (_, to) = local::all_missing(volume);
        let from = local::missing(volume, SegmentId(after.0.saturating_add(1)));
        let mut found = Vec::new();
        for item in generation.local_range((from, to)).take(max) {
            let (key, value) = item.map_err(io_error)?;
            let Some(id) = key.last_chunk() else { continue };
            let record = v1::MissingSegment::decode(value.as_ref());
            let record = record.map_err(std::io::Error::other)?;
            found.push((SegmentId(u64::from_be_bytes(*id)), record));
        }
        Ok(found)
    }
}

/// The position in front of one.
fn before(at: Position) -> Position {
    match at.seq {
        0 | 1 => Position::START,
        seq => Position { seq: seq - 1, ..at },
    }
}
