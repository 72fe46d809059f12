//! Keeps the inline data or the location that a replayed move displaces, until the new segment is
//! copied or freed.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SegmentId, UnixNanos, VolumeId};
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::records::{ExtentData, ExtentRecord, Record};
use meta_core::{Applied, Change, Corruption, keys, query};

use super::{ApplyError, Group};
use crate::store::kept::{self, RECORD_BYTES_MAX, Records, Span};
use crate::store::local::{self, KeyRange};
use crate::store::view::SnapshotView;

/// The records that the group has stored, or removed (`None`), and that are not written yet.
pub(super) type Unwritten = BTreeMap<Vec<u8>, Option<Bytes>>;

impl Group<'_, '_> {
    /// Updates the kept data after a command of a volume that has two buckets.
    pub(super) fn note_kept(
        &mut self,
        command: &v1::Command,
        applied: &Applied,
        mirrored: bool,
    ) -> Result<(), ApplyError> {
        let volume = VolumeId(command.volume);
        match &command.op {
            _ if applied.reply.error() != FsError::None => {}
            // The new segment may never be copied, and the nodes would keep its data for ever.
            _ if self.is_on_demand(volume) => {}
            Some(Op::Relocate(op)) if mirrored => self.keep_moved(volume, op, &applied.changes)?,
            Some(Op::RestoreInline(op)) if mirrored => {
                for each in &op.extents {
                    let record = ExtentRecord::decode(&[], &each.record)?;
                    let Some(to) = Span::of(&record) else {
                        continue;
                    };
                    let from = span(each.segment, each.frame, each.frame_offset, to.length);
                    self.keep_location(volume, from, to, &applied.changes)?;
                }
            }
            Some(Op::RestoreInline(op)) => {
                for segment in &op.finished {
                    self.release_kept(volume, SegmentId(*segment), applied.time)?;
                }
            }
            _ => {}
        }
        for segment in &applied.freed {
            self.release_kept(volume, *segment, applied.time)?;
        }
        Ok(())
    }

    fn keep_moved(
        &mut self,
        volume: VolumeId,
        op: &v1::Relocate,
        changes: &[Change],
    ) -> Result<(), ApplyError> {
        if !self.has_level(volume, Feature::KeptInline.version())? {
            return Ok(());
        }
        for each in &op.inline {
            let to = span(
                each.to_segment,
                each.to_frame,
                each.to_frame_offset,
                each.length,
            );
            if self.may_lack(volume, to.segment)? {
                self.keep(volume, to, displaced(volume, each, changes)?)?;
            }
        }
        for each in &op.moves {
            let from = span(
                each.from_segment,
                each.from_frame,
                each.from_frame_offset,
                each.length,
            );
            let to = span(
                each.to_segment,
                each.to_frame,
                each.to_frame_offset,
                each.length,
            );
            self.keep_location(volume, from, to, changes)?;
        }
        Ok(())
    }

    /// Keeps `from` for `to`, and all that is kept for `from`. Any of those objects may be the one
    /// that reaches the replica bucket.
    fn keep_location(
        &mut self,
        volume: VolumeId,
        from: Span,
        to: Span,
        changes: &[Change],
    ) -> Result<(), ApplyError> {
        if !self.may_lack(volume, to.segment)? {
            return Ok(());
        }
        let mut pieces = Vec::new();
        for (skip, piece) in from.pieces(&self.kept_in(volume, from.keys(volume))?)? {
            let is_useful = match Span::of(&piece) {
                Some(it) => it.segment != to.segment && self.may_get_former(volume, it.segment)?,
                None => true,
            };
            pieces.extend(is_useful.then_some((skip, piece)));
        }
        if self.has_level(volume, Feature::FormerLocations.version())?
            && self.hold_former(volume, from.segment, changes)?
        {
            let starts = (0..from.length).step_by(RECORD_BYTES_MAX as usize);
            pieces.extend(starts.map(|skip| {
                let data = ExtentData::Segment {
                    segment: from.segment,
                    frame: from.frame,
                    // A move ends within its frame.
                    frame_offset: (from.offset + skip) as u32,
                };
                let length = RECORD_BYTES_MAX.min(from.length - skip);
                (
                    skip,
                    ExtentRecord {
                        length,
                        seq: 0,
                        data,
                    },
                )
            }));
        }
        self.keep(volume, to, pieces)
    }

    /// Below such a feature version, the cluster may have nodes that keep less.
    pub(super) fn has_level(&self, volume: VolumeId, level: u32) -> Result<bool, ApplyError> {
        let settings = query::settings(&self.overlay, volume)?;
        Ok(settings.is_some_and(|it| it.core_level >= level))
    }

    /// After a load, a segment is listed as missing only once the scan has reached it.
    pub(super) fn is_unscanned(&self, volume: VolumeId, segment: SegmentId) -> bool {
        let copies = self.memory.volumes.get(&volume).map(|known| &known.copies);
        copies.is_some_and(|it| it.first_walk && it.walked < segment.0)
    }

    /// Whether a segment is in use, and not known to be in the replica bucket.
    fn may_lack(&self, volume: VolumeId, segment: SegmentId) -> Result<bool, ApplyError> {
        if let Some(missing) = self.missing(volume, segment)? {
            return Ok(missing.freed.is_none());
        }
        Ok(self.is_unscanned(volume, segment) && self.segment(volume, segment)?.is_some())
    }

    /// Stores parts of a span. There is no limit, because replay waits for free disk space.
    fn keep(
        &mut self,
        volume: VolumeId,
        span: Span,
        parts: Vec<(u64, ExtentRecord)>,
    ) -> Result<(), ApplyError> {
        // The moves of a file and of its clone may name the same span.
        let mut present = self.kept_in(volume, span.keys(volume))?;
        let mut total = self.kept_bytes(volume);
        for (skip, part) in parts {
            let offset = span.offset + skip;
            let mut key = local::kept(volume, span.segment, span.frame, offset, part.length);
            let former = Span::of(&part).map(|it| it.segment);
            key.extend(former.iter().flat_map(|it| it.0.to_be_bytes()));
            let value = part.encode();
            if present.insert(key.clone(), value.clone()).is_some() {
                continue;
            }
            if let Some(former) = former {
                self.refer_to_former(volume, former)?;
            }
            total += size(&key, &value);
            self.put_local(&key, &value);
            self.kept.insert(key, Some(value));
        }
        self.set_kept_bytes(volume, total);
        Ok(())
    }

    /// Removes what is kept for a segment.
    pub(super) fn release_kept(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        time: UnixNanos,
    ) -> Result<(), ApplyError> {
        // One by one, because many range deletions would slow down all reads of local records.
        for (key, value) in self.kept_in(volume, local::kept_of(volume, segment))? {
            if let Some(former) = Span::of(&ExtentRecord::decode(&key, &value)?) {
                self.release_former(volume, former.segment, time)?;
            }
            let left = self.kept_bytes(volume).saturating_sub(size(&key, &value));
            self.set_kept_bytes(volume, left);
            self.delete_local(&key);
            self.kept.insert(key, None);
        }
        Ok(())
    }

    /// Fits the kept data to the copy that is about to replace the records. `continues` says that
    /// the copy has the same history and a replica bucket.
    pub(super) fn keep_across_load(
        &mut self,
        before: &v1::Volume,
        continues: bool,
    ) -> Result<(), ApplyError> {
        let volume = VolumeId(before.id);
        // In another history, the ID of a segment may stand for other bytes.
        if !continues || !kept::is_trusted(before) {
            let bytes = self.kept_bytes(volume);
            if bytes > 0 {
                tracing::warn!(
                    volume = self.name(volume),
                    bytes,
                    "discarding kept inline data that may differ from the source's"
                );
            }
            self.delete_local_range(local::all_kept(volume));
            self.delete_local_range(local::all_former(volume));
            self.set_kept_bytes(volume, 0);
            return Ok(());
        }
        let generation = self.generation;
        let copy = SnapshotView::incoming(generation, volume);
        for segment in kept::segments(generation, volume)? {
            let loaded = kept::identity(&copy, volume, segment)?;
            if loaded != kept::identity(&self.overlay, volume, segment)? {
                // The load empties the deletion queue, so the time does not matter.
                self.release_kept(volume, segment, UnixNanos(0))?;
            }
        }
        Ok(())
    }

    pub(super) fn kept_in(
        &self,
        volume: VolumeId,
        (from, to): KeyRange,
    ) -> Result<Records, Corruption> {
        if self.kept_bytes(volume) == 0 {
            return Ok(Records::new());
        }
        let mut records = kept::read(self.generation, (from.clone(), to.clone()))?;
        for (key, value) in self.kept.range(from..to) {
            match value {
                Some(value) => records.insert(key.clone(), value.clone()),
                None => records.remove(key),
            };
        }
        Ok(records)
    }

    pub(super) fn kept_bytes(&self, volume: VolumeId) -> u64 {
        let known = self.memory.volumes.get(&volume);
        known.map_or(0, |known| known.copies.kept_inline_bytes)
    }

    fn set_kept_bytes(&mut self, volume: VolumeId, bytes: u64) {
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            known.copies.kept_inline_bytes = bytes;
            self.copies_changed.insert(volume);
        }
    }
}

fn span(segment: u64, frame: u32, offset: u32, length: u64) -> Span {
    Span {
        segment: SegmentId(segment),
        frame,
        offset: offset.into(),
        length,
    }
}

fn size(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

/// The inline extents that a move has replaced, each with its distance from the move's start.
fn displaced(
    volume: VolumeId,
    each: &v1::InlineMove,
    changes: &[Change],
) -> Result<Vec<(u64, ExtentRecord)>, Corruption> {
    let end = each.offset.saturating_add(each.length);
    let index = |offset| {
        let key = keys::extent(volume, Ino(each.ino), offset);
        changes.partition_point(|change| change.key < key)
    };
    let mut parts = Vec::new();
    for change in &changes[index(each.offset)..index(end)] {
        let (Some(old), Some(start)) = (&change.old, keys::number(&change.key, 1)) else {
            continue;
        };
        let extent = ExtentRecord::decode(&change.key, old)?;
        // Otherwise another move of the command has changed it.
        if matches!(extent.data, ExtentData::Inline(_))
            && extent.seq <= each.seq
            && start + extent.length <= end
        {
            parts.push((start - each.offset, extent));
        }
    }
    Ok(parts)
}
