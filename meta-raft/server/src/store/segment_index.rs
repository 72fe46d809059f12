//! The index from segments to the extents that refer to them.
//!
//! Each node derives it from its own records, so it is in no digest, dump or changelog, and needs no
//! feature version. Every change of an extent updates it in the same batch, and [`build`] adds the
//! extents that were there before. No deletion depends on it.

pub(crate) mod build;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use heliofs_proto::ids::{Ino, SegmentId, VolumeId};
use meta_core::keys::{self, Tag};
use meta_core::query::{self, PAGE_MAX, Placed};
use meta_core::records::{ExtentData, ExtentRecord, Record};
use meta_core::{Change, Corruption, View};
use rocksdb::{ColumnFamily, WriteBatch};

use super::state::{Generation, State};
use super::view::failed;
use super::{OpenError, local};

/// The index entry of an extent. Inline data has none, and neither has a record that cannot be
/// decoded, which `fsck` and its readers report.
fn entry_of(key: &[u8], value: &Bytes) -> Option<Vec<u8>> {
    let ExtentData::Segment { segment, .. } = ExtentRecord::decode(key, value).ok()?.data else {
        return None;
    };
    let volume = VolumeId(u32::from_be_bytes(*key.first_chunk()?));
    let (ino, offset) = (Ino(keys::number(key, 0)?), keys::number(key, 1)?);
    Some(local::index_entry(volume, segment, ino, offset))
}

/// Lets the index follow a change of any record. It reads nothing.
pub(super) fn update(batch: &mut WriteBatch, family: &ColumnFamily, change: &Change) {
    if Tag::of(&change.key) != Some(Tag::Extent) {
        return;
    }
    let [old, new] = [&change.old, &change.new].map(|value| entry_of(&change.key, value.as_ref()?));
    if old == new {
        return;
    }
    if let Some(old) = old {
        batch.delete_cf(family, old);
    }
    if let Some(new) = new {
        batch.put_cf(family, new, b"");
    }
}

/// Removes a volume's index, which is then built again.
pub(super) fn discard(batch: &mut WriteBatch, family: &ColumnFamily, volume: VolumeId) {
    let (from, to) = local::index_entries(volume);
    batch.delete_range_cf(family, from, to);
    batch.delete_cf(family, local::index_cursor(volume));
}

/// Removes all indexes if an earlier release has applied entries to this state. Such a node keeps
/// the index that it got with a snapshot or before a downgrade, but does not update it.
pub(super) fn discard_if_stale(generation: &Generation) -> Result<(), OpenError> {
    let Some(applied) = generation.local_get(local::APPLIED)? else {
        return Ok(());
    };
    if generation.local_get(local::INDEXED)?.as_ref() == Some(&applied) {
        return Ok(());
    }
    let mut batch = WriteBatch::default();
    for (from, to) in local::indexes() {
        batch.delete_range_cf(generation.local(), from, to);
    }
    batch.put_cf(generation.local(), local::INDEXED, applied);
    generation.write(batch).map_err(OpenError::state)
}

/// Has an index built again that [`is_sound`] has rejected.
pub(crate) fn rebuild(state: &State, volume: VolumeId) -> Result<(), Corruption> {
    let _no_apply = state.memory();
    // A build in progress relies on the entries that commands have added since it began.
    if !state.snapshot_view(|view| is_complete(&view.local(), volume))? {
        return Ok(());
    }
    let (generation, mut batch) = (state.generation(), WriteBatch::default());
    discard(&mut batch, generation.local(), volume);
    generation.write(batch).map_err(failed)
}

fn is_complete(index: &impl View, volume: VolumeId) -> Result<bool, Corruption> {
    let cursor = index.get(&local::index_cursor(volume))?;
    Ok(cursor.is_some_and(|cursor| cursor.is_empty()))
}

/// As [`query::extents_of`], but reads only what it finds once the index is complete. The order and
/// the cursor are the same, so a search can continue at a node without an index. Both views must be
/// of one moment.
pub(crate) fn extents_of(
    records: &impl View,
    index: &impl View,
    volume: VolumeId,
    from: (Ino, u64),
    wanted: &BTreeSet<SegmentId>,
) -> Result<Placed, Corruption> {
    // Each page costs a seek for each segment, which must not outweigh the page.
    if !(1..=PAGE_MAX).contains(&wanted.len()) || !is_complete(index, volume)? {
        return query::extents_of(records, volume, from, wanted);
    }
    let share = PAGE_MAX / wanted.len() + 1;
    // The next entries of a segment, each with whether more must be read after it.
    let read = |segment: SegmentId, (ino, offset): (Ino, u64)| {
        let start = local::index_entry(volume, segment, ino, offset);
        // No extent begins at the greatest offset.
        let end = local::index_entry(volume, segment, Ino(u64::MAX), u64::MAX);
        let mut entries = Vec::new();
        for (key, _) in index.scan(&start, &end, share)? {
            let at = local::decode_index_entry(&key).ok_or_else(|| Corruption::Record {
                key: key.to_vec(),
                why: "key is too short",
            })?;
            entries.push(((at, segment), entries.len() + 1 == share));
        }
        Ok::<_, Corruption>(entries)
    };
    let mut merged: BTreeMap<((Ino, u64), SegmentId), bool> = BTreeMap::new();
    for segment in wanted {
        merged.extend(read(*segment, from)?);
    }
    let mut placed = Placed::default();
    for _ in 0..PAGE_MAX {
        let Some((((ino, offset), segment), reads_on)) = merged.pop_first() else {
            break;
        };
        if reads_on && let Some(next) = offset.checked_add(1) {
            merged.extend(read(segment, (ino, next))?);
        }
        let key = keys::extent(volume, ino, offset);
        // The records decide, so a wrong entry is harmless until `fsck` finds it.
        if let Some(value) = records.get(&key)? {
            let extent = ExtentRecord::decode(&key, &value)?;
            if matches!(extent.data, ExtentData::Segment { segment: it, .. } if it == segment) {
                placed.extents.push((ino, offset, extent));
            }
        }
    }
    placed.next = merged.keys().next().map(|(at, _)| *at);
    Ok(placed)
}

/// Whether the index has exactly the entries of the extents, or is not in use yet.
pub(crate) fn is_sound(
    records: &impl View,
    index: &impl View,
    volume: VolumeId,
) -> Result<bool, Corruption> {
    if !is_complete(index, volume)? {
        return Ok(true);
    }
    let hasher = RandomState::new();
    let expected = sum(
        records,
        keys::tag_range(volume, Tag::Extent),
        |key, value| entry_of(key, value).map_or(0, |entry| hasher.hash_one(entry.as_slice())),
    )?;
    let (from, to) = local::index_entries(volume);
    Ok(expected
        == sum(index, (from.into(), to.into()), |key, _| {
            hasher.hash_one(key)
        })?)
}

fn sum(
    view: &impl View,
    (mut from, to): (Bytes, Bytes),
    hash: impl Fn(&[u8], &Bytes) -> u64,
) -> Result<u64, Corruption> {
    let mut sum = 0_u64;
    loop {
        let page = view.scan(&from, &to, build::PAGE)?;
        let Some((last, _)) = page.last() else {
            return Ok(sum);
        };
        from = keys::after(last);
        for (key, value) in &page {
            sum = sum.wrapping_add(hash(key, value));
        }
    }
}
