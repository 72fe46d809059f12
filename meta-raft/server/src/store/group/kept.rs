//! Keeps the inline data that a replayed move displaces, until its segment is copied or freed.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliofs_proto::ids::{Ino, SegmentId, VolumeId};
use heliofs_proto::limits::CORE_LEVEL_SMALL_DATA;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::records::{ExtentData, ExtentRecord, Record};
use meta_core::{Applied, Change, Corruption, keys, query};

use super::{ApplyError, Group};
use crate::store::kept::{self, Records, Span};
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
            Some(Op::Relocate(op)) if mirrored => self.keep_moved(volume, op, &applied.changes)?,
            Some(Op::RestoreInline(op)) if !mirrored => {
                for segment in &op.finished {
                    self.release_kept(volume, SegmentId(*segment))?;
                }
            }
            _ => {}
        }
        for segment in &applied.freed {
            self.release_kept(volume, *segment)?;
        }
        Ok(())
    }

    fn keep_moved(
        &mut self,
        volume: VolumeId,
        op: &v1::Relocate,
        changes: &[Change],
    ) -> Result<(), ApplyError> {
        if !self.may_keep(volume)? {
            return Ok(());
        }
        for each in &op.inline {
            let to = Span {
                segment: SegmentId(each.to_segment),
                frame: each.to_frame,
                offset: each.to_frame_offset.into(),
                length: each.length,
            };
            if self.may_lack(volume, to.segment)? {
                self.keep(volume, to, displaced(volume, each, changes)?)?;
            }
        }
        for each in &op.moves {
            let span = |segment, frame, offset: u32| Span {
                segment: SegmentId(segment),
                frame,
                offset: offset.into(),
                length: each.length,
            };
            let from = span(each.from_segment, each.from_frame, each.from_frame_offset);
            let to = span(each.to_segment, each.to_frame, each.to_frame_offset);
            let parts = from.parts(&self.kept_in(volume, from.keys(volume))?)?;
            // Compacted data is kept twice until its old segment is freed.
            if !parts.is_empty() && self.may_lack(volume, to.segment)? {
                self.keep(volume, to, parts)?;
            }
        }
        Ok(())
    }

    /// Below this feature version, the cluster may have nodes that keep nothing.
    fn may_keep(&self, volume: VolumeId) -> Result<bool, ApplyError> {
        let settings = query::settings(&self.overlay, volume)?;
        Ok(settings.is_some_and(|it| it.core_level >= CORE_LEVEL_SMALL_DATA))
    }

    /// Whether a segment is in use, and not known to be in the replica bucket.
    fn may_lack(&self, volume: VolumeId, segment: SegmentId) -> Result<bool, ApplyError> {
        if let Some(missing) = self.missing(volume, segment)? {
            return Ok(missing.freed.is_none());
        }
        // After a load, a segment is listed as missing only once the scan has reached it.
        let copies = self.memory.volumes.get(&volume).map(|known| &known.copies);
        let is_unscanned = copies.is_some_and(|it| it.first_walk && it.walked < segment.0);
        Ok(is_unscanned && self.segment(volume, segment)?.is_some())
    }

    /// Stores parts of a span. There is no limit, because replay waits for free disk space.
    fn keep(
        &mut self,
        volume: VolumeId,
        span: Span,
        parts: Vec<(u64, ExtentRecord)>,
    ) -> Result<(), ApplyError> {
        // The moves of a file and of its clone may name the same span.
        let present = self.kept_in(volume, span.keys(volume))?;
        let mut total = self.kept_bytes(volume);
        for (skip, part) in parts {
            let offset = span.offset + skip;
            let key = local::kept(volume, span.segment, span.frame, offset, part.length);
            if present.contains_key(&key) {
                continue;
            }
            let value = part.encode();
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
    ) -> Result<(), ApplyError> {
        // One by one, because many range deletions would slow down all reads of local records.
        for (key, value) in self.kept_in(volume, local::kept_of(volume, segment))? {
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
            self.set_kept_bytes(volume, 0);
            return Ok(());
        }
        let generation = self.generation;
        let copy = SnapshotView::incoming(generation, volume);
        for segment in kept::segments(generation, volume)? {
            let loaded = kept::identity(&copy, volume, segment)?;
            if loaded != kept::identity(&self.overlay, volume, segment)? {
                self.release_kept(volume, segment)?;
            }
        }
        Ok(())
    }

    fn kept_in(&self, volume: VolumeId, (from, to): KeyRange) -> Result<Records, Corruption> {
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

    fn kept_bytes(&self, volume: VolumeId) -> u64 {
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
