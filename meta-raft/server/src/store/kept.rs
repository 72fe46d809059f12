//! Reads what a mirror keeps while the replica bucket lacks a segment: the inline data and the
//! former locations of the data that was moved into it.
//!
//! The data is stored under its place in the segment and not under a file, so it also serves
//! clones, snapshots and what remains after a partial overwrite. Nothing here needs the volume key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SegmentId, VolumeId};
use heliofs_proto::v1;
use meta_core::records::{ExtentData, ExtentRecord, Record, SegmentRecord};
use meta_core::{Corruption, View, keys, query};
use prost::Message;

use super::local::{self, KeyRange};
use super::state::{Generation, State};
use super::view::SnapshotView;

/// Longer locations are cut, so that a search need not begin at the start of the frame.
pub(super) const RECORD_BYTES_MAX: u64 = 256 << 10;

/// Encoded extents by their local key.
pub(super) type Records = BTreeMap<Vec<u8>, Bytes>;

/// A range of a decoded frame.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) segment: SegmentId,
    pub(super) frame: u32,
    pub(super) offset: u64,
    pub(super) length: u64,
}

impl Span {
    pub(super) fn of(extent: &ExtentRecord) -> Option<Self> {
        let ExtentData::Segment {
            segment,
            frame,
            frame_offset,
        } = extent.data
        else {
            return None;
        };
        Some(Self {
            segment,
            frame,
            offset: frame_offset.into(),
            length: extent.length,
        })
    }

    fn end(self) -> u64 {
        self.offset.saturating_add(self.length)
    }

    /// The keys of all records that may overlap it.
    pub(super) fn keys(self, volume: VolumeId) -> KeyRange {
        let key = |offset| local::kept(volume, self.segment, self.frame, offset, 0);
        let first = self.offset.saturating_sub(RECORD_BYTES_MAX);
        (key(first), key(self.end()))
    }

    /// Cuts the records under [`Self::keys`] to the span. Each comes with its distance from the
    /// start of the span. Data that was moved several times has several.
    pub(super) fn pieces(self, records: &Records) -> Result<Vec<(u64, ExtentRecord)>, Corruption> {
        let mut pieces = Vec::new();
        for (key, value) in records {
            let (_, start) = decode_key(key)?;
            let extent = ExtentRecord::decode(key, value)?;
            let (from, to) = (
                start.max(self.offset),
                self.end().min(start + extent.length),
            );
            if from < to {
                pieces.push((from - self.offset, extent.part(from - start, to - from)));
            }
        }
        Ok(pieces)
    }
}

/// Removes the overlaps of ordered pieces, and joins those that continue each other in a frame.
fn parts(pieces: Vec<(u64, ExtentRecord)>) -> Vec<(u64, ExtentRecord)> {
    let (mut parts, mut next) = (Vec::<(u64, ExtentRecord)>::new(), 0);
    for (start, piece) in pieces {
        let (from, to) = (start.max(next), start + piece.length);
        if from >= to {
            continue;
        }
        let part = piece.part(from - start, to - from);
        match parts.last_mut() {
            Some((_, last)) if from == next && continues(last, &part) => last.length += part.length,
            _ => parts.push((from, part)),
        }
        next = to;
    }
    parts
}

fn continues(left: &ExtentRecord, right: &ExtentRecord) -> bool {
    let spans = Span::of(left).zip(Span::of(right));
    spans.is_some_and(|(a, b)| (a.segment, a.frame, a.end()) == (b.segment, b.frame, b.offset))
}

pub(super) fn decode_former(value: &[u8]) -> Result<v1::FormerSegment, Corruption> {
    v1::FormerSegment::decode(value)
        .map_err(|error| Corruption::Store(format!("a former segment: {error}")))
}

pub(super) fn former(
    generation: &Generation,
    volume: VolumeId,
    segment: SegmentId,
) -> Result<Option<v1::FormerSegment>, Corruption> {
    let found = generation
        .db
        .get_pinned_cf(generation.local(), local::former(volume, segment));
    let found = found.map_err(unreadable)?;
    found.map(|value| decode_former(&value)).transpose()
}

/// A part of an extent that can be read without its segment.
pub(crate) struct Restorable {
    pub(crate) extent: v1::RestoredExtent,
    /// The segment that it returns to, unless it is inline.
    pub(crate) segment: Option<v1::Segment>,
    length: u64,
}

fn decode_key(key: &[u8]) -> Result<(SegmentId, u64), Corruption> {
    local::decode_kept(key).ok_or_else(|| Corruption::Record {
        key: key.to_vec(),
        why: "the key of kept inline data is too short",
    })
}

fn unreadable(error: rocksdb::Error) -> Corruption {
    Corruption::Store(format!("kept inline data: {error}"))
}

pub(super) fn read(generation: &Generation, keys: KeyRange) -> Result<Records, Corruption> {
    let mut records = Records::new();
    for item in generation.local_range(keys) {
        let (key, value) = item.map_err(unreadable)?;
        records.insert(key.into_vec(), Bytes::from(value));
    }
    Ok(records)
}

pub(super) fn segments(
    generation: &Generation,
    volume: VolumeId,
) -> Result<BTreeSet<SegmentId>, Corruption> {
    let (mut from, to) = local::all_kept(volume);
    let mut segments = BTreeSet::new();
    loop {
        let Some(item) = generation.local_range((from, to.clone())).next() else {
            return Ok(segments);
        };
        let (segment, _) = decode_key(&item.map_err(unreadable)?.0)?;
        segments.insert(segment);
        from = local::kept_of(volume, segment).1;
    }
}

/// Whether kept data may outlast a load. A mirror that has stopped by itself may have kept wrong
/// bytes, and only the segment could show that.
pub(super) fn is_trusted(volume: &v1::Volume) -> bool {
    volume.mirror.as_ref().is_some_and(|it| {
        it.state() == v1::MirrorState::Following || it.followed || it.was_handed_over()
    })
}

/// The length and the checksum of a segment's object.
pub(super) fn identity(
    view: &impl View,
    volume: VolumeId,
    segment: SegmentId,
) -> Result<Option<(u64, u32)>, Corruption> {
    let key = keys::segment(volume, segment);
    let value = view.get(&key)?;
    let record = value.map(|value| SegmentRecord::decode(&key, &value));
    Ok(record.transpose()?.map(|it| (it.length, it.checksum)))
}

impl State {
    /// The segments that the replica bucket needs before the load in progress ends, because that
    /// discards the former place of data which they may contain. Blocks while it reads all extents.
    pub fn needed_before_load(&self, volume: VolumeId) -> Result<Vec<v1::CopyTask>, Corruption> {
        let generation = self.generation();
        let old = SnapshotView::new(&generation).uncached();
        // Below this version replay keeps nothing either, and the nodes need no bucket access.
        let settings = query::settings(&old, volume)?;
        if settings.is_none_or(|it| !it.has(Feature::KeptInline)) || self.is_on_demand(volume) {
            return Ok(Vec::new());
        }
        let new = SnapshotView::incoming(&generation, volume);
        let kept = segments(&generation, volume)?;
        let written = self.position(volume).unwrap_or_default().seq;
        let mut needed = query::replacing_segments(&old, &new, volume, &kept, written)?;
        if self.volume(volume).is_some_and(|it| !is_trusted(&it)) {
            needed.extend(kept);
        }
        let mut tasks = Vec::new();
        for segment in needed {
            // Another history may reuse the ID of an object that is still being served.
            if let Some((length, checksum)) = identity(&new, volume, segment)?
                && identity(&old, volume, segment)?.is_none_or(|it| it == (length, checksum))
            {
                tasks.push(v1::CopyTask {
                    segment: segment.0,
                    length,
                    checksum,
                    look: true,
                    ..v1::CopyTask::default()
                });
            }
        }
        Ok(tasks)
    }

    /// The segments for which something is kept.
    pub(crate) fn kept_segments(
        &self,
        volume: VolumeId,
    ) -> Result<BTreeSet<SegmentId>, Corruption> {
        segments(&self.generation(), volume)
    }

    /// The former segments that the replica bucket may have, although no copier has looked yet.
    pub(crate) fn unchecked_formers(
        &self,
        volume: VolumeId,
    ) -> Result<BTreeSet<SegmentId>, Corruption> {
        let mut unchecked = BTreeSet::new();
        for value in read(&self.generation(), local::all_former(volume))?.values() {
            let former = decode_former(value)?;
            let segment = SegmentId(former.segment.unwrap_or_default().id);
            let missing = self.missing(volume, segment);
            let missing = missing.map_err(|error| Corruption::Store(error.to_string()))?;
            if !former.is_stored && missing.is_some_and(|it| it.look && it.quarantine.is_empty()) {
                unchecked.insert(segment);
            }
        }
        Ok(unchecked)
    }

    /// Whether a location that is kept for `segment` is in one of the `formers`.
    pub(crate) fn is_kept_in(
        &self,
        volume: VolumeId,
        segment: SegmentId,
        formers: &BTreeSet<SegmentId>,
    ) -> Result<bool, Corruption> {
        for (key, value) in read(&self.generation(), local::kept_of(volume, segment))? {
            let span = Span::of(&ExtentRecord::decode(&key, &value)?);
            if span.is_some_and(|it| formers.contains(&it.segment)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether kept locations name this segment, so that its object must stay.
    pub(crate) fn is_former(
        &self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<bool, Corruption> {
        Ok(former(&self.generation(), volume, segment)?.is_some())
    }

    /// Whether all of an extent can be restored.
    pub(crate) fn is_kept(
        &self,
        volume: VolumeId,
        extent: &ExtentRecord,
    ) -> Result<bool, Corruption> {
        let parts = self.restorable(volume, Ino(0), 0, extent)?;
        Ok(Span::of(extent).is_some()
            && parts.iter().map(|it| it.length).sum::<u64>() == extent.length)
    }

    /// The parts of a file's extent that are kept inline, or in an object of the replica bucket.
    pub(crate) fn restorable(
        &self,
        volume: VolumeId,
        ino: Ino,
        offset: u64,
        extent: &ExtentRecord,
    ) -> Result<Vec<Restorable>, Corruption> {
        let Some(span) = Span::of(extent) else {
            return Ok(Vec::new());
        };
        let generation = self.generation();
        let mut pieces = span.pieces(&read(&generation, span.keys(volume))?)?;
        let mut stored = BTreeMap::new();
        for Span { segment, .. } in pieces.iter().filter_map(|(_, it)| Span::of(it)) {
            let found = former(&generation, volume, segment)?.filter(|it| it.is_stored);
            stored.extend(found.and_then(|it| Some((segment, it.segment?))));
        }
        pieces.retain(|(_, it)| Span::of(it).is_none_or(|it| stored.contains_key(&it.segment)));
        let restored = parts(pieces).into_iter().map(|(skip, part)| Restorable {
            extent: v1::RestoredExtent {
                ino: ino.0,
                offset: offset + skip,
                segment: span.segment.0,
                frame: span.frame,
                // An extent ends within its frame.
                frame_offset: (span.offset + skip) as u32,
                record: part.encode(),
            },
            segment: Span::of(&part).and_then(|it| stored.get(&it.segment).copied()),
            length: part.length,
        });
        Ok(restored.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_stay_inside_the_span_and_skip_overlaps_and_holes() {
        let inline = |text: &'static str| ExtentRecord {
            length: text.len() as u64,
            seq: 1,
            data: ExtentData::Inline(text.into()),
        };
        let span = Span {
            segment: SegmentId(300),
            frame: 4,
            offset: 2,
            length: 8,
        };
        let records = [(0, "a"), (0, "abcd"), (3, "def"), (8, "ijkl")].map(|(offset, text)| {
            let length = text.len() as u64;
            let key = local::kept(VolumeId(1), span.segment, span.frame, offset, length);
            (key, inline(text).encode())
        });
        let expected = [(0, inline("cd")), (2, inline("ef")), (6, inline("ij"))];
        assert_eq!(
            parts(span.pieces(&Records::from(records)).unwrap()),
            expected
        );
    }
}
