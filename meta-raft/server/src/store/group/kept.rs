//! Keeps the inline data that a replayed move displaces, until its segment is copied or freed.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliofs_proto::ids::{Ino, SegmentId, VolumeId};
use heliofs_proto::limits::CORE_LEVEL_SMALL_DATA;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::records::{ExtentData, ExtentRecord, Record, SegmentRecord};
use meta_core::{Applied, Change, Corruption, keys, query};

use super::{ApplyError, Group};
use crate::store::kept::{self, Records, Span};
use crate::store::local::{self, KeyRange};

/// The most that is kept for a volume, so that a mirror for which nobody copies does not fill its
/// disks. All nodes must agree on it, so changing it needs a new feature version.
const KEPT_BYTES_MAX: u64 = 1 << 30;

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
        // Below this version, the cluster may have nodes that keep nothing.
        let settings = query::settings(&self.overlay, volume)?;
        if settings.is_none_or(|it| it.core_level < CORE_LEVEL_SMALL_DATA) {
            return Ok(());
        }
        let mut dropped = 0;
        for each in &op.inline {
            let to = Span {
                segment: SegmentId(each.to_segment),
                frame: each.to_frame,
                offset: each.to_frame_offset.into(),
                length: each.length,
            };
            dropped += self.keep(
                volume,
                to,
                displaced(volume, each, changes)?,
                KEPT_BYTES_MAX,
            )?;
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
            dropped += self.keep(volume, to, parts, 2 * KEPT_BYTES_MAX)?;
        }
        if dropped > 0 {
            tracing::warn!(
                volume = self.name(volume),
                bytes = dropped,
                "the mirror cannot keep more inline data, so these bytes depend on the source \
                 bucket until they are copied; run `heliofs mirror worker`"
            );
        }
        Ok(())
    }

    /// Stores parts of a span if the replica bucket lacks it. Returns the bytes that did not fit.
    fn keep(
        &mut self,
        volume: VolumeId,
        span: Span,
        parts: Vec<(u64, ExtentRecord)>,
        limit: u64,
    ) -> Result<u64, ApplyError> {
        let missing = self.missing(volume, span.segment)?;
        if parts.is_empty() || missing.is_none_or(|it| it.freed.is_some()) {
            return Ok(0);
        }
        // The moves of a file and of its clone may name the same span.
        let present = self.kept_in(volume, span.keys(volume))?;
        let (mut total, mut dropped) = (self.kept_bytes(volume), 0);
        for (skip, part) in parts {
            let offset = span.offset + skip;
            let key = local::kept(volume, span.segment, span.frame, offset, part.length);
            if present.contains_key(&key) {
                continue;
            }
            let value = part.encode();
            if total + size(&key, &value) > limit {
                dropped += part.length;
                continue;
            }
            total += size(&key, &value);
            self.put_local(&key, &value);
            self.kept.insert(key, Some(value));
        }
        self.set_kept_bytes(volume, total);
        Ok(dropped)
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

    /// Removes what is kept for segments that the copy which is being loaded does not have.
    pub(super) fn release_kept_before_swap(&mut self, volume: VolumeId) -> Result<(), ApplyError> {
        let generation = self.generation;
        let identity = |record: SegmentRecord| (record.length, record.checksum);
        for segment in kept::segments(generation, volume)? {
            let key = keys::segment(volume, segment);
            let beside = generation.halves.places().beside(&key).to_vec();
            let loaded = generation.db.get_cf(generation.replicated(), beside);
            let loaded = loaded.map_err(ApplyError::Write)?.map(Bytes::from);
            let loaded = loaded.map(|value| SegmentRecord::decode(&key, &value));
            if loaded.transpose()?.map(identity) != self.segment(volume, segment)?.map(identity) {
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
