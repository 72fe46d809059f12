//! Holds the objects that kept locations name, and knows which of them the replica bucket has.

use heliofs_proto::ids::{Position, SegmentId, UnixNanos, VolumeId};
use heliofs_proto::v1;
use meta_core::records::{Record, SegmentRecord};
use meta_core::{Change, keys};
use prost::Message;

use super::{ApplyError, Group};
use crate::store::{kept, local};

/// The record that makes a copier look for a held object in the replica bucket.
fn unchecked(former: &v1::FormerSegment, at: Position) -> v1::MissingSegment {
    let segment = former.segment.unwrap_or_default();
    v1::MissingSegment {
        since: Some(at.into()),
        length: segment.length,
        checksum: segment.checksum,
        look: true,
        freed: former.is_freed.then(|| at.into()),
        ..v1::MissingSegment::default()
    }
}

impl Group<'_, '_> {
    pub(super) fn former(
        &self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<Option<v1::FormerSegment>, ApplyError> {
        Ok(match self.kept.get(&local::former(volume, segment)) {
            Some(value) => value.as_deref().map(kept::decode_former).transpose()?,
            None if self.kept_bytes(volume) == 0 => None,
            None => kept::former(self.generation, volume, segment)?,
        })
    }

    fn put_former(&mut self, key: Vec<u8>, former: &v1::FormerSegment) {
        let value = former.encode_to_vec();
        self.put_local(&key, &value);
        self.kept.insert(key, Some(value.into()));
    }

    /// Returns whether the segment is held.
    fn edit_former(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        edit: impl FnOnce(&mut v1::FormerSegment),
    ) -> Result<bool, ApplyError> {
        let Some(mut former) = self.former(volume, segment)? else {
            return Ok(false);
        };
        edit(&mut former);
        self.put_former(local::former(volume, segment), &former);
        Ok(true)
    }

    /// Holds a segment from which the command with these `changes` has moved data. The caller must
    /// keep a location in it. Returns `false` if the segment was gone before that command.
    pub(super) fn hold_former(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        changes: &[Change],
    ) -> Result<bool, ApplyError> {
        if self.former(volume, segment)?.is_some() {
            return Ok(true);
        }
        let key = keys::segment(volume, segment);
        let changed = changes.binary_search_by(|change| change.key.cmp(&key));
        let Some(old) = changed.ok().and_then(|index| changes[index].old.as_ref()) else {
            return Ok(false);
        };
        let record = SegmentRecord::decode(&key, old)?;
        let former = v1::FormerSegment {
            segment: Some(v1::Segment {
                id: segment.0,
                length: record.length,
                checksum: record.checksum,
                data_bytes: record.data_bytes,
                ..v1::Segment::default()
            }),
            is_stored: self.missing(volume, segment)?.is_none()
                && !self.is_unscanned(volume, segment),
            ..v1::FormerSegment::default()
        };
        self.put_former(local::former(volume, segment), &former);
        Ok(true)
    }

    pub(super) fn refer_to_former(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<(), ApplyError> {
        self.edit_former(volume, segment, |it| it.references += 1)
            .map(drop)
    }

    /// A kept location is gone. With the last one, a freed segment enters the deletion queue.
    pub(super) fn release_former(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        time: UnixNanos,
    ) -> Result<(), ApplyError> {
        let Some(mut former) = self.former(volume, segment)? else {
            return Ok(());
        };
        let key = local::former(volume, segment);
        former.references = former.references.saturating_sub(1);
        if former.references > 0 {
            self.put_former(key, &former);
            return Ok(());
        }
        self.delete_local(&key);
        self.kept.insert(key, None);
        if former.is_freed && self.segment(volume, segment)?.is_none() {
            let head = self
                .memory
                .volumes
                .get(&volume)
                .map(|it| it.digest.position);
            let length = former.segment.map_or(0, |it| it.length);
            self.queue_deletion(volume, (segment, length), time, head.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Returns whether a freed segment is held, and must not enter the deletion queue yet.
    pub(super) fn free_former(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<bool, ApplyError> {
        self.edit_former(volume, segment, |it| it.is_freed = true)
    }

    pub(super) fn set_former_stored(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        is_stored: bool,
    ) -> Result<(), ApplyError> {
        self.edit_former(volume, segment, |it| it.is_stored = is_stored)
            .map(drop)
    }

    /// Has a copier verify each held object before data returns to it. That return frees the newer
    /// segment, which may be the only intact one.
    pub(super) fn doubt_stored_formers(
        &mut self,
        volume: VolumeId,
        at: Position,
    ) -> Result<(), ApplyError> {
        for (key, value) in self.kept_in(volume, local::all_former(volume))? {
            let mut former = kept::decode_former(&value)?;
            let Some(segment) = former.segment.filter(|_| former.is_stored) else {
                continue;
            };
            former.is_stored = false;
            self.put_former(key, &former);
            let old = self.missing(volume, SegmentId(segment.id))?;
            self.set_missing(
                volume,
                SegmentId(segment.id),
                old.as_ref(),
                Some(unchecked(&former, at)),
            );
        }
        Ok(())
    }

    /// A load has deleted all records of missing segments, and its walk visits only live ones. A
    /// held object that nobody looks for would be released.
    pub(super) fn look_for_formers(
        &mut self,
        volume: VolumeId,
        at: Position,
    ) -> Result<(), ApplyError> {
        for value in self.kept_in(volume, local::all_former(volume))?.values() {
            let former = kept::decode_former(value)?;
            if let Some(segment) = former.segment.filter(|_| !former.is_stored) {
                self.set_missing(
                    volume,
                    SegmentId(segment.id),
                    None,
                    Some(unchecked(&former, at)),
                );
            }
        }
        Ok(())
    }

    /// Whether the replica bucket has a held segment, or may still get it.
    pub(super) fn may_get_former(
        &self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<bool, ApplyError> {
        Ok(self.former(volume, segment)?.is_some_and(|it| it.is_stored)
            || self.missing(volume, segment)?.is_some()
            || self.segment(volume, segment)?.is_some())
    }

    /// Whether the objects that a restoration returns to are still held. One that was released after
    /// the leader had proposed it may be deleted already.
    pub(super) fn can_restore(
        &self,
        volume: VolumeId,
        op: &v1::RestoreInline,
    ) -> Result<bool, ApplyError> {
        for segment in &op.segments {
            if !self
                .former(volume, SegmentId(segment.id))?
                .is_some_and(|it| it.is_stored)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
